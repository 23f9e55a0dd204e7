"""The arithmetic of `scalars` mode: random directions, gradient codes, and their integer sum.

Nodes with the same entries compute the same parameters, bit for bit. Importing the package does not
load torch.
"""
