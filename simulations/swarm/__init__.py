"""Simulated nodes, honest and Byzantine."""
