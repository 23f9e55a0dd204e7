"""Fit a classifier's last layer on all members' data, for one shared model.

With skewed labels, a swarm learns good features and a poor last layer. Given the features, that
layer is a small convex problem, which needs only sums over the members. One member leads: it asks
for the sums at a series of layers, and signs the best. Start with `member`.

This package only moves bytes and adds numbers. `p2pnode.learning.refit` computes them.

A fitted layer is valid only for exactly the weights on which it was fitted. A hundred steps later,
it can be 40 points worse than the trained layer.
"""
