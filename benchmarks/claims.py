"""Runs the scenarios of the four source papers. The exit status is 1 if a claim does not hold.

Fashion-MNIST is read from P2PNODE_DATA, or downloaded.
"""

import argparse
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from statistics import fmean

from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, format_mean, markdown
from benchmarks.common.simulation import simulate
from p2pnode.figures import COLORS, figure_axes
from p2pnode.simulations.experiment.plot import mean_curve

# An arm, another that ends close to it, and a third that ends worse.
PAPERS = {
    "vanishing_variance": ("variance-corrected", "fedavg", "plain gossip"),
    "disaster": ("half lost, repair", "no loss", "half lost"),
    "modest": ("80 % gone", "MoDeST", "alone"),
    "just_one_byte": ("one byte", "float32", "one node"),
}
SHORTFALL_MAX = 4.0  # Points.
LEAD_MIN = 1.0


def measure(paper: str, seed: int) -> Record:
    """Return each arm's curve: the steps per node, and the nodes' mean accuracy in percent."""
    runs = simulate(scenario=paper, seed=seed)
    return {
        arm: {
            "steps": [round(each, 1) for each in mean_curve([run], "steps")],
            "accuracy": [round(100 * each, 2) for each in mean_curve([run], "accuracy_mean")],
        }
        for arm, run in runs.items()
    }


MEASUREMENTS = [
    Measurement(name=f"claims/{paper}", run=partial(measure, paper), minutes=4) for paper in PAPERS
]


def claim_holds(paper: str, runs: Runs) -> bool:
    """Return True if the mean accuracies of a paper's arms compare as `PAPERS` expects."""
    ours, close, worse = (fmean(_final_accuracies(runs, arm)) for arm in PAPERS[paper])
    return ours > close - SHORTFALL_MAX and ours > worse + LEAD_MIN


def table(results: Mapping[str, Runs]) -> str:
    """Return the final accuracy of each arm."""
    rows = []
    for paper, runs in results.items():
        verdict = "holds" if claim_holds(paper, runs) else "**does not hold**"
        for arm in runs[0]:
            accuracy = format_mean(_final_accuracies(runs, arm))
            rows.append([f"`{paper}`", arm, accuracy, verdict if arm == PAPERS[paper][0] else ""])
    return markdown(["scenario", "arm", "accuracy, %", "the paper's claim"], rows)


def draw(paper: str, runs: Runs, path: Path) -> None:
    """Draw a line for each arm and seed."""
    with figure_axes(path, paper, "local steps per node") as axes:
        for color, arm in zip(COLORS, runs[0], strict=False):
            for run in runs:
                label = arm if run is runs[0] else None
                axes.plot(run[arm]["steps"], run[arm]["accuracy"], color=color, label=label)
        axes.set_ylabel("mean accuracy of the nodes, % (a line per seed)")
        axes.grid(alpha=0.25)
        axes.legend(frameon=False)


def _final_accuracies(runs: Runs, arm: str) -> list[float]:
    return [run[arm]["accuracy"][-1] for run in runs]


def main() -> None:
    """Run the chosen papers in this process, and print their results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--papers", nargs="+", choices=PAPERS, default=PAPERS)
    parser.add_argument("--seeds", type=int, default=3, help="their number")
    options = parser.parse_args()
    failed = []
    for paper in options.papers:
        runs = [measure(paper, seed) for seed in range(1, options.seeds + 1)]
        print(table({paper: runs}), flush=True)
        if not claim_holds(paper, runs):
            failed.append(paper)
    if failed:
        sys.exit(f"claims that do not hold: {', '.join(failed)}")


if __name__ == "__main__":
    main()
