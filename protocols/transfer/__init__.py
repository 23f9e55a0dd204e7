"""Moves blobs between peers in verified chunks, from several sources at once, over broken links;
and serves our own.

Owns the fetches, and the list of blobs that peers may fetch. Knows blobs by digest, not by content.
"""
