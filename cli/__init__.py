"""The command line of p2pnode: one file for each group of commands.

`render.py` prints, and lists how a command may end. Nothing here decides anything about learning:
commands read flags, call `p2pnode` (or, from `simulate.py` only, `simulations`) and print the
result. No module here may import torch or libp2p when it is imported, so that `p2pnode status`
answers at once on the smallest machine. `tests/project/test_house_rules.py` checks both.
"""
