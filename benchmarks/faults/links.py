"""Does a member on a slow or flaky link keep up with a large model?

    python -m benchmarks links [late] [outage] [flapping] [--simulated 500000]

Real cores run in virtual time. See benchmarks/reports/links.md.
"""

from __future__ import annotations

import argparse
from itertools import product

from tests.support.sized_swarm import Recovery, SizedSwarm, flapping, late_join, outage

MILLION = 1_000_000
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


TABLES = {"late": _late, "outage": _outage, "flapping": _flapping}


def main() -> None:
    """Print the tables that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tables", nargs="*", help=", ".join(TABLES))
    parser.add_argument("--simulated", type=int, default=500_000, help="parameters after scaling")
    arguments = parser.parse_args()
    if unknown := set(arguments.tables) - TABLES.keys():
        parser.error(f"unknown table {min(unknown)}")
    if arguments.simulated < 1:
        parser.error("--simulated must be positive")
    for name in arguments.tables or TABLES:
        TABLES[name](arguments.simulated)


if __name__ == "__main__":
    main()
