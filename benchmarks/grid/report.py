"""Compares the default rule with the other arms. A run counts with the mean of its seeds."""

import math
from collections.abc import Mapping
from statistics import fmean, median

from benchmarks.common.records import Record, Runs, cell, markdown

MARGIN = 2.0  # Points.
ARMS = {"average": "plain averaging", "fedavg": "FedAvg", "best_alone": "the best alone"}
PROMISED = ("average", "best_alone")  # The default must never be behind these.


def gain(seeds: Runs, arm: str) -> float:
    """Return the default's lead over an arm, in points."""
    return fmean(_points(seed["worst_file"]) - _points(seed[arm]) for seed in seeds)


def is_behind(seeds: Runs, arm: str) -> bool:
    """Return True if an arm leads by more than `MARGIN`."""
    return gain(seeds, arm) < -MARGIN


def is_miss(seeds: Runs) -> bool:
    """Return True if a run is behind an arm that it must never be behind."""
    return any(is_behind(seeds, arm) for arm in PROMISED)


def describe(run: Record) -> str:
    """Return a run's settings in a few words."""
    return ", ".join(
        [
            f"{run['members']} {'daemons' if run['uses_daemons'] else 'scripts'}",
            run["family"],
            f"{run['steps']} steps",
            f"start within {run['stagger']:.0%}" if run["stagger"] else "planned",
            f"{run['size']} samples",
            f"α {run['alpha']}" if run["alpha"] else "IID",
            f"{run['optimizer']} at {run['rate']} ({run['rate_factor']:.2g} × best)",
            "cosine" if run["has_schedule"] else "constant",
        ]
    )


def runs_table(results: Mapping[int, Runs]) -> str:
    """Return the scores of each run, and the arms that it is behind."""
    rows = []
    for number, seeds in sorted(results.items()):
        scores = [cell(seeds, figure) for figure in ("worst_file", *ARMS)]
        ahead = [title for arm, title in ARMS.items() if is_behind(seeds, arm)]
        warnings = sum(len(seed["warnings"]) for seed in seeds)
        rows.append([str(number), describe(seeds[0]), *scores, ", ".join(ahead), str(warnings)])
    return markdown(["run", "settings", "default", *ARMS.values(), "behind", "warnings"], rows)


def summary_table(results: Mapping[int, Runs]) -> str:
    """Return for each arm the share of the runs that are behind it, the worst, and the median."""
    rows = []
    for arm, title in ARMS.items():
        gains = {number: gain(seeds, arm) for number, seeds in results.items()}
        behind = sum(is_behind(seeds, arm) for seeds in results.values())
        worst = min(gains, key=gains.__getitem__)
        rows.append(
            [
                title,
                f"{behind} of {len(gains)} ({behind / len(gains):.0%})",
                f"{gains[worst]:+.1f} (run {worst})",
                f"{median(gains.values()):+.1f}",
            ]
        )
    return markdown(["against", "runs over two points behind", "worst run", "median gain"], rows)


def _points(score: float) -> float:
    """A model that has diverged counts as 0."""
    return max(0.0, score) if math.isfinite(score) else 0.0
