"""Does a member on a slow or flaky link keep up with a large model?

    python -m benchmarks links [late] [outage] [flapping] [--simulated 500000]
    python -m benchmarks links cost
    unshare -rn python -m benchmarks links real [--mbit 10]

Real cores run in virtual time. `cost` adds real learners, and needs Fashion-MNIST. `real` runs
three processes in network namespaces. See benchmarks/reports/links.md.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from itertools import product
from statistics import fmean, median

import torch

from benchmarks.faults import links_cost, links_real
from benchmarks.store import standard_error
from tests.support.sized_swarm import Recovery, SizedSwarm, flapping, late_join, outage

MILLION = 1_000_000
SEEDS = range(3)
COLUMNS = ("in step after, s", "checkpoints", "then in step", "updates per round", "dropped")


def _print_header(*columns: str) -> None:
    print()
    _print_row(*columns)
    print("|---" * len(columns) + "|")


def _print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def _cells(result: Recovery) -> tuple[object, ...]:
    fractions = f"{result.in_step:.0%}", f"{result.arrived:.2f}"
    return result.catch_up_s, result.checkpoints, *fractions, result.dropped


def _late(simulated: int) -> None:
    _print_header("Mbit/s", "download, s", *COLUMNS)
    parameters = 80 * MILLION
    scale = max(1, parameters // simulated)
    for rate in (20, 50, 100):
        swarm = SizedSwarm(4, parameters=parameters, scale=scale, round_s=3.0, mbit_per_s=rate)
        _print_row(rate, round(swarm.download_s), *_cells(late_join(swarm, rounds=80)))


def _flaky_swarm(size: int, simulated: int) -> SizedSwarm:
    parameters = 20 * MILLION
    scale = max(1, parameters // simulated)
    return SizedSwarm(size, parameters=parameters, scale=scale, round_s=1.5, mbit_per_s=100)


def _outage(simulated: int) -> None:
    _print_header("members", "outage", *COLUMNS)
    for size, kind, seconds in product((2, 3), ("silent", "closed"), (5, 20, 60)):
        result = outage(_flaky_swarm(size, simulated), seconds, is_silent=kind == "silent")
        _print_row(size, f"{kind}, {seconds} s", *_cells(result))


def _flapping(simulated: int) -> None:
    _print_header("members", "in step", "checkpoints")
    for size in (2, 3):
        swarm = _flaky_swarm(size, simulated)
        _print_row(size, f"{flapping(swarm, periods=10):.0%}", swarm.checkpoints)


def _mean_and_error(values: Sequence[float], sign: str = "") -> str:
    return f"{fmean(values):{sign}.3f} ± {standard_error(values):.3f}"


def _cost() -> None:
    torch.set_num_threads(1)
    fast = [links_cost.train(seed) for seed in SEEDS]
    left_out = [links_cost.train(seed, members=links_cost.MEMBERS - 1) for seed in SEEDS]

    def print_case(name: str, runs: Sequence[links_cost.Cost]) -> None:
        cells = [_mean_and_error([run.loss for run in runs])]
        for baseline in (fast, left_out):
            changes = [run.loss - base.loss for run, base in zip(runs, baseline, strict=True)]
            cells.append("" if runs is baseline else _mean_and_error(changes, sign="+"))
        ratio = median(run.compression_ratio for run in runs)
        _print_row(name, *cells, ratio, round(fmean(run.slow_updates for run in runs)))

    losses = ("test loss", "against fast", "against left out")
    _print_header("fourth member", *losses, "compression ratio", "its updates")
    print_case("fast", fast)
    print_case("left out", left_out)
    for rate in (100, 50, 20):
        print_case(f"{rate} Mbit/s", [links_cost.train(seed, mbit_per_s=rate) for seed in SEEDS])


def _real(rate: float) -> None:
    result, round_s = links_real.late_join(rate)
    _print_header("Mbit/s", "round, s", "download, s", *COLUMNS)
    _print_row(f"{rate:g}", f"{round_s:.1f}", round(links_real.download_s(rate)), *_cells(result))


SIZED_TABLES = {"late": _late, "outage": _outage, "flapping": _flapping}
TABLES = (*SIZED_TABLES, "cost", "real")


def main() -> None:
    """Print the tables that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tables", nargs="*", help=", ".join(TABLES))
    parser.add_argument("--simulated", type=int, default=500_000, help="parameters after scaling")
    parser.add_argument("--mbit", type=float, default=10.0, help="the slow link of `real`")
    arguments = parser.parse_args()
    if unknown := set(arguments.tables) - set(TABLES):
        parser.error(f"unknown table {min(unknown)}")
    if min(arguments.simulated, arguments.mbit) <= 0:
        parser.error("--simulated and --mbit must be positive")
    for name in arguments.tables or SIZED_TABLES:
        if name == "cost":
            _cost()
        elif name == "real":
            _real(arguments.mbit)
        else:
            SIZED_TABLES[name](arguments.simulated)


if __name__ == "__main__":
    main()
