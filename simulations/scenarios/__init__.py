"""Scenario files and their keys. To add a scenario, put a TOML file in this directory."""
