"""Experiments from the papers that p2pnode is based on."""
