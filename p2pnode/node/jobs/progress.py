"""The state of training that jobs, evaluations, checkpoints and the status share."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto

from p2pnode.ipc.messages import Evaluation, Ready
from p2pnode.node.weights import ModelVersion
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.scores import NO_SCORES, Scores
from p2pnode.status.progress import contributions, members_of, run_metadata

log = logging.getLogger(__name__)


class FailureKind(Enum):
    """What keeps failing. Each kind is cleared by its own next success."""

    TRAINER = auto()  # A job fails altogether, and so delays all others.
    DIVERGENCE = auto()
    TRAINED_MODEL_WRITE = auto()
    MERGED_MODEL_WRITE = auto()


@dataclass(slots=True, kw_only=True)
class ModelMetrics:
    """The latest measurements of the model. A value is None if it is unknown or not finite.

    Attributes:
        scores: The figures of the last evaluation.
        reported: The metrics of a custom training loop, by name.
        evaluation: The whole result of the last evaluation.
        start_loss: Test loss at the first evaluation.
        tested: True if the model has not changed since its last evaluation.
        tested_at: Monotonic time at which the last evaluation ended.
        samples: Number of training samples, or None if it has not changed since startup.
        trouble: Which samples are skipped and why, or an empty string.
    """

    train_loss: float | None = None
    scores: Scores = NO_SCORES
    reported: dict[str, float | None] = field(default_factory=dict)
    samples_per_second: float | None = None
    evaluation: Evaluation | None = None
    start_loss: float | None = None
    tested: bool = False
    tested_at: float | None = None
    samples: int | None = None
    trouble: str = ""


class TrainingProgress:
    """What a node knows about its model and its training.

    Attributes:
        is_private: True if the node has a privacy budget. Nothing that peers can notice may then
            use a loss, a score or any other value that depends on local data.
        is_stopping: True once the node has begun to stop.
        is_paused: True if the user has paused training.
        is_held: True until a training loop has the run's weights.
        version: Counts the changes of the shared model.
        model_digest: Digest of the model that the trainer published last.
        model_size: Size of that model in bytes.
        unsaved_steps: Local steps since the last checkpoint.
        spent_s: Total seconds spent on local steps, and on publishing and merging.
        run_id: Identifies the run in the metadata of model files.
        failures: The reason for each ongoing failure, oldest first.
    """

    def __init__(self, ready: Ready, core_status: Callable[[], CoreStatus]) -> None:
        self._core_status = core_status
        self.run_id = b""
        self.is_private = ready.is_private
        self.is_stopping = False
        self.is_paused = False
        self.is_held = False
        self.version = ModelVersion()
        self.initial_steps = ready.steps
        self.model_digest = ready.digest
        self.model_size = ready.size
        self.unsaved_steps = 0
        self.metrics = ModelMetrics()
        self.spent_s = {"learning": 0.0, "exchanging": 0.0}
        self.failures: dict[FailureKind, str] = {}

    def model_metadata(self) -> dict[str, str]:
        """Return metadata for a model file. The training process adds the steps and the schema."""
        status = self._core_status()
        record = run_metadata(self.run_id, contributions(members_of(status)))
        return {"sequence": str(status.sequence), "age": str(status.age), **record}

    def set_failure(self, kind: FailureKind, reason: str) -> None:
        """Record a failure. An empty `reason` clears the failure."""
        if not reason:
            self.failures.pop(kind, None)
            return
        if self.failures and kind not in self.failures:  # The alert shows only the oldest failure.
            log.error("%s; retrying until it succeeds", reason)
        self.failures[kind] = reason

    def record_data_problem(self, problem: str) -> None:
        """Keep the latest problem with the data for the status."""
        if problem:
            self.metrics.trouble = problem
