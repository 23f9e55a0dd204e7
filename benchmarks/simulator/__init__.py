"""Measures the simulator. Run `python -m benchmarks simulator --help`."""
