"""Deliberately planted bugs that check whether the suite catches them (test catalog T4).

`bugs.toml` lists the bugs, and `python -m tools.planted` plants each in a copy of the tree.
"""
