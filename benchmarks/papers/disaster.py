"""Table and figure for `disaster`: losing the best-linked nodes, with and without overlay repair.

Run from the repository's root, with Fashion-MNIST in P2PNODE_DATA or an internet connection (half a
minute of one core for each of 48 runs; stored runs are skipped):

    python -m benchmarks disaster [--seeds 3] [--jobs 1]

Writes disaster.jsonl and ../reports/disaster.png. Each curve is one run of
`p2pnode simulate` with the overrides listed here. `--draw` plots the saved results again.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Any

from benchmarks import REPORTS, RESULTS, store

RESULTS_FILE = RESULTS / "disaster.jsonl"
DATA = {"IID": "alpha=0", "Dirichlet 0.3": "alpha=0.3"}
LOSSES = (0.0, 0.5, 0.3, 0.1)
WAYS = {"with repair": "repair=true", "without": "repair=false"}
COLORS = {"with repair": "#0072b2", "without": "#d55e00"}
KEPT = ("isolated", "components", "rejoined_s", "bytes", "nodes", "violations", "trace_hash")


def run(seed: int, data: str, way: str, loss: float) -> dict[str, Any]:
    """Return the result and the curve of one simulation."""
    changes = [f"seed={seed}", DATA[data], WAYS[way], f"loss_fraction={loss}"]
    flags = [part for change in changes for part in ("--set", change)]
    command = [sys.executable, "-m", "p2pnode", "simulate", "disaster", "--json", *flags]
    # Violations are reported in the document.
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    result: dict[str, Any] = json.loads(done.stdout)
    last = result["series"][-1]
    curve = [[point["t"], round(point["accuracy_mean"], 4)] for point in result["series"]]
    kept = {name: result[name] for name in KEPT}
    return {
        "accuracy": last["accuracy_mean"],
        "worst": last["accuracy_min"],
        **kept,
        "series": curve,
    }


def key(seed: int, data: str, way: str, loss: float) -> str:
    return f"{data}, {way}, {loss:.0%} lost, seed {seed}"


def means(
    runs: dict[str, Any], data: str, way: str, loss: float
) -> tuple[float, float, int] | None:
    """Return the mean final accuracy, the worst node's accuracy, and the number of seeds."""
    found = [
        outcome for name, outcome in runs.items() if name.startswith(key(0, data, way, loss)[:-1])
    ]
    if not found:
        return None
    return (
        sum(outcome["accuracy"] for outcome in found) / len(found),
        min(outcome["worst"] for outcome in found),
        len(found),
    )


def table(runs: dict[str, Any]) -> str:
    """Return the table as Markdown."""
    lines = [
        "| data, overlay | "
        + " | ".join(f"{loss:.0%} lost" if loss else "no loss" for loss in sorted(LOSSES))
        + " |"
    ]
    lines.append("|---" * (len(LOSSES) + 1) + "|")
    for data in DATA:
        for way in WAYS:
            cells = [means(runs, data, way, loss) for loss in sorted(LOSSES)]
            shown = ["" if cell is None else f"{cell[0]:.3f} ({cell[1]:.3f})" for cell in cells]
            lines.append(f"| {data}, {way} | " + " | ".join(shown) + " |")
    return "\n".join(lines)


def draw(runs: dict[str, Any], path: Path) -> None:
    """Plot accuracy over rounds for each data split, with and without losing half the nodes."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, panels = pyplot.subplots(
        1, 2, figsize=(10.0, 4.0), dpi=144, sharey=True, layout="constrained"
    )
    for axes, data in zip(panels, DATA, strict=True):
        for way, color in COLORS.items():
            for loss, style in ((0.0, "--"), (0.5, "-")):
                curves = [
                    outcome["series"]
                    for name, outcome in runs.items()
                    if name.startswith(key(0, data, way, loss)[:-1])
                ]
                if curves:
                    times = [point[0] for point in curves[0]]
                    accuracy = [
                        sum(curve[i][1] for curve in curves) / len(curves)
                        for i in range(len(times))
                    ]
                    label = f"{way}, {'half lost' if loss else 'no loss'}"
                    axes.plot([t / 5 for t in times], accuracy, style, color=color, label=label)
        axes.axvline(5, color="#999999", linewidth=0.8)
        axes.set(xlabel="round", ylim=(0, 0.9), title=data)
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("test accuracy, mean of the survivors")
    panels[0].legend(frameon=False, fontsize=8, loc="lower right")
    figure.savefig(path)


def read_runs() -> dict[str, Any]:
    """Return the stored runs by their `key`."""
    return {
        key(each["seed"], each["data"], each["way"], each["loss"]): each
        for each in store.read(RESULTS_FILE)
    }


def main() -> None:
    """Run the missing simulations, then plot."""
    flags = argparse.ArgumentParser()
    flags.add_argument("--seeds", type=int, default=3)
    flags.add_argument("--jobs", type=int, default=1)
    flags.add_argument("--draw", action="store_true")
    options = flags.parse_args()
    runs = read_runs()
    wanted = [
        (s, data, way, loss)
        for s in range(1, options.seeds + 1)
        for loss in LOSSES
        for way in WAYS
        for data in DATA
    ]
    missing = [case for case in wanted if key(*case) not in runs and not options.draw]
    with ThreadPoolExecutor(options.jobs) as pool:
        cases = {pool.submit(run, *case): case for case in missing}
        for done in as_completed(cases):
            seed, data, way, loss = cases[done]
            settings = {"data": data, "way": way, "loss": loss}
            store.add(RESULTS_FILE, settings | {"seed": seed} | done.result(), case=list(settings))
    runs = read_runs()
    print(table(runs))
    draw(runs, REPORTS / "disaster.png")


if __name__ == "__main__":
    main()
