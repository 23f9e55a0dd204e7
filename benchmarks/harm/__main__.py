"""What does one member's mistake cost the others, and are honest members left alone?

    python -m benchmarks harm [rotated rate] [--seeds 21 22 23] [--no-rules] [--save]

Members are scripts in real processes. The exit status is 1 if a run fails or a target is missed:
one model in every run, no refusal in an honest run, no warning in an honest planned run, and at
most two points lost to a mistake that a rule should catch. See docs/benchmarks.md.
"""

from __future__ import annotations

import argparse
import itertools
import json
import logging
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

import torch

from benchmarks import RESULTS, store
from benchmarks.epochs import baselines
from benchmarks.epochs.sites import Sites
from benchmarks.epochs.workloads import Workload
from benchmarks.harm import report, swarm
from benchmarks.harm.situations import FAULTS, SITUATIONS, Situation

SEEDS = (21, 22, 23)  # The rules were developed with other seeds.
DIGITS = 2
TARGET_MISSED = 1


def measure(name: str, seed: int, *, has_rules: bool) -> store.Record:
    """Run a row, and return its figures. Only a run with the rules has baselines.

    Raises:
        RuntimeError: A member has failed.
    """
    began_at = time.monotonic()
    situation = SITUATIONS[name]
    workload = situation.workload
    sites = workload.sites(seed)
    honest = len(sites.training) - (name in FAULTS)
    figures = swarm.train_together(situation, sites, seed=seed, honest=honest, has_rules=has_rules)
    figures["run_s"] = time.monotonic() - began_at
    if has_rules and name in FAULTS:
        figures |= _without_culprit(workload, seed, is_planned=situation.is_planned)
    elif has_rules:
        figures |= _baselines(workload, sites, seed)
    for key, value in figures.items():
        if isinstance(value, float):
            figures[key] = round(value, DIGITS)
    return {"row": name, "has_rules": has_rules, "seed": seed, **figures}


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line, and return its exit status."""
    arguments = _parse(argv)
    torch.set_num_threads(1)
    if arguments.verbose:
        swarm.log.addHandler(logging.StreamHandler())
        swarm.log.setLevel(logging.INFO)
    has_rules = not arguments.no_rules
    caught = [name for name in FAULTS if FAULTS[name].event not in report.UNCAUGHT_EVENTS]
    names = arguments.rows or (SITUATIONS if has_rules else caught)
    results = []
    has_failed = False
    for seed, name in itertools.product(arguments.seeds, names):
        try:
            result = measure(name, seed, has_rules=has_rules)
        except RuntimeError as error:
            print(f"{name} FAILED with seed {seed}: {error}", flush=True)
            has_failed = True
            continue
        print(json.dumps(result), flush=True)
        results.append(result)
        if arguments.save:
            store.add(arguments.results, result, case=["row", "has_rules"])
    if has_rules:
        print(f"\n{report.honest_table(results)}\n\n{report.fault_table(results)}\n")
    missed = list(report.missed_targets(results))
    for name, figure in missed:
        print(f"{name} MISSES the target for {figure}")
    return TARGET_MISSED if missed or has_failed else 0


@cache
def _without_culprit(workload: Workload, seed: int, *, is_planned: bool) -> store.Record:
    sites = workload.sites(seed)
    sites = replace(sites, training=sites.training[:-1])
    control = Situation("without the culprit", workload, is_planned=is_planned)
    figures = swarm.train_together(control, sites, seed=seed, honest=len(sites.training))
    return {"without_culprit": figures["worst_member"], **_baselines(workload, sites, seed)}


def _baselines(workload: Workload, sites: Sites, seed: int) -> store.Record:
    return {
        "best_alone": baselines.best_alone(workload, sites, seed),
        "fedavg": workload.score(baselines.fedavg(workload, sites, seed), sites.test),
        "pooled": workload.score(baselines.pooled(workload, sites, seed), sites.test),
    }


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks harm",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("rows", nargs="*", help=f"by default, all of: {', '.join(SITUATIONS)}")
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument(
        "--no-rules",
        action="store_true",
        help="turn off the setup check and the stride rule; defaults to the rows that they catch",
    )
    parser.add_argument("--verbose", action="store_true", help="show what the members print")
    parser.add_argument("--save", action="store_true", help="add the runs to the stored results")
    parser.add_argument("--results", type=Path, default=RESULTS / "harm.jsonl")
    arguments = parser.parse_args(argv)
    for name in arguments.rows:
        if name not in SITUATIONS:
            parser.error(f"unknown row {name!r}; expected one of: {', '.join(SITUATIONS)}")
    return arguments


if __name__ == "__main__":
    sys.exit(main())
