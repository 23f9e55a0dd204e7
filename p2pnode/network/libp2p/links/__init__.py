"""Turns libp2p connections into links: dials, handshakes, one link for each peer, frames over two
streams.

Owns the decision which connection becomes a link. `services` helps peers behind routers to connect.
"""
