"""Generators and measuring programs for maintainers. Run each with `python -m tools.NAME`."""
