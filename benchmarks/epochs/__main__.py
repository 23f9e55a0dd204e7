"""Do members with ordinary epoch loops, unequal data and unequal speeds save one good model?

    python -m benchmarks epochs [cnn forecast] [--seeds 1 2 3] [--save]

The exit status is 1 if a run fails or a target is missed. See benchmarks/epochs/README.md.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch

from benchmarks import RESULTS, store
from benchmarks.common.data import Pairs
from benchmarks.epochs import baselines, report, swarm
from benchmarks.epochs.workloads import WORKLOADS, Workload
from p2pnode.protocols.encoding.tensors import State

DIGITS = 3
TARGET_MISSED = 1


def measure(name: str, seed: int, *, is_verbose: bool) -> store.Record:
    """Train a workload together and with each baseline, and return the figures.

    Raises:
        RuntimeError: A member has failed.
    """
    cpu_before = store.cpu_seconds()
    workload = WORKLOADS[name]
    sites = workload.sites(seed)
    results, files = swarm.train_together(workload, sites, seed)
    if is_verbose:
        for index, result in enumerate(results):
            print(*(f"member{index}: {line}" for line in result.printed), sep="\n", file=sys.stderr)
    contents = [{key: value.numpy().tobytes() for key, value in file.items()} for file in files]
    figures = {
        "worst_member": _worst_score(workload, files, sites.test),
        "final_model": _worst_score(workload, [result.state for result in results], sites.test),
        "models": len({frozenset(content.items()) for content in contents}),
        **baselines.measure(workload, sites, seed),
        **swarm.time_figures([result.clock for result in results]),
        "cpu_s": store.cpu_seconds() - cpu_before,
    }
    return {
        "workload": name,
        "seed": seed,
        **{key: round(value, DIGITS) for key, value in figures.items()},
        "steps": [result.clock.steps for result in results],
        "unequal_tensors": [
            key for key in contents[0] if len({content[key] for content in contents}) > 1
        ],
        "warnings": [
            line for each in results for line in each.printed if line.startswith(report.WARNINGS)
        ],
    }


def _worst_score(workload: Workload, states: Sequence[State], test: Pairs) -> float:
    model = workload.model()
    scores = []
    for state in states:
        model.load_state_dict(state)
        scores.append(workload.score(model, test))
    return float(np.min(scores))  # Unlike `min`, it doesn't skip NaN.


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line, and return its exit status."""
    arguments = _parse(argv)
    torch.set_num_threads(1)
    results = []
    has_failed = False
    for name in arguments.workloads or WORKLOADS:
        for seed in arguments.seeds:
            try:
                result = measure(name, seed, is_verbose=arguments.verbose)
            except RuntimeError as error:
                print(f"{name} FAILED with seed {seed}: {error}", flush=True)
                has_failed = True
                continue
            print(json.dumps(result), flush=True)
            results.append(result)
            if arguments.save:
                store.add(arguments.results, result, case=["workload"])
    print(f"\n{report.score_table(results)}\n\n{report.time_table(results)}\n")
    missed = list(report.missed_targets(results))
    for name, figure in missed:
        print(f"{name} MISSES the target for {figure}")
    return TARGET_MISSED if missed or has_failed else 0


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks epochs",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("workloads", nargs="*", help=f"by default, all of: {', '.join(WORKLOADS)}")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--verbose", action="store_true", help="show what the members print")
    parser.add_argument("--save", action="store_true", help="add the runs to the stored results")
    parser.add_argument("--results", type=Path, default=RESULTS / "epochs.jsonl")
    arguments = parser.parse_args(argv)
    for name in arguments.workloads:
        if name not in WORKLOADS:
            parser.error(f"unknown workload {name!r}; expected one of: {', '.join(WORKLOADS)}")
    return arguments


if __name__ == "__main__":
    sys.exit(main())
