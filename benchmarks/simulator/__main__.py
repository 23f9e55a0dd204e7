"""Measures the simulator's CPU time, memory and accuracy, and compares it with Flower and gossipy.

Each measurement runs in a new process with one torch thread, one at a time. CPU time is user plus
system time of that process and its descendants, including imports but not shutdown.

`rivals` needs the packages in requirements.txt; workload.py describes its work. The rate without
start-up comes from the difference between a full run and a run of two rounds.
"""

from __future__ import annotations

import argparse
import json
import math
import os
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from importlib.util import find_spec
from itertools import product
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean

from benchmarks.common.records import Record, standard_error
from benchmarks.simulator.process import call

SYSTEMS = ("sparse", "models", "flower", "gossipy")
RIVAL_PACKAGES = {"flower": "flwr", "gossipy": "gossipy"}
STARTUP_ROUNDS = 2
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "FLWR_LOG_LEVEL": "ERROR",
    "FLWR_TELEMETRY_ENABLED": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
}


def _in_new_process(function: str, **settings: object) -> Record:
    with ProcessPoolExecutor(max_workers=1, mp_context=get_context("spawn")) as pool:
        return pool.submit(call, function, settings).result()


def _measure_rates(system: str, rounds: int, **settings: object) -> Record:
    function = f"run_{system}:run" if system in RIVAL_PACKAGES else f"run_p2pnode:{system}"
    full = _in_new_process(function, rounds=rounds, **settings)
    startup = _in_new_process(function, rounds=STARTUP_ROUNDS, **settings)
    steps = full["steps"] - startup["steps"]
    cpu_s = full["cpu_s"] - startup["cpu_s"]  # Noise can make this negative in a tiny run.
    return full | {
        "startup_steps": startup["steps"],
        "startup_cpu_s": startup["cpu_s"],
        "steps_per_cpu_s": full["steps"] / full["cpu_s"],
        "steps_per_cpu_s_without_startup": steps / cpu_s if cpu_s > 0 else math.nan,
    }


def _cases(options: argparse.Namespace) -> list[Record]:
    if options.command == "rivals":
        return [
            {"nodes": nodes, "system": system, "rounds": options.rounds}
            for nodes, system in product(options.nodes, options.systems)
        ]
    return [{"nodes": nodes, "seconds": options.seconds} for nodes in options.nodes]


def _print_summary(case: Record, runs: Sequence[Record]) -> None:
    print(*(f"{key}={value}" for key, value in case.items()))
    for name in runs[0]:
        values = [run[name] for run in runs]
        error = f" ± {standard_error(values):.4g}" if len(runs) > 1 else ""
        print(f"  {name:<32} {fmean(values):,.6g}{error}")


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks simulator", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    for name, purpose, nodes, seeds in (
        ("scale", "quickstart with more nodes", [100, 1000], [1]),
        ("rivals", "node steps per CPU second, against Flower and gossipy", [100], [1, 2, 3]),
    ):
        command = commands.add_parser(name, help=purpose)
        command.add_argument("--nodes", type=int, nargs="+", default=nodes)
        command.add_argument("--seeds", type=int, nargs="+", default=seeds)
        if name == "rivals":
            command.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
            command.add_argument("--rounds", type=int, default=60)
        else:
            command.add_argument("--seconds", type=float, default=60.0, help="virtual time")
    options = parser.parse_args()
    if options.command == "rivals":
        if options.rounds <= STARTUP_ROUNDS:
            parser.error(f"invalid --rounds value: expected more than {STARTUP_ROUNDS}")
        for system, package in RIVAL_PACKAGES.items():
            if system in options.systems and find_spec(package) is None:
                requirements = Path(__file__).with_name("requirements.txt")
                parser.error(f"{package} is missing; install {requirements}, or pass --systems")
    return options


def main() -> None:
    """Print each run as JSON, and then the means and standard errors over the seeds."""
    options = _parse_options()
    os.environ.update(ENVIRONMENT)
    results: list[tuple[Record, list[Record]]] = [(case, []) for case in _cases(options)]
    # The cases alternate, so that a busy period of the machine slows them all.
    for seed, (case, runs) in product(options.seeds, results):
        if options.command == "rivals":
            figures = _measure_rates(seed=seed, **case)
        else:
            figures = _in_new_process("run_p2pnode:quickstart", seed=seed, **case)
        runs.append(figures)
        record = {"benchmark": options.command, **case, "seed": seed, **figures}
        print(json.dumps(record), flush=True)
    for case, runs in results:
        _print_summary(case, runs)


if __name__ == "__main__":
    main()
