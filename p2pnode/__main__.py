"""Module for `python -m p2pnode`, which is the same as the `p2pnode` command."""

import importlib

if __name__ == "__main__":
    importlib.import_module("p2pnode.cli.main").main()
