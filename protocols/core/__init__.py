"""Puts one participant together: membership, transfers and the modes that it learns in, behind
`Core.handle(event, now)`.

Owns the routing of events and messages to the responsible parts, and the status of the node.
"""
