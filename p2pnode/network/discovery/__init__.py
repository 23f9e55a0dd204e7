"""Peer discovery through configured addresses, known peers, multicast DNS and the DHT.

To add a source, implement a protocol from `interface.py` and list the class in `registry.py`.
"""
