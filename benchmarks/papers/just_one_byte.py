"""Figure for `just_one_byte`: accuracy over probes and bytes for scalars, models and one machine.

Run from the repository's root, with Fashion-MNIST in P2PNODE_DATA or an internet connection (about
a quarter of an hour on one core):

    python -m benchmarks just_one_byte

Writes just_one_byte.jsonl and ../reports/just_one_byte.png. Each curve is one run
of `p2pnode simulate` with the overrides listed here. `--draw` plots the saved results again.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchmarks import REPORTS, RESULTS, store

RESULTS_FILE = RESULTS / "just_one_byte.jsonl"
RUNS = {
    "float32": ["code=float32"],
    "one byte, log": ["code=log"],
    "one byte, linear": ["code=linear"],
    "one bit": ["code=sign", "scalar_lr=6.7e-4"],
    "one machine, log": ["nodes=1", "spsa_step_s=0.003125", "local_steps=80", "horizon=32000"],
    "models": ["mode=models", "seconds=24", "evaluate_s=2", "target_accuracy=0"],
}
COLORS = ("#009e73", "#0072b2", "#56b4e9", "#cc79a7", "#999999", "#d55e00")


def run(changes: list[str]) -> dict[str, Any]:
    """Run one simulation, and return its result."""
    flags = [part for change in ["evaluate_s=8", *changes] for part in ("--set", change)]
    command = [sys.executable, "-m", "p2pnode", "simulate", "just_one_byte", "--json", *flags]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=True)
    result: dict[str, Any] = json.loads(done.stdout)
    return result


def draw(runs: dict[str, dict[str, Any]], path: Path) -> None:
    """Plot accuracy over all nodes' probes (or steps), and over all bytes sent."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, (left, right) = pyplot.subplots(
        1, 2, figsize=(10.0, 4.0), dpi=144, sharey=True, layout="constrained"
    )
    for (label, outcome), color in zip(runs.items(), COLORS, strict=False):
        accuracies = [point["accuracy_mean"] for point in outcome["series"]]
        left.plot(
            [point["steps"] * outcome["nodes"] for point in outcome["series"]],
            accuracies,
            color=color,
            label=label,
        )
        if outcome["bytes"]:
            right.plot(
                [point["bytes"] / 1e6 for point in outcome["series"][1:]],
                accuracies[1:],
                color=color,
                marker=".",
            )
    left.set(
        xlabel="probes of all nodes (models: SGD steps)",
        ylabel="test accuracy",
        ylim=(0, 1),
        xlim=(0, 35_000),
    )
    right.set(xlabel="MB sent by all nodes", xscale="log", xlim=(0.05, 50))
    left.set_title(
        "Fashion-MNIST negatives, CNN of 9,226 parameters, 8 nodes", loc="left", fontsize=9
    )
    for axes in (left, right):
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
    left.legend(frameon=False, fontsize=8, loc="lower right")
    figure.savefig(path)


def main() -> None:
    """Run the simulations, then plot."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--draw", action="store_true", help="only plot the stored results")
    if not parser.parse_args().draw:
        for label, changes in RUNS.items():
            store.add(RESULTS_FILE, {"label": label} | run(changes), case=["label"])
    runs = {result["label"]: result for result in store.read(RESULTS_FILE)}
    draw(runs, REPORTS / "just_one_byte.png")


if __name__ == "__main__":
    main()
