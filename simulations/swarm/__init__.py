"""The simulated nodes, honest and byzantine, each a driver of a real core; and the checks of what
must always hold.

Owns the nodes, and a separate record of everything they published and merged.
"""
