"""Trains one model with p2pnode, hivemind and Flower, and compares the results."""
