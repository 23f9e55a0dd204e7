"""Bugs planted on purpose, one at a time, to see whether the suite notices (test catalogue T4).

`bugs.toml` lists the bugs, and `python -m tests.planted` plants each in a copy of the tree.
"""
