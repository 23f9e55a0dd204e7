"""Faults of planned runs, whose members are scripts that call `join`, with their real nodes."""
