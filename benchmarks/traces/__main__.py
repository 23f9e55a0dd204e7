"""Prints the traces of this checkout as JSON. `release` compares them with those of each result.

A refactoring leaves the traces of all runs unchanged.
"""

import argparse
import json

from benchmarks.common.jobs import WORKERS
from benchmarks.traces.state import TRACES, compute


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks traces", description=__doc__)
    parser.add_argument("names", nargs="*", help=f"by default, all of: {', '.join(TRACES)}")
    parser.add_argument("--workers", type=int, default=WORKERS, help="runs at the same time")
    options = parser.parse_args()
    if unknown := set(options.names) - set(TRACES):
        parser.error(f"unknown trace {min(unknown)!r}; expected one of: {', '.join(TRACES)}")
    if options.workers < 1:
        parser.error("invalid --workers value: expected at least 1")
    print(json.dumps(compute(options.names or TRACES, workers=options.workers), indent=2))


if __name__ == "__main__":
    main()
