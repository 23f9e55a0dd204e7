"""Measures the CPU time and the throughput of transfers."""
