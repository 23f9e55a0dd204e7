"""The `p2pnode` command line, with one module per command or group of commands.

Commands parse flags, call the library and print the result through `render.py`. Only `simulate` may
import the simulator. No module here may import torch or libp2p at import time, so that `p2pnode
status` stays fast on small machines. `tests/project/test_house_rules.py` checks both rules.
"""
