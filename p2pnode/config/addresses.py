"""Parts of multiaddrs that can be recognized without loading the `multiaddr` package."""

CIRCUIT = "/p2p-circuit"  # An address that contains this leads through a relay.
# A relayed address that names no relay. The peer's current relays are in the public DHT.
PUBLIC_NETWORK = CIRCUIT


def is_on_public_network(address: str) -> bool:
    """Return True if `address`, with or without /p2p/, must be looked up in the public DHT."""
    return address.startswith(PUBLIC_NETWORK)
