"""Connects nodes that can't be dialed directly: relays, AutoNAT, hole punching, UPnP, and a DHT
where members find each other.

Owns libp2p's public protocols, each with its own limits: any peer on the Internet may use them.
"""
