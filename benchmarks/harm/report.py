"""Format results as Markdown tables. Figures that miss a target are bold."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean, median, stdev

from benchmarks.harm.members import Kind
from benchmarks.harm.situations import CULPRITS, DATA_FAULTS, HONEST_SWARMS, Fault
from benchmarks.harm.swarm import NO_FAULT, Result

POINTS_MAX = 1.5  # The target for what a member may lose.


def matrix(results: Sequence[Result]) -> str:
    """Return all tables."""
    kinds = [kind for kind in Kind if any(result.kind == kind for result in results)]
    by_kind = {kind: [result for result in results if result.kind == kind] for kind in kinds}
    rows = [
        [row, *(_honest_cell(_select(runs, row)) for runs in by_kind.values())]
        for row in HONEST_SWARMS
    ]
    parts = [
        "Honest swarms: members that ignored somebody, members that were warned, and the accuracy "
        "of the shared model (alone).",
        _table(["", *kinds], rows),
    ]
    for kind, runs in by_kind.items():
        parts += [
            f"**{kind.capitalize()}.** Points that honest members lose (the step of detection), "
            "and then points that the odd member loses against training alone.",
            _culprit_table(runs),
        ]
    return "\n\n".join(parts)


def _culprit_table(results: Sequence[Result]) -> str:
    rows = [[fault, *(_loss_cell(results, fault, size) for size in CULPRITS)] for fault in Fault]
    rows += [
        [f"odd member: {fault}", *(_odd_cell(_select(results, fault, size)) for size in CULPRITS)]
        for fault in DATA_FAULTS
    ]
    alarms = [
        sum(
            each.false_alarms
            for each in results
            if each.row not in HONEST_SWARMS and each.members == size
        )
        for size in CULPRITS
    ]
    rows.append(["honest members that ignored another", *map(_count, alarms)])
    return _table(["", *(f"{culprits} of {size}" for size, culprits in CULPRITS.items())], rows)


def _select(results: Sequence[Result], row: str, size: int | None = None) -> list[Result]:
    return [result for result in results if result.row == row and size in (None, result.members)]


def _honest_cell(runs: Sequence[Result]) -> str:
    if not runs:
        return ""
    members = sum(run.members for run in runs)
    alarms = _count(sum(run.false_alarms for run in runs))
    warned = sum(run.warned for run in runs)
    shared = _mean([100 * run.honest for run in runs])
    alone = fmean(100 * (run.alone or 0.0) for run in runs)
    return f"{alarms} and {warned} of {members}; {shared} ({alone:.1f})"


def _loss_cell(results: Sequence[Result], fault: Fault, size: int) -> str:
    baselines = {run.seed: run.honest for run in _select(results, NO_FAULT, size)}
    runs = [run for run in _select(results, fault, size) if run.seed in baselines]
    if not runs:
        return ""
    points = _points([baselines[run.seed] - run.honest for run in runs])
    steps = [run.detected_at for run in runs if run.detected_at is not None]
    if not steps:
        return points
    share = "" if len(steps) == len(runs) else f" in {len(steps)} of {len(runs)}"
    return f"{points} ({median(steps):.0f}{share})"


def _odd_cell(runs: Sequence[Result]) -> str:
    return _points([(run.alone or 0.0) - (run.odd or 0.0) for run in runs]) if runs else ""


def _points(losses: Sequence[float]) -> str:
    points = [100 * loss for loss in losses]
    return f"**{_mean(points)}**" if fmean(points) > POINTS_MAX else _mean(points)


def _mean(values: Sequence[float]) -> str:
    """Return the mean, with its standard error if there is more than one seed."""
    if len(values) < 2:
        return f"{fmean(values):.1f}"
    return f"{fmean(values):.1f} ± {stdev(values) / math.sqrt(len(values)):.1f}"


def _count(alarms: int) -> str:
    return f"**{alarms}**" if alarms else "0"


def _table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
