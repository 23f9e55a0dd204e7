"""Describes runs and their results. If a run was repeated, its last result counts."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, fields
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from benchmarks import RESULTS, store

RESULTS_FILE = RESULTS / "scaling.jsonl"
DIGITS = 4
CURVE_POINTS = 8


class Method(StrEnum):
    """How a workload is trained."""

    ALONE = "alone"
    PARALLEL = "parallel"
    DILOCO = "diloco"
    SIMULATED = "simulated"
    PROCESSES = "processes"
    TIME_TO_ACCURACY = "time-to-accuracy"


class Score(NamedTuple):
    """A model's quality on held-out data."""

    loss: float
    accuracy: float


@dataclass(frozen=True, slots=True, kw_only=True, order=True)
class Run:
    """Everything that identifies a run. A field that has no effect on the method is zero.

    Attributes:
        steps: Optimizer steps per member.
        alpha: The Dirichlet concentration of the members' labels, or 0 for IID data.
        delay: Rounds of 30 steps until an update has reached a typical peer.
        spread: Each member's step time differs from the mean by up to this fraction.
        kbit: Each member's upload bandwidth in kbit/s, or 0 for the simulator's default.
        unfiltered: 1 if the outlier filter is switched off.
    """

    workload: str
    steps: int = 0
    alpha: float = 0.0
    method: Method
    delay: float = 0.0
    spread: float = 0.0
    kbit: float = 0.0
    unfiltered: int = 0
    members: int = 1
    seed: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What a run has measured.

    Attributes:
        score: Of the final model. If members end with different models, it is their mean.
        received_mb: Megabytes received per member.
        curve: Steps per member, held-out loss and accuracy, during training.
        details: Figures that only some methods have, such as `identical`.
        cpu_s: The run's CPU time, including that of its child processes.
    """

    score: Score
    received_mb: float = 0.0
    curve: list[tuple[int, float, float]] = field(default_factory=list)
    details: dict[str, float] = field(default_factory=dict)
    cpu_s: float = 0.0


Results = dict[Run, Result]


def curve_steps(run: Run) -> list[int]:
    """Return the steps at which to evaluate before the end. To save time, only seed 1 has any."""
    if run.seed != 1:
        return []
    return [run.steps * point // CURVE_POINTS for point in range(1, CURVE_POINTS)]


def read_results(path: Path) -> Results:
    """Return the latest result of each run."""
    results = Results()
    for record in store.read(path):
        run = {key.name: record.pop(key.name) for key in fields(Run)}
        run["method"] = Method(run["method"])
        score = Score(record.pop("loss"), record.pop("accuracy"))
        results[Run(**run)] = Result(score=score, **record)
    return results


def append_result(path: Path, run: Run, result: Result) -> str:
    """Add a result to the file, and return it as JSON."""
    exact = asdict(run) | result.score._asdict() | asdict(result)
    del exact["score"]
    record = json.loads(json.dumps(exact), parse_float=lambda text: round(float(text), DIGITS))
    store.add(path, record, case=[key.name for key in fields(Run) if key.name != "seed"])
    return json.dumps(record)
