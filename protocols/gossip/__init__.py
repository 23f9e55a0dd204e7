"""Gossip learning: train, offer the model to random peers, and merge the models that they offer.

This package decides when and with whom. The merge rules are in `p2pnode.protocols.merging`.
"""
