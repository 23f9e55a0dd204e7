"""Track the best model so far, which is kept as `best.safetensors` in the data directory.

Models are compared by the task's metric on this node's test data, or by the test loss if the task
has no metric. The training process writes the file. The best score is stored in the file's
metadata, so it survives a restart.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pnode.storage.durable import replacing, temporary_path, unlink
from p2pnode.storage.safetensors import read_header

BEST_FILE = "best.safetensors"
TEST_LOSS = "test loss"


@dataclass(frozen=True, slots=True)
class Score:
    """Score of a model: a number and the metric's name."""

    metric: str
    value: float
    lower_is_better: bool = False

    def beats(self, other: Score | None) -> bool:
        """Return True if this score is better.

        A metric beats a loss, and two different metrics can't be compared.
        """
        if other is None or other.metric != self.metric:
            return other is None or self.metric != TEST_LOSS
        return self.value < other.value if self.lower_is_better else self.value > other.value


class BestModel:
    """Best model of the node in `directory`, and its `score`; None until one was saved.

    `schema`: digest in hex.
    """

    def __init__(self, directory: Path, metric: str, *, lower_is_better: bool, schema: str) -> None:
        self.path = directory / BEST_FILE
        self._metric = metric
        self._lower_is_better = lower_is_better
        self._schema = schema
        self.score: Score | None = None
        self.failure: str | None = None  # Why the best model could not be written.
        with suppress(OSError):  # the disk may be read-only; the next model overwrites the file
            unlink(temporary_path(self.path))  # of a run that was killed
        with suppress(OSError, ValueError, KeyError):  # none yet, or not of this task
            told = read_header(self.path).metadata
            if told["agreed"] == schema:
                self.score = Score(
                    told["metric"],
                    float(told["value"]),
                    told["metric"] == TEST_LOSS or lower_is_better,
                )

    def score_of(self, metric: float | None, loss: float | None) -> Score | None:
        """Return the score of a test: of `metric`, or of `loss` if that is None.

        None if both are.
        """
        if metric is not None:
            return Score(self._metric, metric, self._lower_is_better)
        return None if loss is None else Score(TEST_LOSS, loss, True)

    def metadata(self, score: Score) -> dict[str, str]:
        """Return the file's metadata for a model with this score."""
        return {"metric": score.metric, "value": repr(score.value), "agreed": self._schema}


def export_best(directory: Path, out: Path) -> int:
    """Copy the best model of the node in `directory` to `out`; return its bytes.

    Raises FileNotFoundError without one, OSError.
    """
    with (
        (directory / BEST_FILE).open("rb") as file,
        replacing(out) as temporary,
        temporary.open("wb") as copy,
    ):
        shutil.copyfileobj(file, copy)
    return out.stat().st_size
