"""Describes runs and their results, and stores them in a file with one JSON object per line.

Results are only ever appended. If a run was repeated, its last line counts.
"""

from __future__ import annotations

import json
import subprocess
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

RESULTS_FILE = Path(__file__).with_name("results.jsonl")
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
        commit: The commit that was measured. It ends in "-dirty" if code was changed since.
    """

    score: Score
    received_mb: float = 0.0
    curve: list[tuple[int, float, float]] = field(default_factory=list)
    details: dict[str, float] = field(default_factory=dict)
    cpu_s: float = 0.0
    commit: str = ""


Results = dict[Run, Result]


def curve_steps(run: Run) -> list[int]:
    """Return the steps at which to evaluate before the end. To save time, only seed 1 has any."""
    if run.seed != 1:
        return []
    return [run.steps * point // CURVE_POINTS for point in range(1, CURVE_POINTS)]


def read_results(path: Path) -> Results:
    """Return the latest result of each run."""
    results = Results()
    lines = path.read_text("utf-8").splitlines() if path.exists() else []
    for record in map(json.loads, lines):
        run = record.pop("run")
        run["method"] = Method(run["method"])
        record["score"] = Score(*record["score"])
        results[Run(**run)] = Result(**record)
    return results


def append_result(path: Path, run: Run, result: Result) -> str:
    """Add a result to the file, and return its line. Several processes may do so at once."""
    exact = json.dumps({"run": asdict(run), **asdict(result)})
    line = json.dumps(json.loads(exact, parse_float=lambda text: round(float(text), DIGITS)))
    with path.open("a", encoding="utf-8") as file:
        file.write(line + "\n")
    return line


def current_commit() -> str:
    """Return the commit of this checkout, or "unknown" outside a repository."""
    root = Path(__file__).parents[2]
    try:
        commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], cwd=root)
        changes = subprocess.check_output(["git", "status", "--porcelain", "*.py"], cwd=root)
    except (OSError, subprocess.CalledProcessError):
        return "unknown"
    return commit.decode().strip() + ("-dirty" if changes else "")
