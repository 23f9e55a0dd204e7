"""Scenarios: TOML files, and the typed keys that they may set.

Owns names, ranges and meanings of the keys. A new scenario is a TOML file in this directory.
"""
