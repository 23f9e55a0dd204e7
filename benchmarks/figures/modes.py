"""Builds the table of modes in ALGORITHM.md: accuracy, bytes and work in equal time.

Run from the root, with Fashion-MNIST in P2PNODE_DATA or an internet connection (about two minutes
on one core):

    python benchmarks/figures/modes.py

Writes modes.json beside itself, and prints the table. Every row is a
`p2pnode simulate gossip --json` with the changes named here. Stored runs are skipped.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
COMMON = (
    "nodes=8",
    "alpha=0.3",
    "seconds=30",
    "cycle_s=0.5",
    "target_accuracy=0",
    "evaluate_s=3",
    "test_samples=500",
)
TASKS = {"digits": (), "fashion-mnist": ("hidden=[32]", "lr=0.01", "momentum=0.9", "batch_size=16")}
MODES = {
    "models": ("encoding=int8",),
    "modest": ("encoding=int8", "trainers=3", "local_steps=10"),
    "sparse": (),
    "scalars": ("byzantine_max=2",),
}
GOOD = 0.75  # the table shows the time to reach this test accuracy
Run = dict[str, Any]


def run(task: str, mode: str) -> Run:
    """Run one simulation, and return the figures that the table needs."""
    changes = [*COMMON, f"task={task}", f"mode={mode}", *TASKS[task], *MODES[mode]]
    flags = [part for change in changes for part in ("--set", change)]
    command = [
        sys.executable,
        "-m",
        "p2pnode",
        "simulate",
        "gossip",
        "--seed",
        "1",
        "--json",
        *flags,
    ]
    result: Run = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    return {key: result[key] for key in ("nodes", "series")}


def row(task: str, mode: str, found: Run) -> str:
    """Return one row of the table."""
    end = found["series"][-1]
    soon = next(
        (f"{point['t']:.0f} s" for point in found["series"] if point["accuracy_mean"] >= GOOD),
        "not",
    )
    accuracy = f"{end['accuracy_mean']:.3f} ({end['accuracy_min']:.3f})"
    sent = end["bytes"] / found["nodes"] / 1e6
    return f"| {task} | `{mode}` | {accuracy} | {sent:.2f} | {end['steps']:.0f} | {soon} |"


def main() -> None:
    """Run the missing simulations, and print the table."""
    path = HERE / "modes.json"
    runs: dict[str, Run] = json.loads(path.read_text("utf-8")) if path.exists() else {}
    for name in (f"{task} {mode}" for task in TASKS for mode in MODES):
        if name not in runs:
            runs[name] = run(*name.split())
            path.write_text(json.dumps(runs) + "\n", "utf-8")
    print(
        f"| task | mode | accuracy (worst node) | MB a node | steps a node | {GOOD} after |\n"
        "|---|---|---|---|---|---|"
    )
    print("\n".join(row(*name.split(), found) for name, found in runs.items()))  # type: ignore[arg-type]


if __name__ == "__main__":
    main()
