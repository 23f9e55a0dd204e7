"""Decide when and how fast a node sends: uploads, the data cap and active hours."""
