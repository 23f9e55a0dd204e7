"""Do members with different data get the model that pooling their data would give?

    python -m benchmarks drift run [--workloads disjoint] [--methods p2pnode] [--seeds 1 2 3]
    python -m benchmarks drift report

`run` repeats runs that are already stored, and the latest counts. Only FedAvg's tuning is reused.
It needs `P2PNODE_DATA`, with the heart disease data. See benchmarks/drift/README.md.
"""

from __future__ import annotations

import argparse
import json
import sys
from dataclasses import asdict
from itertools import product
from pathlib import Path

import torch

from benchmarks import RESULTS, store
from benchmarks.drift.methods import METHODS, Run, measure
from benchmarks.drift.report import TUNING_SEED, select, tables
from benchmarks.drift.workloads import WORKLOADS

# Pairs of a learning rate and a momentum. The first is plain FedAvg.
SERVERS = ((1.0, 0.0), (2.0, 0.0), (1.0, 0.6))


def record(run: Run, path: Path) -> float:
    """Make a run, store it, and return its accuracy."""
    figures = measure(run)
    result = asdict(run) | figures
    print(json.dumps(result), file=sys.stderr)
    store.add(path, result, case=("workload", "method", "server"))
    return figures["accuracy"]


def tune_server(workload: str, path: Path) -> tuple[float, float]:
    """Return the most accurate of `SERVERS`, after making the tuning runs that are missing."""
    stored = select(store.read(path), workload, "fedavg")
    scores = {tuple(run["server"]): run["accuracy"] for run in stored if run["seed"] == TUNING_SEED}
    for server in SERVERS:
        if server not in scores:
            run = Run(workload=workload, method="fedavg", seed=TUNING_SEED, server=server)
            scores[server] = record(run, path)
    return max(SERVERS, key=lambda server: scores[server])


def main() -> None:
    """Run or report, as the arguments say."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("command", choices=["run", "report"])
    parser.add_argument("--workloads", choices=WORKLOADS, nargs="+", default=list(WORKLOADS))
    parser.add_argument("--methods", choices=METHODS, nargs="+", default=list(METHODS))
    parser.add_argument("--seeds", type=int, nargs="+", help="by default, those of each workload")
    parser.add_argument("--results", type=Path, default=RESULTS / "drift.jsonl")
    arguments = parser.parse_args()

    if arguments.command == "run":
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)  # The moments of inactive units would slow down the steps.
        for workload, method in product(arguments.workloads, arguments.methods):
            server = tune_server(workload, arguments.results) if method == "fedavg" else ()
            for seed in arguments.seeds or WORKLOADS[workload].seeds:
                run = Run(workload=workload, method=method, seed=seed, server=server)
                record(run, arguments.results)
    print(tables(store.read(arguments.results)))


if __name__ == "__main__":
    main()
