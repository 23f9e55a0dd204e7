"""The arithmetic of `sparse` mode: compress a node's local progress into ledger entries.

Importing the package does not load torch.
"""
