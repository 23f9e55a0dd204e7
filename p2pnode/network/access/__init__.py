"""Decides who may join a swarm: keys, proofs, members, bans, and the gate that transports ask.

Owns the swarm's secrets. Never shows a secret except as a requested invitation.
"""
