"""Measures `scalars` mode: a language model on real daemons, its memory, and the calibration.

    python -m benchmarks scalars reviews --arms swarm alone --seeds 1 2 3 --save
    python -m benchmarks scalars memory --save
    python -m benchmarks scalars calibration --save

The first two need peft and transformers.
"""

from __future__ import annotations

import argparse
import json

from benchmarks import ROOT, store
from benchmarks.papers.scalars import calibration, daemons, memory

RESULTS = ROOT / "benchmarks" / "results" / "scalars.jsonl"
BENCHMARKS = {"reviews": daemons, "memory": memory, "calibration": calibration}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="benchmark", required=True)
    for name, module in BENCHMARKS.items():
        command = commands.add_parser(name, description=module.__doc__)
        command.add_argument("--arms", nargs="+", choices=module.ARMS, default=list(module.ARMS))
        command.add_argument("--seeds", nargs="+", type=int, default=module.SEEDS)
        command.add_argument("--save", action="store_true")
    given = parser.parse_args()
    for seed in given.seeds:
        for arm in given.arms:
            record = {"benchmark": given.benchmark, "arm": arm, "seed": seed}
            record |= BENCHMARKS[given.benchmark].measure(arm, seed)
            print(json.dumps(record), flush=True)
            if given.save:
                store.add(RESULTS, record, case=["benchmark", "arm"])


if __name__ == "__main__":
    main()
