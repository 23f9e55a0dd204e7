"""Sparse first-order learning as arithmetic: what a node learned beyond the shared model,
compressed into entries of a ledger.

Owns how an update becomes bytes and integers. Importing the package loads no torch.
"""
