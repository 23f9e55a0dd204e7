"""Compute what `protocols.refit` exchanges: a member's sums, and the leader's steps.

`sparse.refitter` uses these parts. All arithmetic is in NumPy, so that any thread may do it.

Source for the idea: Luo et al. 2021, "No Fear of Heterogeneity", arXiv 2106.05001.
"""
