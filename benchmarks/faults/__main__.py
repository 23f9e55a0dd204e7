"""Which model do members end with after stalls, kills, and idle times? These are real processes.

    python -m benchmarks faults studies [--seeds 1 2 3]       about a minute per situation and seed
    python -m benchmarks faults scripts [--seeds 1 2 3 4 5]   about five minutes per seed
    python -m benchmarks faults devices [--seeds 1 2 3]       about seven minutes per seed
    python -m benchmarks faults daemons [--minutes 120]

Each prints one line of JSON per run. The exit status is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import torch

from benchmarks import RESULTS, store
from benchmarks.faults import daemons, devices, scripts, studies


def main() -> int:
    """Run the command line, and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks faults",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("members", choices=["studies", "scripts", "devices", "daemons"])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--minutes", type=float, default=120.0, help="only for daemons")
    parser.add_argument("--data", choices=studies.WORKLOADS, default="skewed", help="for studies")
    parser.add_argument("--only", nargs="+", choices=list(studies.SITUATIONS), help="for studies")
    parser.add_argument("--save", action="store_true", help="add the runs to the stored results")
    parser.add_argument("--results", type=Path, default=RESULTS / "faults.jsonl")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    has_missed = False
    for seed in arguments.seeds:
        for case, figures in _measure(arguments, seed):
            record = {**case, "seed": seed, **figures}
            print(json.dumps(record), flush=True)
            has_missed |= bool(figures["missed"])
            if arguments.save:
                store.add(arguments.results, record, case=list(case))
    return int(has_missed)


def _measure(
    arguments: argparse.Namespace, seed: int
) -> Iterator[tuple[store.Record, store.Record]]:
    """Yield the settings and the figures of each run."""
    case = {"members": arguments.members}
    if arguments.members == "studies":
        without_faults = 0.0
        for situation in dict.fromkeys(["calm", *(arguments.only or studies.SITUATIONS)]):
            with tempfile.TemporaryDirectory() as name:
                figures = studies.measure(
                    Path(name), seed, situation=situation, data=arguments.data
                )
            without_faults = without_faults or figures["accuracy"]
            missed = studies.find_misses(situation, figures, without_faults=without_faults)
            settings = case | {"data": arguments.data, "situation": situation}
            yield settings, figures | {"missed": missed}
        return
    with tempfile.TemporaryDirectory() as name:
        if arguments.members == "daemons":
            yield case, daemons.measure(Path(name), seed, seconds=60 * arguments.minutes)
        elif arguments.members == "devices":
            yield case, devices.measure(Path(name), seed)
        else:
            yield case, scripts.measure(Path(name), seed)


if __name__ == "__main__":
    sys.exit(main())
