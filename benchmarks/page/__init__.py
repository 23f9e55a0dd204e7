"""Generates docs/benchmarks.md from the stored results."""
