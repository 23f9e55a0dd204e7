"""Peer discovery through configured addresses, known peers, multicast DNS and the DHT."""
