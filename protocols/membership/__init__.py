"""Decide which peers a node knows, dials and keeps, and who is a member of the swarm."""
