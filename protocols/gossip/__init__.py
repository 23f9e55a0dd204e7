"""Gossip learning: fetch the models of random peers, merge them by weight, train a few steps, and
offer what came of it.

Owns rounds, offers and models carried for nodes that are away. `merging` merges them.
"""
