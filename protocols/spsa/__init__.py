"""Shared-seed zeroth-order learning as arithmetic: random directions, projected gradients as codes,
and the integer sum of all.

Owns the arithmetic that gives nodes with the same entries the same parameters, bit for bit.
Importing the package loads no torch.
"""
