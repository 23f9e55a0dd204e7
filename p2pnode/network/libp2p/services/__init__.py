"""NAT traversal and lookup: relays, AutoNAT, hole punching, UPnP and the DHT.

These are libp2p's public protocols. Any peer on the Internet may use them, so each has limits.
"""
