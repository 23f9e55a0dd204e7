"""What a swarm is compared with: methods in synchronous rounds, without a network."""
