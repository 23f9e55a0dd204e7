"""The tables and the targets of `harm`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean

from benchmarks.epochs.report import markdown, mean_cells
from benchmarks.harm.situations import FAULTS, HONEST, SITUATIONS, Event, Situation
from benchmarks.store import Record

LOSS_MAX = 2.0  # Points, from the run without the culprit.
UNCAUGHT_EVENTS = (Event.WRONG_LABELS, Event.NEGATED_GRADIENTS)
BASELINES = {"best_alone": "best alone", "fedavg": "FedAvg", "pooled": "pooled"}
COUNTS = ("runs with one model", "warnings", "refusals", "dropped rounds")


def honest_table(results: Sequence[Record]) -> str:
    """Return the table of the runs without a culprit."""
    return _table(results, HONEST, {"worst_member": "p2pnode", **BASELINES})


def fault_table(results: Sequence[Record]) -> str:
    """Return the table of the runs with a culprit."""
    columns = {
        "worst_member": "p2pnode",
        "without_culprit": "without the culprit",
        "without_rules": "without the rules",
    }
    return _table(results, FAULTS, columns | BASELINES)


def missed_targets(results: Sequence[Record]) -> Iterator[tuple[str, str]]:
    """Yield each row and figure that misses its target. Scores count as means over the seeds."""
    for name, situation in SITUATIONS.items():
        runs = _runs(results, name, has_rules=True)
        if any(run["models"] != 1 for run in runs):
            yield name, "models"
        if name in HONEST:
            if any(run["refused"] for run in runs):
                yield name, "refused"
            if situation.is_planned and any(run["warnings"] for run in runs):
                yield name, "warnings"
        elif runs and situation.event not in UNCAUGHT_EVENTS:
            loss = fmean(run["without_culprit"] - run["worst_member"] for run in runs)
            if loss > LOSS_MAX:
                yield name, "worst_member"


def _table(
    results: Sequence[Record], situations: Mapping[str, Situation], columns: Mapping[str, str]
) -> str:
    rows = [["situation", *columns.values(), *COUNTS]]
    for name, situation in situations.items():
        runs = _runs(results, name, has_rules=True)
        if not runs:
            continue
        ablations = _runs(results, name, has_rules=False)
        scores = [
            _score(ablations, "worst_member") if key == "without_rules" else _score(runs, key)
            for key in columns
        ]
        counts = [
            f"{sum(run['models'] == 1 for run in runs)} of {len(runs)}",
            sum(len(run["warnings"]) for run in runs),
            sum(len(run["refused"]) for run in runs),
            sum(sum(run["dropped_rounds"]) for run in runs),
        ]
        title = situation.title + ("" if situation.is_planned else " (open-ended)")
        rows.append([title, *scores, *map(str, counts)])
    return markdown(rows)


def _score(runs: Sequence[Record], key: str) -> str:
    return next(mean_cells(runs, {key: (key, 1)})) if runs else ""


def _runs(results: Sequence[Record], name: str, *, has_rules: bool) -> list[Record]:
    """Of several runs with one seed, the latest counts."""
    matching = (run for run in results if (run["row"], run["has_rules"]) == (name, has_rules))
    return list({run["seed"]: run for run in matching}.values())
