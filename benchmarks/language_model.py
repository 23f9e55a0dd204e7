"""Fine-tunes a pretrained language model without a backward pass, as in Just One Byte.

Four simulated nodes run examples/tasks/reviews.py with its default settings, on shares of the
film reviews that are skewed unless stated. It needs `peft` and `transformers`, and downloads
DistilRoBERTa.
"""

from __future__ import annotations

from collections.abc import Mapping

from benchmarks import ROOT
from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.common.simulation import simulate

TASK = f"{ROOT / 'examples' / 'tasks' / 'reviews.py'}:make_task"
NODES = 4
ALPHA = 2.0
SECONDS = 60.0  # About 1,000 steps of each node.
ARMS = {
    "`scalars`": {"mode": "scalars"},
    "`scalars`, IID data": {"mode": "scalars", "alpha": 0.0},
    "`scalars`, one node with all data": {"mode": "scalars", "nodes": 1},
    "`sparse`, with a backward pass": {"mode": "sparse"},
}


def measure(seed: int) -> Record:
    """Return each arm's lowest accuracy at the start and at the end, its steps and its traffic."""
    keys = {"nodes": NODES, "alpha": ALPHA, "seconds": SECONDS, "evaluate_s": SECONDS}
    record = {}
    for arm, changes in ARMS.items():
        series = simulate(TASK, seed=seed, **keys | changes)["swarm"].series
        start, end = series[0], series[-1]
        record[arm] = {
            "start": round(100 * start.accuracy_min, 2),
            "accuracy": round(100 * end.accuracy_min, 2),
            "steps": round(end.steps),
            "sent_kb": round(end.bytes / len(end.nodes) / 1e3, 1),
        }
    return record


MEASUREMENTS = [Measurement(name="language_model/reviews", run=measure, minutes=6)]


def table(results: Mapping[str, Runs]) -> str:
    """Return a row for each arm."""
    rows = []
    for arm in ARMS:
        runs = [run[arm] for run in results["reviews"]]
        accuracies = [cell(runs, "start"), cell(runs, "accuracy")]
        rows.append([arm, *accuracies, cell(runs, "steps", 0), cell(runs, "sent_kb", 0)])
    header = ["mode", "at the start, %", "worst node, %", "steps", "kB sent by each node"]
    return markdown(header, rows)
