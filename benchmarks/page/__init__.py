"""Generates docs/benchmarks.md, and the results in README.md, from the stored results."""
