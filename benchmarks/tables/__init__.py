"""Measures `p2pnode train` on real tables."""
