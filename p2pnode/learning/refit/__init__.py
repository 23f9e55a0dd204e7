"""Compute what `protocols.refit` exchanges: a member's sums, and the leader's steps.

`sparse.refitter` uses these parts. Except for `observing`, they need only NumPy.

Source for the idea: Luo et al. 2021, "No Fear of Heterogeneity", arXiv 2106.05001.
"""
