"""Tasks that nodes train: the user's own, loaded and checked, and the built-in ones with their
data.

Importing the package loads no torch.
"""
