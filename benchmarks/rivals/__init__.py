"""Races p2pnode against Flower, hivemind, DDP and one machine, on home links."""
