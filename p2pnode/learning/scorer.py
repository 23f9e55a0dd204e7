"""Decide from scores how much worse one model is than another.

The outlier filter compares the shared model with the local model. `guard` compares it with earlier
shared models. Both measure a *regression*: the fraction of one model's progress that the other
lacks.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from torch import Tensor
from torch.nn.functional import kl_div, mse_loss

from p2pnode.learning.host import Host
from p2pnode.learning.score import Score, Validation
from p2pnode.protocols.api.jobs import Figures, Measure
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.sparse.evidence import (
    STANDARD_ERRORS,
    Evidence,
    LossComparison,
    progress_lost,
)
from p2pnode.protocols.spsa.entry_sum import EntrySum

UNTRAINED_PROGRESS = 0.01  # A model with less progress has none to lose.
DECISIVE_SAMPLES_MIN = 2.5  # A model that gets only one or two more samples wrong is as accurate.
# A loss is implausible above this multiple of the untrained loss. Honest models that were trained
# on other classes reach about 10.
ABSURD_LOSS_FACTOR = 100.0
# The same for the mean absolute output, relative to that of the initial or the shared model,
# whichever is larger, and at least 1. Training makes logits about 10 to 100 in size. Not tuned.
ABSURD_OUTPUT_FACTOR = 1000.0
# Two models differ by an offset if a constant explains this fraction of the difference between
# their outputs. Other class frequencies gave 0.75 or more, and conflicts at most 0.2.
OFFSET_SHARE_MIN = 0.4
# A trial may memorize about this many samples. Its loss must fall by more than their share.
MEMORIZED_SAMPLES = 50
# The standard error of a single loss must be guessed. This is the assumed standard deviation of one
# sample's difference in loss, relative to the mean difference. Not tuned.
RELATIVE_DEVIATION = 3.0


@dataclass(frozen=True, slots=True)
class Assessment:
    """How a peer's sum performs on local data.

    Attributes:
        regression: Fraction of the current shared model's progress that it loses.
        absurdity: The evidence that no training has produced it, or empty.
        is_useful: True if it is known to be clearly better than the untrained model.
        has_loss: True if `is_useful` was decided from a measured loss.
    """

    regression: float = 0.0
    absurdity: str = ""
    is_useful: bool = False
    has_loss: bool = False


class Scorer(Evidence):
    """Compares models on the host's data. Without `Host.validation`, it finds no difference."""

    def __init__(self, model: EntrySum, host: Host) -> None:
        self._model = model
        self._host = host
        self._untrained: dict[Validation, Score] = {}  # Only for the latest validation data.

    @property
    def can_compare(self) -> bool:
        validation = self._host.validation
        if validation is None or not validation.has_losses:
            return False
        untrained = self._untrained.get(validation)
        return untrained is None or math.isfinite(untrained.loss)

    @property
    def is_affordable(self) -> bool:
        return self._host.validation is None or self._host.validation.is_affordable

    @property
    def memorization(self) -> float:
        return MEMORIZED_SAMPLES / self._host.samples if self._host.samples else 0.0

    def cancelled_descent(self) -> float | None:
        return self._host.optimizers.cancelled_descent()

    def compare(self, own: Tensor, shared: Tensor) -> LossComparison | None:
        if not self.can_compare:
            return None
        split = self._model.split
        scores = self.score(split(own), split(shared), matches_offset=True)
        if scores is None or scores[0].outputs is not None:
            return None
        return _compare(*scores, training_samples=self._host.samples)

    def differ_by_offset(self, first: Tensor, second: Tensor) -> bool | None:
        validation = self._host.validation
        models = [self._model.split(first), self._model.split(second)]
        outputs = _outputs(None if validation is None else validation.score(models))
        if not outputs:
            return None
        before, after = (output.nan_to_num(0.0, 0.0, 0.0) for output in outputs)
        shifted = before + (after - before).mean(0)
        distance = _divergence if after.shape[1] > 1 else mse_loss
        return bool(distance(shifted, after) < (1 - OFFSET_SHARE_MIN) * distance(before, after))

    def score(self, *models: Model, matches_offset: bool = False) -> list[Score] | None:
        """Return the scores of `models`, followed by that of the initial weights."""
        validation = self._host.validation
        if validation is None:
            return None
        if validation.has_losses and validation in self._untrained:
            scores = validation.score(models, matches_offset=matches_offset)
            if not _outputs(scores):  # Otherwise the host has just lost its means to get a loss.
                return None if scores is None else [*scores, self._untrained[validation]]
        values = self._model.sums.values
        initial = self._model.weights_of(values.new_zeros(1).expand_as(values))  # Takes no memory.
        scores = validation.score([*models, initial], matches_offset=matches_offset)
        if scores is not None and not _outputs(scores):
            self._untrained = {validation: scores[-1]}
        return scores


def assess_scores(scores: list[Score] | None) -> Assessment:
    """Assess the second of three scores: of this node's model, another, and the initial weights."""
    if scores is None:
        return Assessment()
    if outputs := _outputs(scores):
        return _assess_outputs(*outputs)
    return _assess_losses(*scores)


def regression(own: Score, other: Score, untrained: Score, *, gain_min: float = 0.0) -> float:
    """Return the fraction of a model's progress that another lacks, if it has made any.

    Accuracy decides where it has improved: the loss of a model that knows half of the classes shows
    no progress on data that covers all classes. Otherwise the loss decides. A gain in accuracy
    counts as at least `gain_min`.
    """
    own = own.capped(untrained)
    other = other.capped(untrained)
    if own.accuracy > untrained.accuracy and not _is_as_accurate(untrained, own, own.samples):
        if 0 < (own.accuracy - other.accuracy) * own.samples < DECISIVE_SAMPLES_MIN:
            return 0.0
        return (own.accuracy - other.accuracy) / max(gain_min, own.accuracy - untrained.accuracy)
    if not _has_progress(untrained.loss, own.loss):
        return 0.0
    return progress_lost(untrained.loss, own.loss, other.loss)


def _compare(
    own: Score, shared: Score, untrained: Score, *, training_samples: int
) -> LossComparison:
    shifted = shared.shifted
    own = own.capped(untrained)
    shared = shared.capped(untrained)
    candidates = [shared]
    if shifted is not None and shared.loss > own.loss:
        candidates.append(shifted.capped(untrained))
    adjusted = min(candidates, key=lambda score: score.loss)
    figures = Figures(Measure.ACCURACY, own.accuracy, shared.accuracy)
    if math.isnan(own.accuracy):
        figures = Figures(Measure.VALIDATION_LOSS, own.loss, shared.loss)
    return LossComparison(
        figures=figures,
        untrained_loss=untrained.loss,
        own_loss=own.loss,
        shared_loss=shared.loss,
        adjusted_loss=adjusted.loss,
        standard_error=_standard_error(own, adjusted, training_samples),
        is_as_accurate=any(_is_as_accurate(score, own, own.samples) for score in candidates),
    )


def _assess_losses(own: Score, other: Score, untrained: Score) -> Assessment:
    if not math.isfinite(untrained.loss):
        return Assessment()  # The data is at fault.
    if not math.isfinite(other.loss):
        return Assessment(absurdity="its loss on local data is not finite")
    # A loss near zero, such as a pretrained model's, can't serve as a scale for other losses.
    limit = untrained.loss + ABSURD_LOSS_FACTOR * max(1.0, abs(untrained.loss))
    if other.loss > limit and other.loss > 2 * own.loss:
        return Assessment(
            absurdity=f"its loss on local data is {other.loss:.3g}, but {untrained.loss:.3g} for "
            "the untrained model"
        )
    is_useful = _has_progress(untrained.loss, other.loss)
    return Assessment(regression(own, other, untrained), is_useful=is_useful, has_loss=True)


def _assess_outputs(own: Tensor, other: Tensor, untrained: Tensor) -> Assessment:
    # Outputs that are masked with infinities, for example, say nothing about the weights.
    is_usable = untrained.isfinite() & own.isfinite()
    own, other, untrained = (output.where(is_usable, 0.0) for output in (own, other, untrained))
    size = float(other.abs().mean())
    own_size = max(1.0, float(untrained.abs().mean()), float(own.abs().mean()))
    if not math.isfinite(size) or size > ABSURD_OUTPUT_FACTOR * own_size:
        return Assessment(absurdity=f"its outputs for local data have a mean size of {size:.3g}")
    if untrained.equal(own):
        return Assessment()
    progress = (untrained - own).norm().clamp(min=1e-9)
    return Assessment(float((other - own).norm() / progress) ** 2)


def make_loss_monitor(validation: Validation | None) -> Callable[[], float]:
    """Return a function that measures the regression of the training loss from its value now.

    It returns NaN while there is no new loss, and 0 for a host that reports none.
    """
    if validation is None:
        return lambda: 0.0
    untrained_loss = validation.first_training_loss
    baseline = validation.recent_training_loss
    if not _has_progress(untrained_loss, baseline):
        return lambda: 0.0

    def measure_regression() -> float:
        loss = validation.recent_training_loss
        return progress_lost(untrained_loss, baseline, loss) if math.isfinite(loss) else loss

    return measure_regression


def _outputs(scores: list[Score] | None) -> list[Tensor]:
    return [score.outputs for score in scores or () if score.outputs is not None]


def is_better(score: Score, other: Score) -> bool:
    """Return True if `score` has the higher accuracy or, without one, the lower loss."""
    return (
        score.loss < other.loss if math.isnan(score.accuracy) else score.accuracy > other.accuracy
    )


def _has_progress(untrained_loss: float, loss: float) -> bool:
    """Return True if both losses are known, and `loss` is noticeably lower."""
    return untrained_loss - loss > UNTRAINED_PROGRESS * abs(untrained_loss)


def _is_as_accurate(score: Score, reference: Score, samples: int) -> bool:
    """Return True if both accuracies are known, and the first is not significantly lower."""
    if math.isnan(score.accuracy) or math.isnan(reference.accuracy):
        return False
    variance = max(0.0, reference.accuracy * (1 - reference.accuracy))
    return score.accuracy >= reference.accuracy - STANDARD_ERRORS * math.sqrt(variance / samples)


def _standard_error(first: Score, second: Score, training_samples: int) -> float:
    """Return the standard error of the difference in loss, or 0 if it cannot be estimated."""
    difference = second.loss - first.loss
    if not math.isfinite(difference):
        return 0.0
    if not first.parts and training_samples:  # A small site has even fewer for validation.
        return RELATIVE_DEVIATION * abs(difference) / math.sqrt(training_samples)
    if len(first.parts) != len(second.parts) or len(first.parts) < 2:
        return 0.0
    pairs = zip(first.parts, second.parts, strict=True)
    differences = [part.loss - other.loss for part, other in pairs]
    return float(np.std(differences, ddof=1)) / math.sqrt(len(differences))


def _divergence(logits: Tensor, target: Tensor) -> Tensor:
    """Return the Kullback-Leibler divergence between the predictions of two sets of logits."""
    return kl_div(logits.log_softmax(1), target.log_softmax(1), reduction="sum", log_target=True)
