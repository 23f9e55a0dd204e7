"""Decides which peers a node knows, dials and keeps: HyParView, address book, backoff, failure
detector, peer scores, revocation.

Owns the active and the passive view. Knows nothing of models.
"""
