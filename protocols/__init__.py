"""The sans-IO protocol layer: deterministic code without I/O, clocks or global state.

A driver passes events in and executes the returned effects. The daemon and the simulator drive the
same code. This package imports no other top-level package of the project.
"""
