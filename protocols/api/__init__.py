"""The interface between a core and its driver: events, effects, settings and saved state.

A driver needs only this package and `core`.
"""
