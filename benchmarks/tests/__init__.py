"""Tests of the benchmarks' own logic. They use nothing from the top-level tests/."""
