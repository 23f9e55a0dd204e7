"""Formats the results as Markdown tables, and compares them with the targets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean

from benchmarks.epochs.workloads import WORKLOADS
from benchmarks.store import Record, standard_error

TRAINING_RATIO_MAX = 1.1
FILE_SHORTFALL_MAX = 1.0  # Points below the final model.
WARNINGS = ("p2pnode: warning", "p2pnode: error")
LOOPBACK_WARNING = "this invitation works only on this machine"  # The benchmark wants it so.

# The heading and the digits of each figure.
SCORE_COLUMNS = {
    "best_alone": ("best alone", 1),
    "fedavg": ("FedAvg", 1),
    "worst_member": ("p2pnode, worst member", 1),
    "final_model": ("p2pnode, final model", 1),
    "pooled_wide": ("pooled, all batches in one step", 1),
    "pooled": ("pooled", 1),
}
TIME_COLUMNS = {
    "own_s": ("slowest member alone, s", 0),
    "training_ratio": ("until the last step, ×", 2),
    "total_ratio": ("until the final model, ×", 2),
    "join_s": ("`join`, s", 1),
    "close_s": ("`close`, s", 1),
}


def score_table(results: Sequence[Record]) -> str:
    """Return the scores, the runs that ended with one model, and the number of warnings."""
    rows = [["workload", "scored", *_headings(SCORE_COLUMNS), "runs with one model", "warnings"]]
    for name, runs in _by_workload(results).items():
        identical = sum(run["models"] == 1 for run in runs)
        warnings = sum(LOOPBACK_WARNING not in line for run in runs for line in run["warnings"])
        cells = mean_cells(runs, SCORE_COLUMNS)
        rows.append(
            [f"`{name}`", _scored(runs), *cells, f"{identical} of {len(runs)}", str(warnings)]
        )
    return markdown(rows)


def time_table(results: Sequence[Record]) -> str:
    """Return the durations. If a member stops early, no member alone is the slowest."""
    rows = [["workload", "scored", *_headings(TIME_COLUMNS)]]
    for name, runs in _by_workload(results).items():
        if WORKLOADS[name].stops_at == 1:
            rows.append([f"`{name}`", _scored(runs), *mean_cells(runs, TIME_COLUMNS)])
    return markdown(rows)


def missed_targets(results: Sequence[Record]) -> Iterator[tuple[str, str]]:
    """Yield each workload and figure that misses its target.

    In every run, the files must be identical. The other targets apply to the means over the seeds.
    """
    for name, runs in _by_workload(results).items():
        rival = WORKLOADS[name].rival
        if rival is None:
            continue
        shortfall = _mean(runs, "final_model") - _mean(runs, "worst_member")
        is_met = {
            "models": all(run["models"] == 1 for run in runs),
            "worst_member": _mean(runs, "worst_member") >= _mean(runs, rival),
            "final_model": shortfall <= FILE_SHORTFALL_MAX,
            "training_ratio": _mean(runs, "training_ratio") <= TRAINING_RATIO_MAX,
        }
        yield from ((name, figure) for figure in is_met if not is_met[figure])


def _by_workload(results: Sequence[Record]) -> dict[str, list[Record]]:
    """Of several runs with one seed, the latest counts. Runs with files replace those without."""
    rerun = {run["workload"] for run in results if _has_files(run)}
    results = [run for run in results if _has_files(run) or run["workload"] not in rerun]
    latest = {(run["workload"], run["seed"]): run for run in results}.values()
    groups = {name: [run for run in latest if run["workload"] == name] for name in WORKLOADS}
    return {name: runs for name, runs in groups.items() if runs}


def _has_files(run: Record) -> bool:
    """Older runs scored only the model in memory, as `worst_member`."""
    return "final_model" in run


def _scored(runs: Sequence[Record]) -> str:
    return "files" if _has_files(runs[0]) else "memory"


def _mean(runs: Sequence[Record], figure: str) -> float:
    return fmean(run[figure] for run in runs)


def _headings(columns: Mapping[str, tuple[str, int]]) -> list[str]:
    return [heading for heading, _ in columns.values()]


def mean_cells(runs: Sequence[Record], columns: Mapping[str, tuple[str, int]]) -> Iterator[str]:
    """Yield the mean and the standard error of each column's figure."""
    for figure, (_, digits) in columns.items():
        if figure not in runs[0]:
            yield "–"
            continue
        mean = f"{_mean(runs, figure):.{digits}f}"
        error = standard_error([run[figure] for run in runs])
        yield mean if len(runs) == 1 else f"{mean} ± {error:.{digits}f}"


def markdown(rows: list[list[str]]) -> str:
    """Return a table whose header is the first row."""
    header, *body = rows
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *body))
