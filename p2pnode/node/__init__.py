"""Runs one node: drives a core, carries out its effects, and reports how it is doing.

Owns the event loop's side of everything that takes time: training jobs, disk writes, uploads,
checkpoints, the data cap.
"""
