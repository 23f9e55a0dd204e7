"""Benchmarks of `scalars` mode; see reports/scalars.md."""
