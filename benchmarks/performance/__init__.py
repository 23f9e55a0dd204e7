"""Measures speed, memory and idleness, for `python -m benchmarks.performance`.

Owns the processes that a measurement starts, and its documents. Must never be imported by what it
measures.
"""
