"""Plots accuracy over time for `data_mule` and `pairwise`, whose swarms are never connected.

Run from the repository's root (a minute or two on a quiet core):

    python benchmarks/figures/data_mule.py

Writes data_mule.json and ../reports/data_mule.png. Each curve is one run of
`p2pnode simulate` with the overrides listed here. `--traces` regenerates the contact traces.
`--draw` plots the saved results again.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
SCENARIOS = HERE.parents[1] / "simulations" / "scenarios"
SECONDS = 420
VISIT_S = 30
ROAD_S = 15
VILLAGES = (range(5), range(5, 10))
CARRIER = 10
PEOPLE = 8
SLOT_S = 20
TALK_S = 15
RUNS = {
    "one connected swarm": ("data_mule", ["contacts="]),
    "two villages, one carrier": ("data_mule", []),
    "two villages, no carrier": ("data_mule", ["contacts={apart}"]),
    "eight people, connected": ("pairwise", ["contacts="]),
    "eight people who meet in pairs": ("pairwise", []),
}
COLORS = ("#999999", "#0072b2", "#56b4e9", "#d55e00")


def villages() -> list[str]:
    """Return the contacts of two villages, each fully connected at all times."""
    return [
        f"0 {villager} {other} {SECONDS}"
        for village in VILLAGES
        for villager in village
        for other in village
        if villager < other
    ]


def visits() -> list[str]:
    """Return the contacts of a carrier who travels between the villages."""
    starts = range(0, SECONDS, VISIT_S + ROAD_S)
    return [
        f"{start} {CARRIER} {villager} {VISIT_S}"
        for turn, start in enumerate(starts)
        for villager in VILLAGES[turn % 2]
    ]


def pairs() -> list[str]:
    """Return the contacts of nodes that meet in new random pairs in each slot."""
    draw = random.Random(1)
    lines = []
    for start in range(0, SECONDS, SLOT_S):
        people = draw.sample(range(PEOPLE), PEOPLE)
        lines += [f"{start} {people[i]} {people[i + 1]} {TALK_S}" for i in range(0, PEOPLE, 2)]
    return lines


def write_traces() -> None:
    """Write the contact traces of the two scenarios."""
    head = "# {}; written by benchmarks/figures/data_mule.py. time a b duration, in seconds.\n"
    mule = head.format(
        f"two villages (0-4, 5-9) and a carrier ({CARRIER}): {VISIT_S} s in one, {ROAD_S} s on "
        "the road"
    )
    (SCENARIOS / "data_mule.contacts").write_text(
        mule + "\n".join(villages() + visits()) + "\n", "utf-8"
    )
    drawn = head.format(
        f"{PEOPLE} people, each with one other at a time, {TALK_S} s of every {SLOT_S}"
    )
    (SCENARIOS / "pairwise.contacts").write_text(drawn + "\n".join(pairs()) + "\n", "utf-8")


def run(scenario: str, changes: list[str]) -> dict[str, Any]:
    """Run one simulation, and return its result."""
    with tempfile.TemporaryDirectory() as directory:
        apart = Path(directory) / "apart.contacts"
        apart.write_text("\n".join(villages()) + "\n", "utf-8")
        flags = [part for change in changes for part in ("--set", change.format(apart=apart))]
        command = [sys.executable, "-m", "p2pnode", "simulate", scenario, "--json", *flags]
        command += ["--set", "mode=models"]
        done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    result: dict[str, Any] = json.loads(done.stdout)
    result["settings"]["contacts"] = Path(result["settings"]["contacts"]).name  # wherever this runs
    return result


def table(runs: dict[str, dict[str, Any]]) -> str:
    """Tabulate mean and worst-node accuracy, averaged over the last quarter of the run."""
    rows = ["| | mean | worst node | MB | merges | violations |", "|---|---|---|---|---|---|"]
    for label, outcome in runs.items():
        last = [
            point for point in outcome["series"] if point["t"] > 0.75 * outcome["virtual_seconds"]
        ]
        mean, worst = (
            sum(point[key] for point in last) / len(last)
            for key in ("accuracy_mean", "accuracy_min")
        )
        violations = len(outcome["violations"])
        rows.append(
            f"| {label.strip()} | {mean:.3f} | {worst:.3f} | {outcome['bytes'] / 1e6:.0f} | "
            f"{outcome['merges']} | {violations} |"
        )
    return "\n".join(rows)


def draw(runs: dict[str, dict[str, Any]], path: Path) -> None:
    """Plot two panels: the villages, and the people who meet in pairs."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, panels = pyplot.subplots(
        1, 2, figsize=(10.0, 4.0), dpi=144, sharey=True, layout="constrained"
    )
    for axes, name in zip(panels, ("data_mule", "pairwise"), strict=True):
        chosen = [(label, outcome) for label, outcome in runs.items() if RUNS[label][0] == name]
        for (label, outcome), color in zip(chosen, COLORS, strict=False):
            times = [point["t"] for point in outcome["series"]]
            axes.plot(
                times,
                [point["accuracy_mean"] for point in outcome["series"]],
                color=color,
                label=label.strip(),
            )
        axes.set(xlabel="virtual seconds", ylim=(0, 1))
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(frameon=False, fontsize=8, loc="lower right")
    panels[0].set(ylabel="test accuracy, mean over nodes")
    figure.savefig(path)


def main() -> None:
    """Run the missing simulations, then plot."""
    if "--traces" in sys.argv[1:]:
        write_traces()
        return
    path = HERE / "data_mule.json"
    runs = json.loads(path.read_text("utf-8")) if path.exists() else {}
    for label, (scenario, changes) in RUNS.items():
        if label not in runs and "--draw" not in sys.argv[1:]:
            runs[label] = run(scenario, changes)
            path.write_text(json.dumps(runs, indent=1) + "\n", "utf-8")
    draw(runs, HERE.parents[1] / "benchmarks/reports/data_mule.png")
    print(table(runs))


if __name__ == "__main__":
    main()
