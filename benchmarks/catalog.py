"""Everything that the README and the benchmarks page show, by table."""

from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase

from benchmarks import (
    BenchmarkError,
    ablations,
    attacks,
    claims,
    methods,
    open_ended,
    scale,
    seconds,
    speed_up,
    standard,
    waits,
    whole_models,
)
from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Runs
from benchmarks.grid import published as grid
from benchmarks.rivals import report as rivals_report
from benchmarks.rivals import tuned
from benchmarks.scalars import memory, swarms
from benchmarks.scalars import rivals as scalars_rivals
from benchmarks.tables import hospitals, public
from benchmarks.workloads import lists, report

RELEASE_MINUTES_MAX = 480  # On two cores.

MEASUREMENTS = [
    *lists.MEASUREMENTS,
    *grid.MEASUREMENTS,
    *ablations.MEASUREMENTS,
    *speed_up.MEASUREMENTS,
    *waits.MEASUREMENTS,
    *claims.MEASUREMENTS,
    *whole_models.MEASUREMENTS,
    *attacks.MEASUREMENTS,
    *swarms.MEASUREMENTS,
    *scalars_rivals.MEASUREMENTS,
    *memory.MEASUREMENTS,
    *methods.MEASUREMENTS,
    *open_ended.MEASUREMENTS,
    *scale.MEASUREMENTS,
    *hospitals.MEASUREMENTS,
    *public.MEASUREMENTS,
    *standard.MEASUREMENTS,
    *seconds.MEASUREMENTS,
    *tuned.MEASUREMENTS,
]

# Each takes the runs of its measurements, by the part of their names after the slash.
TABLES: dict[str, Callable[[Mapping[str, Runs]], str]] = {
    **dict.fromkeys(lists.LISTS, report.score_table),
    "real": report.cross_check_table,
    "grid": grid.table,
    "ablations": ablations.table,
    "speed_up": speed_up.table,
    "waits": waits.table,
    "claims": claims.table,
    "whole_models": whole_models.table,
    "attacks": attacks.modes_table,
    "merge_rules": attacks.rules_table,
    "scalars": swarms.table,
    "scalars_rivals": scalars_rivals.table,
    "scalars_memory": memory.table,
    "methods": methods.table,
    "open_ended": open_ended.table,
    "scale": scale.table,
    "hospitals": hospitals.table,
    "tables": public.table,
    "standard": standard.table,
    "seconds": seconds.table,
    "rivals": rivals_report.table,
}


def select(patterns: Sequence[str]) -> list[Measurement]:
    """Return the measurements that match any name, table or wildcard pattern, or else all.

    Raises:
        BenchmarkError: A pattern matches nothing.
    """
    selected = {}
    for pattern in patterns or ["*"]:
        matching = {each.name: each for each in MEASUREMENTS if _matches(each.name, pattern)}
        if not matching:
            raise BenchmarkError(
                f"no measurement matches {pattern!r}",
                f"name a row, such as epochs/cnn, or one of these tables: {', '.join(TABLES)}",
                "to see all rows, run `python -m benchmarks release --list`",
            )
        selected |= matching
    return list(selected.values())


def rows_of(table: str, runs: Mapping[str, Runs]) -> dict[str, Runs]:
    """Return the argument of a function in `TABLES`, given runs by their full names."""
    prefix = f"{table}/"
    names = [name for name in runs if name.startswith(prefix) and runs[name]]
    return {name.removeprefix(prefix): runs[name] for name in names}


def _matches(name: str, pattern: str) -> bool:
    return fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}/*")
