"""Measures the speed-up from adding members. See benchmarks/reports/scaling.md."""
