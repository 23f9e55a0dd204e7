"""The state of training that jobs, evaluations, checkpoints and the status share."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto

from p2pnode.ipc.messages import Evaluation, Ready
from p2pnode.node.weights import ModelVersion
from p2pnode.protocols.api.events import Merged, ModelTrained
from p2pnode.protocols.api.jobs import StepsTaken
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.scores import NO_SCORES, Scores, finite_or_none, finite_scores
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

    def record_evaluation(self, result: Evaluation) -> None:
        """Make `result` the latest evaluation."""
        self.scores = finite_scores(result)
        self.reported = {name: finite_or_none(value) for name, value in result.reported}
        self.evaluation = result
        self.tested = True
        self.tested_at = time.monotonic()
        if self.start_loss is None:
            self.start_loss = self.scores.test_loss
        if result.trouble:
            self.trouble = f"test data: {result.trouble}"

    def record_change(self) -> None:
        """Mark the last evaluation as outdated."""
        self.tested = False

    def record_data(self, result: ModelTrained | StepsTaken) -> None:
        """Keep the latest number of samples, and the latest problem with them."""
        self.samples = result.samples or self.samples
        self.trouble = result.trouble or self.trouble

    def record_ledger_round(self, result: StepsTaken) -> None:
        """Record a whole round of a ledger mode."""
        self.train_loss = finite_or_none(result.loss)
        self.record_data(result)

    def record_trained(self, result: ModelTrained, *, batch_size: int) -> None:
        """Record the loss and the speed of a `TrainModel` job."""
        self.train_loss = finite_or_none(result.loss)
        if not result.write_error:
            samples = result.steps * batch_size
            self.samples_per_second = samples / result.seconds if result.seconds > 0 else None


class TrainingProgress:
    """What a node knows about its model and its training.

    Attributes:
        is_private: True if the node has a privacy budget. Nothing that peers can notice may then
            use a loss, a score or any other value that depends on local data.
        is_paused: True if the user has paused training.
        version: Counts the changes of the shared model.
        model_digest: Digest of the model that the trainer published last.
        model_size: Size of that model in bytes.
        spent_s: Total seconds spent on local steps, and on publishing and merging.
        failures: The reason for each ongoing failure, oldest first.
    """

    def __init__(self, ready: Ready, core_status: Callable[[], CoreStatus], run_id: bytes) -> None:
        self._core_status = core_status
        self._run_id = run_id
        self.is_private = ready.is_private
        self.is_paused = False
        self.version = ModelVersion()
        self.initial_steps = ready.steps
        self._first_previous_run = ready.previous_run
        self.model_digest = ready.digest
        self.model_size = ready.size
        self.metrics = ModelMetrics()
        self.spent_s = {"learning": 0.0, "exchanging": 0.0}
        self.failures: dict[FailureKind, str] = {}

    @property
    def previous_run(self) -> str:
        """The earlier run whose model answers `predict`, or an empty string."""
        evaluation = self.metrics.evaluation
        return self._first_previous_run if evaluation is None else evaluation.previous_run

    def model_metadata(self) -> dict[str, str]:
        """Return metadata for a model file. The training process adds the steps and the schema."""
        status = self._core_status()
        record = run_metadata(self._run_id, contributions(members_of(status)))
        ledger = status.of(LedgerStatus)
        if ledger is not None and ledger.aggregation is not None:
            record["aggregated"] = "true"
        return {"sequence": str(status.sequence), "age": str(status.age), **record}

    def set_failure(self, kind: FailureKind, reason: str) -> None:
        """Record a failure. An empty `reason` clears the failure."""
        if not reason:
            self.failures.pop(kind, None)
            return
        if self.failures and kind not in self.failures:  # The alert shows only the oldest failure.
            log.error("%s; retrying until it succeeds", reason)
        self.failures[kind] = reason

    def record_trained(self, result: ModelTrained) -> None:
        """Record the model that a `TrainModel` job has published."""
        self.model_digest = result.digest
        self.model_size = result.size
        self.set_failure(FailureKind.TRAINED_MODEL_WRITE, result.write_error)
        if not result.write_error:
            # The disk has space again. Without peers, no merge would clear this failure.
            self.failures.pop(FailureKind.MERGED_MODEL_WRITE, None)
        if result.steps:
            self.version.advance()

    def record_merged(self, result: Merged) -> None:
        """Record the model that a `Merge` job has published."""
        if result.kept:
            self.version.advance()
        self.model_digest = result.digest
        self.model_size = result.size
        self.set_failure(FailureKind.MERGED_MODEL_WRITE, result.write_error)
