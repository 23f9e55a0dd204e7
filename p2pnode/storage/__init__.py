"""The data directory: identity, database, ledger, checkpoints and blobs.

A write is either durable or reported as failed, and damage is detected when data is read back.
"""
