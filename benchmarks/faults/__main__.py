"""Runs real devices through a drift and a kill, or counts the disk writes of real daemons.

    python -m benchmarks faults streams --minutes 30
    python -m benchmarks faults writes --minutes 60

Each prints one line of JSON per run. The exit status is 1 if a target is missed.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path

import torch

from benchmarks.faults import streams, writes


def main() -> int:
    """Run the command line, and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks faults",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("members", choices=["streams", "writes"])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--minutes", type=float, default=30.0)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    has_missed = False
    for seed in arguments.seeds:
        with tempfile.TemporaryDirectory() as name:
            if arguments.members == "streams":
                figures = streams.measure(Path(name), seed, seconds=60 * arguments.minutes)
            else:
                figures = writes.measure(Path(name), seconds=60 * arguments.minutes)
        print(json.dumps({"seed": seed, **figures}), flush=True)
        has_missed |= bool(figures["missed"])
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
