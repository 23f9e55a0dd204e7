"""Tunes the learning rates of MeZO and DeComFL, the rivals of `scalars` mode.

To compare them, run `python -m benchmarks measure scalars_rivals`.
"""

import argparse

from benchmarks.scalars import rivals


def main() -> None:
    """Print the accuracy of each rate that was tried."""
    argparse.ArgumentParser(prog="python -m benchmarks scalars", description=__doc__).parse_args()
    for method in rivals.METHODS:
        print(method, rivals.tune(method), flush=True)


if __name__ == "__main__":
    main()
