"""Compute what `protocols.refit` exchanges: a member's sums, and the leader's steps.

Start with `refitter`. The arithmetic needs only NumPy.

Source for the idea: Luo et al. 2021, "No Fear of Heterogeneity", arXiv 2106.05001.
"""
