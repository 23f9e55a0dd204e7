"""Figure for `night`: nodes that are online 30% of the time, compared with always-on nodes.

Run from the repository's root (one or two CPU minutes per run):

    python benchmarks/figures/night.py [--seeds 3]

Writes night.json and ../reports/night.png. Each curve is one run of `p2pnode
simulate` with the overrides listed here. `--draw` plots the saved results again.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
SHARES = (0.3, 1.0)
COLORS = {0.3: "#0072b2", 1.0: "#999999"}
KEPT = (
    "isolated",
    "components",
    "nodes",
    "bytes",
    "merges",
    "violations",
    "injected_faults",
    "trace_hash",
)


def run(seed: int, share: float) -> dict[str, Any]:
    """Return the result and the curve of one simulation.

    A point has the time, the mean, worst and best accuracy of online nodes, and the steps per node.
    """
    changes = ("mode=models", f"seed={seed}", f"on_share={share}")
    flags = [part for change in changes for part in ("--set", change)]
    command = [sys.executable, "-m", "p2pnode", "simulate", "night", "--json", *flags]
    # Violations are reported in the document.
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    result: dict[str, Any] = json.loads(done.stdout)
    names = ("t", "accuracy_mean", "accuracy_min", "accuracy_max", "steps")
    return {
        **{name: result[name] for name in KEPT},
        "series": [[round(p[name], 4) for name in names] for p in result["series"]],
    }


def draw(runs: dict[str, Any], path: Path) -> None:
    """Plot accuracy over time and over local steps."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, (left, right) = pyplot.subplots(
        1, 2, figsize=(10.0, 4.0), dpi=144, sharey=True, layout="constrained"
    )
    for name, outcome in runs.items():
        share = float(name.split()[1])
        times, mean, worst, best, steps = zip(*outcome["series"], strict=True)
        label = f"on for {share:.0%} of the time" if name.endswith("seed 1") else None
        left.plot([t / 60 for t in times], mean, color=COLORS[share], label=label)
        left.fill_between(
            [t / 60 for t in times], worst, best, color=COLORS[share], alpha=0.1, linewidth=0
        )
        right.plot(steps, mean, color=COLORS[share])
    left.set(
        xlabel="minutes", ylabel="test accuracy of those who are on: mean, worst, best", ylim=(0, 1)
    )
    right.set(xlabel="local steps of a node, mean")
    left.legend(frameon=False, fontsize=8, loc="lower right")
    for axes in (left, right):
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path)


def main() -> None:
    """Run the missing simulations, then plot."""
    flags = argparse.ArgumentParser()
    flags.add_argument("--seeds", type=int, default=3)
    flags.add_argument("--draw", action="store_true")
    options = flags.parse_args()
    path = HERE / "night.json"
    runs: dict[str, Any] = json.loads(path.read_text("utf-8")) if path.exists() else {}
    for seed in range(1, options.seeds + 1) if not options.draw else ():
        for share in SHARES:
            if (name := f"on {share} seed {seed}") not in runs:
                runs[name] = run(seed, share)
                path.write_text(json.dumps(runs, indent=1) + "\n", "utf-8")
    for name, outcome in runs.items():
        print(
            name,
            "accuracy",
            outcome["series"][-1][1],
            "worst",
            outcome["series"][-1][2],
            "alone",
            outcome["isolated"],
            outcome["violations"],
        )
    draw(runs, HERE.parents[1] / "benchmarks/reports/night.png")


if __name__ == "__main__":
    main()
