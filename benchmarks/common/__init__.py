"""Data sets and real members, for several benchmarks."""
