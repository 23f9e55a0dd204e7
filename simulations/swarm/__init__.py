"""Simulated nodes, honest and Byzantine, and the invariant checks that observe them."""
