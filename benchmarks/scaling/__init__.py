"""Measures whether more members learn faster than one machine. See benchmarks/reports/scaling.md."""
