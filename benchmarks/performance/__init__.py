"""Measures speed, memory and idleness, for `python -m benchmarks.performance`.

Run `python -m benchmarks.performance --help`. The product never imports this package.
"""
