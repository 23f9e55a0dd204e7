"""The tables of all workloads."""

from collections.abc import Iterator, Mapping
from statistics import fmean

from benchmarks.common.records import Runs, cell, markdown

SCORES = {
    "best_alone": "best alone",
    "fedavg": "FedAvg",
    "worst_file": "p2pnode",
    "pooled_same_steps": "pooled, same steps",
    "pooled": "pooled",
}
# The heading and the digits of each figure.
TIMES = {
    "own_s": ("slowest member alone, s", 0),
    "training_ratio": ("until the last step, ×", 2),
    "total_ratio": ("until the final model, ×", 2),
    "join_s": ("`join`, s", 1),
    "close_s": ("`close`, s", 1),
}
SHORTFALL_MIN = 0.5  # Points. A smaller shortfall from a baseline is not remarked on.


def score_table(results: Mapping[str, Runs]) -> str:
    """Return each workload's worst file, beside its baselines."""
    rows = []
    for name, runs in results.items():
        title = f"`{name}`: {runs[0]['title']}"
        remarks = "; ".join([*_shortfalls(runs), *incidents(runs)])
        rows.append([title, *_scores(runs), cell(runs, "total_ratio", digits=2), remarks])
        if changed := [run["new_data"] for run in runs if "new_data" in run]:
            title = f"`{name}`: the same files, **on the new data**"
            rows.append([title, *_scores(changed), "", "; ".join(_shortfalls(changed))])
    return markdown(["workload", *SCORES.values(), "time, ×", "remarks"], rows)


def cross_check_table(results: Mapping[str, Runs]) -> str:
    """Return the scores and the times of real processes, beside those in virtual time."""
    rows = []
    for name, pairs in results.items():
        for kind in ("real", "virtual"):
            runs = [pair[kind] for pair in pairs]
            times = (cell(runs, figure, digits) for figure, (_, digits) in TIMES.items())
            remarks = "; ".join(incidents(runs))
            rows.append([f"`{name}`, {kind}", cell(runs, "worst_file"), *times, remarks])
    headings = (heading for heading, _ in TIMES.values())
    return markdown(["workload", "worst file", *headings, "remarks"], rows)


def _scores(runs: Runs) -> list[str]:
    return [cell(runs, figure) for figure in SCORES]


def _shortfalls(runs: Runs) -> Iterator[str]:
    for rival in ("best_alone", "fedavg"):
        shortfall = fmean(run[rival] - run["worst_file"] for run in runs)
        if not shortfall < SHORTFALL_MIN:  # NaN counts too.
            yield f"**below {SCORES[rival]}**"


def incidents(runs: Runs) -> Iterator[str]:
    """Describe what has gone wrong in some runs."""
    totals = {
        "**runs with different files**": sum(run["models"] > 1 for run in runs),
        "warnings": sum(len(run["warnings"]) for run in runs),
        "refusals": sum(run["refusals"] for run in runs),
        "dropped rounds": sum(run["dropped_rounds"] for run in runs),
    }
    return (f"{name}: {total}" for name, total in totals.items() if total)
