"""Access control: the swarm's keys, invitations, bans, and the admission check.

Secrets never appear in logs, errors or reprs. They are only revealed in a requested invitation.
"""
