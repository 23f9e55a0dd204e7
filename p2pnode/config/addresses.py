"""Parts of multiaddrs that can be recognized without loading the `multiaddr` package."""

CIRCUIT = "/p2p-circuit"  # An address that contains this leads through a relay.
