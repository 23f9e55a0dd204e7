"""Compares `scalars` mode with other methods, and runs it in real daemons.

    python -m benchmarks scalars rivals      MeZO and DeComFL, with as many forward passes
    python -m benchmarks scalars tune        their learning rates, on another seed
    python -m benchmarks scalars memory      a daemon with distilgpt2, against inference
    python -m benchmarks scalars daemons     three daemons with DistilRoBERTa, of which one dies

For simulated swarms, run `python -m benchmarks measure scalars`.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from benchmarks.common.records import cell, markdown
from benchmarks.scalars import daemons, rivals, swarms


def print_rivals() -> None:
    """Print each method's accuracy. p2pnode also takes about 500 passes to calibrate."""
    runs = [swarms.measure("four", seed, steps=rivals.STEPS) for seed in swarms.SEEDS]
    rows = [["p2pnode, 4 nodes", "calibrated", cell(runs, "agreed")]]
    for method, (_, rate) in rivals.METHODS.items():
        runs = [{"accuracy": rivals.accuracy(method, rate, seed)} for seed in swarms.SEEDS]
        rows.append([method, f"{rate:g}", cell(runs, "accuracy")])
    print(markdown(["method", "learning rate", "accuracy, %"], rows))


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks scalars",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("part", choices=("rivals", "tune", "memory", "daemons"))
    parser.add_argument("--dtype", choices=("float32", "bfloat16"), default="float32")
    parser.add_argument("--all-blocks", action="store_true", help="adapt all blocks of distilgpt2")
    options = parser.parse_args()
    if options.part == "rivals":
        print_rivals()
    elif options.part == "tune":
        for method in rivals.METHODS:
            print(method, rivals.tune(method), flush=True)
    else:
        directory = Path(tempfile.mkdtemp(prefix="scalars-"))
        print(f"logs and files are in {directory}", flush=True)
        if options.part == "memory":
            print(daemons.memory(directory, dtype=options.dtype, has_all_blocks=options.all_blocks))
        else:
            print(daemons.three_daemons(directory))


if __name__ == "__main__":
    main()
