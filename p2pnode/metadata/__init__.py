"""What members agree on before a model exists: a run's metadata, and their summed statistics.

There is no node yet, so this package dials the members itself, or starts a node without a model.
"""
