"""Compare two models on a few held-out samples.

The outlier filter (`protocols/sparse/outliers.py`) compares the shared model with the local model.
`ledger_rounds.py` compares a peer's checkpoint with the shared model.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.protocols.api.jobs import Figures, Measure
from p2pnode.protocols.sparse.evidence import Comparison, Evidence, progress_lost
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.evaluation import (
    autocast,
    evaluating,
    evaluation_batch,
    find_nonfinite_samples,
    model_device,
    resolve_metric,
    validation_indices,
)
from p2pnode.tasks.metrics import Accumulator, make_accumulator
from p2pnode.tasks.running_statistics import measure_statistics, remember, tracked_statistics
from p2pnode.tasks.samples import Batch, Samples, call_model
from p2pnode.tasks.task import Task
from p2pnode.training.output_offset import OutputMean, shifting_output

NUM_SAMPLES = 256  # Two standard errors of an accuracy of 80% are then five points.
# For a peer's checkpoint. With more, differences of a few points would put honest ones on
# probation.
CHECKPOINT_SAMPLES = 100
UNTRAINED_PROGRESS = 0.01  # A model with less progress has none to lose.
# A loss is implausible above this multiple of the untrained loss. Honest models that were trained
# on other classes reach about 10.
ABSURD_LOSS_FACTOR = 100.0
_STATELESS_PACKAGES = ("torch.nn", "p2pnode.tasks")


def is_stateless(loss: object) -> bool:
    """Return True if a loss function is known to be safe to call on single samples."""
    return (getattr(loss, "__module__", None) or "").startswith(_STATELESS_PACKAGES)


def per_sample_losses(loss: Any, outputs: Any, targets: Any) -> Tensor:
    """Apply a stateless loss to each sample as a batch of one."""
    vectorized = torch.func.vmap(lambda output, target: loss(output[None], target[None]))
    losses: Tensor = vectorized(outputs, targets)
    return losses


def has_progress(untrained_loss: float, loss: float) -> bool:
    """Return True if both losses are known, and `loss` is noticeably lower."""
    return untrained_loss - loss > UNTRAINED_PROGRESS * abs(untrained_loss)


class Scores(NamedTuple):
    """A model's results on a `ValidationSet`."""

    evaluation_loss: float
    training_loss: float
    accuracy: float  # NaN if the task's metric is not an accuracy.
    losses: tuple[float, ...] = ()  # The evaluation loss of each sample, or else of each batch.


class ValidationSet:
    """Measures how much of a node's progress another model would lose.

    The training loss may weight classes by their local frequency (`BalancedCrossEntropy`), while
    the test data may cover all nodes. So a model must be worse by both losses to count as worse.
    Each sample's loss is capped at twice the untrained model's, because a young model that is
    confidently wrong can reach ten times that.

    Args:
        task: Provides the loss and the metric.
        model: The local model. It must still be untrained.
        samples: The data to draw from.
        rng: Chooses the samples.
        size: The largest number of samples.

    Attributes:
        untrained: The scores of the untrained model.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        samples: Samples,
        rng: np.random.Generator,
        size: int = NUM_SAMPLES,
    ) -> None:
        self._task = task
        self._model = model
        self._metric = resolve_metric(task)
        self._source = (samples, rng, size)
        indices = validation_indices(len(samples), rng, size).tolist()
        try:
            self._load(samples, indices)
        except IndexError:  # A label or a token id is out of range.
            faulty = find_nonfinite_samples(task, model, samples, indices)
            self._load(samples, [index for index in indices if index not in faulty])
        self._untrained_loss = self.untrained.evaluation_loss
        self._max_loss = self._untrained_loss + abs(self._untrained_loss)

    def _load(self, samples: Samples, indices: list[int]) -> None:
        batch = evaluation_batch(self._task)
        groups = (indices[start : start + batch] for start in range(0, len(indices), batch))
        self._batches = list(samples.readable(groups)) if indices else []
        self._num_samples = max(1, len(indices))
        self.untrained = self._score(max_loss=math.inf)

    def redrawn(self) -> ValidationSet:
        """Return a set of the data's current samples. The model must hold its initial weights."""
        return ValidationSet(self._task, self._model, *self._source)

    def compare(
        self, own_model: AbstractContextManager[None], shared_model: AbstractContextManager[None]
    ) -> Comparison:
        """Compare the models that two contexts temporarily swap in."""
        with own_model, OutputMean(self._model) as own_output:
            own = self.score_untrusted()
        with shared_model:
            with OutputMean(self._model) as shared_output:
                shared = self.score_untrusted()
            candidates = [shared]
            if shared.evaluation_loss > own.evaluation_loss:
                with shifting_output(shared_output, to=own_output):
                    candidates.append(self.score_untrusted())
        adjusted = min(candidates, key=lambda scores: scores.evaluation_loss)
        shared_accuracy = max(scores.accuracy for scores in candidates)
        figures = Figures(Measure.ACCURACY, own.accuracy, shared.accuracy)
        if math.isnan(own.accuracy):
            figures = Figures(Measure.VALIDATION_LOSS, own.evaluation_loss, shared.evaluation_loss)
        return Comparison(
            figures=figures,
            untrained_loss=self._untrained_loss,
            own_loss=own.evaluation_loss,
            shared_loss=shared.evaluation_loss,
            adjusted_loss=adjusted.evaluation_loss,
            standard_error=_paired_standard_error(own.losses, adjusted.losses),
            is_as_accurate=self._is_as_accurate(shared_accuracy, own.accuracy),
        )

    def score_untrusted(self, *, capped: bool = True) -> Scores:
        """Score weights that came from a peer. If the task fails on them, they score worst.

        `BCELoss`, for example, raises an error for outputs that are NaN.
        """
        max_loss = self._max_loss if capped else math.inf
        try:
            return self._score(max_loss)
        except torch.OutOfMemoryError:
            raise
        except (RuntimeError, ValueError, IndexError, ArithmeticError, AssertionError):
            return Scores(max_loss, max_loss, 0.0)

    def regression(self, baseline: Scores, other: Scores) -> float:
        """Return the fraction of the baseline's progress that another model loses, if it has any.

        Accuracy decides where it has improved. The loss of a model that knows half of the classes
        shows no progress on data that covers all classes.
        """
        if self._is_more_accurate(baseline, self.untrained):
            if self._is_as_accurate(other.accuracy, baseline.accuracy):
                return 0.0
            progress = baseline.accuracy - self.untrained.accuracy
            return (baseline.accuracy - other.accuracy) / progress
        if not has_progress(self._untrained_loss, baseline.evaluation_loss):
            return 0.0
        return self._regression_by_loss(baseline, other)

    def _is_more_accurate(self, scores: Scores, other: Scores) -> bool:
        is_higher = scores.accuracy > other.accuracy
        return is_higher and not self._is_as_accurate(other.accuracy, scores.accuracy)

    def _regression_by_loss(self, own: Scores, other: Scores) -> float:
        return min(
            progress_lost(self._untrained_loss, own.evaluation_loss, other.evaluation_loss),
            progress_lost(self._untrained_loss, own.training_loss, other.training_loss),
        )

    def _is_as_accurate(self, shared_accuracy: float, local_accuracy: float) -> bool:
        """Return True if the shared model is at most two standard errors less accurate."""
        if math.isnan(shared_accuracy) or math.isnan(local_accuracy):
            return False
        variance = max(0.0, local_accuracy * (1 - local_accuracy))
        standard_error = math.sqrt(variance / self._num_samples)
        return shared_accuracy >= local_accuracy - 2 * standard_error

    def _score(self, max_loss: float) -> Scores:
        if not self._batches:
            return Scores(math.nan, math.nan, math.nan)
        scores = []
        all_losses: list[float] = []
        device = model_device(self._model)
        is_accuracy = self._metric.percent and not self._metric.lower_is_better
        accumulator = make_accumulator(self._metric, device) if is_accuracy else None
        with evaluating(self._model), autocast(self._task, device):
            for inputs, targets, size in self._batches:
                outputs = call_model(self._model, inputs)
                losses = self._capped_losses(outputs, targets, size, max_loss)
                all_losses += losses
                evaluation_loss = fmean(losses)
                training_loss = evaluation_loss
                if isinstance(self._task.loss, BalancedCrossEntropy):
                    with torch.enable_grad():  # This switches the class weights on.
                        training_loss = fmean(self._capped_losses(outputs, targets, size, max_loss))
                scores.append((evaluation_loss, training_loss))
                accumulator = _add_batch(accumulator, outputs, targets, size)
            accuracy = _compute_accuracy(accumulator)
        means = np.average(scores, axis=0, weights=[batch.size for batch in self._batches])
        evaluation_loss, training_loss = map(float, means)
        return Scores(evaluation_loss, training_loss, accuracy, tuple(all_losses))

    def _capped_losses(self, outputs: Any, targets: Any, size: int, max_loss: float) -> list[float]:
        """Return the capped loss of each sample if possible, or else that of the whole batch."""
        loss = self._task.loss
        are_tensors = isinstance(outputs, Tensor) and isinstance(targets, Tensor)
        is_batched = are_tensors and outputs.dim() > 0 and len(outputs) == len(targets) == size
        if is_batched and is_stateless(loss):
            with suppress(Exception):  # Not every loss can be vectorized.
                losses = per_sample_losses(loss, outputs, targets)
                return losses.nan_to_num(math.inf).clamp(max=max_loss).flatten().tolist()
        value = float(loss(outputs, targets))
        return [value if value <= max_loss else max_loss]  # This also caps NaN.


def _add_batch(
    accumulator: Accumulator | None, outputs: Any, targets: Any, size: int
) -> Accumulator | None:
    """Return None if the metric fails. Evaluation reports the errors of a user's metric."""
    if accumulator is not None:
        with suppress(Exception):
            accumulator.add(outputs, targets, size)
            return accumulator
    return None


def _compute_accuracy(accumulator: Accumulator | None) -> float:
    with suppress(Exception):
        if accumulator is not None and (value := accumulator.compute()) is not None:
            return value
    return math.nan


def _paired_standard_error(first: Sequence[float], second: Sequence[float]) -> float:
    """Return the standard error of the mean difference, or 0 if it cannot be estimated."""
    if len(first) != len(second) or len(first) < 2:
        return 0.0
    differences = np.subtract(first, second)
    return float(differences.std(ddof=1)) / math.sqrt(len(differences))


class TaskEvidence(Evidence):
    """Compares models on a task's validation data.

    Args:
        validation: The data.
        showing: Returns a context in which the task's model holds a flat parameter vector.
    """

    def __init__(
        self,
        validation: ValidationSet,
        showing: Callable[[Tensor], AbstractContextManager[None]],
    ) -> None:
        self._validation = validation
        self._showing = showing

    def redraw(self) -> None:
        """See `ValidationSet.redrawn`."""
        self._validation = self._validation.redrawn()

    @property
    def can_compare(self) -> bool:
        return math.isfinite(self._validation.untrained.evaluation_loss)

    def compare(self, own: Tensor, shared: Tensor) -> Comparison | None:
        return self._validation.compare(self._showing(own), self._showing(shared))


@dataclass(frozen=True, slots=True)
class Assessment:
    """How a peer's sum performs on local data.

    Attributes:
        regression: Fraction of the current shared model's progress that it loses.
        absurdity: The evidence that no training has produced it, or empty.
        is_useful: True if it is known to be clearly better than the untrained model.
    """

    regression: float = 0.0
    absurdity: str = ""
    is_useful: bool = False


class SumValidator:
    """Evaluates sums of entries. This base class uses no data, as differential privacy requires."""

    def assess(self, values: Tensor) -> Assessment:
        """Compare a peer's flat sum with the current sum."""
        return Assessment()

    def make_monitor(self) -> Callable[[], float]:
        """Return a function that measures the shared model's regression since this call.

        The function returns NaN if that is unknown.
        """
        return lambda: 0.0


class TaskValidator(SumValidator):
    """Evaluates sums with a task's loss and metric. It costs nothing until it is first used.

    Sums are evaluated with the updates of ignored members, because a peer's sum includes them too.

    Args:
        task: Provides the loss and the metric.
        model: The model and its sum.
        samples: The data to draw from.
        rng: Chooses the samples.
        statistics_batches: Training data on which each model's running statistics are measured.
    """

    def __init__(
        self,
        task: Task,
        model: SpsaModel | SparseModel,
        samples: Samples,
        rng: np.random.Generator,
        statistics_batches: Sequence[Batch] = (),
    ) -> None:
        self._task = task
        self._model = model
        self._samples = samples
        self._rng = rng
        # In `scalars` mode, running statistics never change.
        self._statistics_batches = statistics_batches if isinstance(model, SparseModel) else ()

    def assess(self, values: Tensor) -> Assessment:
        untrained_loss = self._validation.untrained.evaluation_loss
        if not math.isfinite(untrained_loss):
            return Assessment()  # There are no samples, or faulty ones.
        own = self._model.sums.values
        loss = self._score(values, capped=False).evaluation_loss
        # A loss near zero, such as a pretrained model's, can't serve as a scale for other losses.
        limit = untrained_loss + ABSURD_LOSS_FACTOR * max(1.0, abs(untrained_loss))
        if not math.isfinite(loss):
            return Assessment(absurdity="its loss on local data is not finite")
        if loss > limit and loss > 2 * self._score(own, capped=False).evaluation_loss:
            return Assessment(
                absurdity=f"its loss on local data is {loss:.3g}, but {untrained_loss:.3g} for "
                "the untrained model"
            )
        regression = self._validation.regression(self._score(own), self._score(values))
        return Assessment(regression, is_useful=has_progress(untrained_loss, loss))

    def make_monitor(self) -> Callable[[], float]:
        validation = self._validation  # The baseline is valid only for these samples.

        def score() -> Scores:
            with self._showing(self._model.sums.values):
                return validation.score_untrusted()

        baseline = score()
        return lambda: validation.regression(baseline, score())

    def redraw(self) -> None:
        """Draw new samples when they are next needed."""
        vars(self).pop("_validation", None)

    @cached_property
    def _validation(self) -> ValidationSet:
        values = self._model.sums.values
        with self._showing(values.new_zeros(1).expand_as(values)):  # This takes no memory.
            return ValidationSet(
                self._task, self._model.model, self._samples, self._rng, CHECKPOINT_SAMPLES
            )

    def _score(self, values: Tensor, *, capped: bool = True) -> Scores:
        validation = self._validation
        with self._showing(values):
            return validation.score_untrusted(capped=capped)

    @contextmanager
    def _showing(self, values: Tensor) -> Iterator[None]:
        module = self._model.model
        restore_statistics = remember(tracked_statistics(module))
        self._model.beat()
        try:
            with self._model.showing_sum(values):
                measure_statistics(module, self._statistics_batches)
                yield
        finally:
            restore_statistics()
