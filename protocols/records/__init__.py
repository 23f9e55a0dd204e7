"""Signed records that members publish about themselves, and the store that replicates them."""
