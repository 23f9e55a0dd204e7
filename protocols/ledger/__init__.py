"""Learning by a ledger as a protocol: every node's updates or projected gradients, in signed logs
that all nodes replicate.

Owns the logs, their broadcast and repair, proofs against authors with two entries at one step, and
compaction into checkpoints.
"""
