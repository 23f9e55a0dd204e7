"""Keeps on disk what a node must not lose: database, ledger, checkpoints, blobs.

Owns the data directory. Writes durably or reports an error, and notices every damaged byte that it
reads back.
"""
