"""Connects a node to its peers: the transport interface, libp2p, discovery and access control."""
