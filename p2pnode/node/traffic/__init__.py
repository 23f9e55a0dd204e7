"""Decide when and how fast a node sends: uploads and the data cap."""
