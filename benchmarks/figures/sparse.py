"""Figure and table for `sparse`: accuracy over bytes for sparse updates, models and scalars.

Models are sent in two encodings.

Run from the root, with Fashion-MNIST in P2PNODE_DATA or an internet connection (about half an hour
on one core):

    python benchmarks/figures/sparse.py

Writes sparse.json and ../reports/sparse.png. Each curve is one run of `p2pnode
simulate` with the overrides listed here. `--draw` plots the saved results again.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

HERE = Path(__file__).parent
SEEDS = (0, 1, 2)
SCALARS = "scalars, one seed"  # shows how far one byte per gradient gets in the same time
RUNS = {
    "sparse updates": [],
    "models, int8": ["mode=models", "encoding=int8"],
    "models, float32": ["mode=models"],
    SCALARS: ["mode=scalars", "byzantine_max=0"],
    "one machine with all data": ["mode=models", "nodes=1", "alpha=0", "speed_spread=0"],
}
COLORS = ("#009e73", "#0072b2", "#d55e00", "#cc79a7", "#999999")
Run = dict[str, Any]


def run(changes: list[str], seed: int) -> Run:
    """Run one simulation, and return the figures to plot."""
    flags = [
        part
        for change in ["evaluate_s=5", "target_accuracy=0", *changes]
        for part in ("--set", change)
    ]
    command = [
        sys.executable,
        "-m",
        "p2pnode",
        "simulate",
        "sparse",
        "--seed",
        str(seed),
        "--json",
        *flags,
    ]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=True)
    result: Run = json.loads(done.stdout)
    return {key: result[key] for key in ("seed", "nodes", "series")}


def draw(runs: dict[str, list[Run]], path: Path) -> None:
    """Plot mean accuracy over bytes sent per node, with a thin line per seed."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(figsize=(7.0, 4.0), dpi=144, layout="constrained")
    for (label, seeds), color in zip(runs.items(), COLORS, strict=True):
        for outcome in seeds:
            named = label if outcome is seeds[0] else None
            accuracies = [point["accuracy_mean"] for point in outcome["series"]]
            if outcome["nodes"] == 1:
                axes.axhline(
                    accuracies[-1], color=color, linestyle="--", linewidth=0.8, label=named
                )
            else:
                sent = [point["bytes"] / outcome["nodes"] / 1e6 for point in outcome["series"]]
                axes.plot(sent[1:], accuracies[1:], color=color, linewidth=0.9, label=named)
    axes.set(
        xlabel="MB sent by each node, all frames",
        ylabel="test accuracy",
        xscale="log",
        ylim=(0, 0.9),
    )
    axes.set_title(
        "Fashion-MNIST, Dirichlet 0.3, 16 nodes, 25,450 parameters, 60 s", loc="left", fontsize=9
    )
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, fontsize=8, loc="lower right")
    figure.savefig(path)


def table(runs: dict[str, list[Run]]) -> str:
    """Tabulate the final results as means and standard errors over seeds."""
    rows = ["| | accuracy | worst node | MB a node |", "|---|---|---|---|"]
    for label, seeds in runs.items():
        ends = [outcome["series"][-1] for outcome in seeds]
        accuracies = [end["accuracy_mean"] for end in ends]
        error = (
            f" ± {stdev(accuracies) / len(accuracies) ** 0.5:.3f}" if len(accuracies) > 1 else ""
        )
        worst = fmean(end["accuracy_min"] for end in ends)
        sent = fmean(
            end["bytes"] / outcome["nodes"] / 1e6 for outcome, end in zip(seeds, ends, strict=True)
        )
        rows.append(f"| {label} | {fmean(accuracies):.3f}{error} | {worst:.3f} | {sent:.2f} |")
    return "\n".join(rows)


def main() -> None:
    """Run the missing simulations, then plot."""
    path = HERE / "sparse.json"
    only_draw = "--draw" in sys.argv[1:]
    runs: dict[str, list[Run]] = (
        json.loads(path.read_text("utf-8")) if only_draw or path.exists() else {}
    )
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for label, changes in () if only_draw else RUNS.items():
            seeds = SEEDS[:1] if label == SCALARS else SEEDS
            runs[label] = runs.get(label) or list(pool.map(partial(run, changes), seeds))
            path.write_text(json.dumps(runs) + "\n", "utf-8")
    runs = {label: runs[label] for label in RUNS}
    draw(runs, HERE.parents[1] / "benchmarks/reports/sparse.png")
    print(table(runs))


if __name__ == "__main__":
    main()
