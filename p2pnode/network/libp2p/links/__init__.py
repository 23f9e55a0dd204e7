"""Turns libp2p connections into links: dialing, handshakes, framing, and one link per peer."""
