"""Simulated swarms in `scalars` mode, with default settings and skewed labels.

A node's *view* holds its own latest entries, but not yet its peers'. The *agreed model* is the one
with which all end. The reviews need `transformers`, and download DistilRoBERTa.
"""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.common.simulation import simulate
from benchmarks.scalars import reviews
from p2pnode import Shard, SubspaceAdapter, Task
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.learners import Learners
from p2pnode.storage.metadata import header_entries
from p2pnode.tasks.images import fashion_mnist

STEPS = 1200  # Of each node.
SEEDS = (21, 22, 23)


def clothes(shard: Shard, adapter: SubspaceAdapter | None) -> Task:
    """Return the task of the scenario `just_one_byte`, with calibrated step sizes."""
    return replace(fashion_mnist(shard), scalars=None, adapter=adapter)


def _cnn(adapter: SubspaceAdapter | None) -> dict[str, Any]:
    return {
        "task": partial(clothes, adapter=adapter),
        "alpha": 0.5,
        "convolutional": True,
        "pretrain_steps": 1500,
        "shift": "inverted",
        "batch_size": 64,
    }


_REVIEWS = {"task": reviews.make_task, "alpha": 2.0}
_PLAIN_HEAD = partial(reviews.make_head_task, has_adapter=False, is_balanced=False)
# The title, the keys of the scenario, and the minutes of a run.
ROWS: dict[str, tuple[str, dict[str, Any], float]] = {
    "one": ("reviews, one node with all data", _REVIEWS | {"nodes": 1}, 0.6),
    "four": ("reviews, 4 nodes", _REVIEWS, 1.5),
    "sixteen": ("reviews, 16 nodes", _REVIEWS | {"nodes": 16}, 6),
    "sparse": ("reviews, 4 nodes in `sparse` mode", _REVIEWS | {"mode": "sparse"}, 1.5),
    "plain-head": (
        "their last layer, 16 nodes, no adapter and plain cross-entropy",
        {"task": _PLAIN_HEAD, "alpha": 2.0, "nodes": 16},
        0.3,
    ),
    "cnn": ("CNN on inverted images, 4 nodes, no adapter", _cnn(None), 0.3),
    "cnn-full": ("the CNN with the default adapter", _cnn(SubspaceAdapter()), 0.5),
    "cnn-half": ("the CNN with `whitening=0.5`", _cnn(SubspaceAdapter(whitening=0.5)), 0.5),
}


def measure(row: str, seed: int, steps: int = STEPS) -> Record:
    """Run one of `ROWS`. Accuracies are in percent."""
    keys = {"mode": "scalars", "nodes": 4, "steps": (steps,), "seconds": 300.0, "evaluate_s": 6.0}
    keys |= ROWS[row][1] | {"seed": seed, "test_samples": reviews.TEST_REVIEWS}
    series = simulate(**keys)["swarm"].series
    end = series[-1]
    late = [point for point in series if point.steps >= end.steps / 2]
    return {
        "start": round(100 * series[0].accuracy_min, 2),
        "agreed": round(100 * end.accuracy_min, 2),
        "worst_view": round(100 * min(point.accuracy_min for point in late), 2),
        "sent_kb": round(end.bytes / len(end.nodes) / 1e3, 1),
        "bases_kb": round(_download_bytes(keys) / 1e3, 1),
    }


def _download_bytes(keys: Mapping[str, Any]) -> int:
    """Return the size of the bases in the header that each guest downloads."""
    scenario = Scenario(**{**keys, "mode": "sparse"})  # That mode needs no calibration.
    metadata = Learners(scenario, World(scenario.seed), rows=1).schema.metadata
    return sum(map(len, header_entries(metadata).values()))


MEASUREMENTS = [
    Measurement(name=f"scalars/{row}", run=partial(measure, row), seeds=SEEDS, minutes=minutes)
    for row, (_, _, minutes) in ROWS.items()
]


def table(results: Mapping[str, Runs]) -> str:
    """Return a line for each row."""
    rows = [
        [
            ROWS[row][0],
            *(cell(runs, figure) for figure in ("start", "agreed", "worst_view")),
            *(cell(runs, figure, 0) for figure in ("sent_kb", "bases_kb")),
        ]
        for row, runs in results.items()
    ]
    accuracies = ["start, %", "agreed model, %", "worst view in the second half, %"]
    return markdown(["swarm", *accuracies, "kB sent by each node", "kB of bases"], rows)
