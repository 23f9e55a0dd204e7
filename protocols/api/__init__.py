"""The contract between a core and its driver: events in, effects out, settings at birth, state that
outlives a process.

Owns frozen data and no decisions. A new driver needs nothing else of `protocols` but `core`.
"""
