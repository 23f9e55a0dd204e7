"""Writes docs/benchmarks.md and the results in README.md and SECURITY.md, without measuring."""

import argparse

from benchmarks import CHECK, RELEASE
from benchmarks.page import rendering
from benchmarks.store import Store
from benchmarks.traces.state import Check

if __name__ == "__main__":
    argparse.ArgumentParser(prog="python -m benchmarks page", description=__doc__).parse_args()
    rendering.write(Store(RELEASE), Check.read(CHECK))
