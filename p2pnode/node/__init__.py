"""Run one node: drive the protocol core, execute its effects, and report its status.

Everything slow is coordinated here: training jobs, disk writes, uploads and checkpoints.
"""
