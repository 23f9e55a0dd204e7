"""The environment of simulated nodes: virtual time, seeded randomness, a network and disks."""
