"""Simulate many nodes in virtual time, with the real protocol code and seeded faults."""
