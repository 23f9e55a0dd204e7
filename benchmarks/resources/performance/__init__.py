"""Measures speed, memory and idle cost.

Run `python -m benchmarks performance --help`. The product never imports this package.
"""
