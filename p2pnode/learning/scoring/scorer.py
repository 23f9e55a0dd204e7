"""Decide from scores how much worse one model is than another.

The check of a peer's checkpoint and `guard` both measure a *regression*: the fraction of one
model's progress that the other lacks.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from p2pnode.errors import with_hints
from p2pnode.learning.host import Host
from p2pnode.learning.score import Score, Validation
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.spsa.entry_sum import EntrySum

UNTRAINED_PROGRESS = 0.01  # A model with less progress has none to lose.
DECISIVE_SAMPLES_MIN = 2.5  # A model that gets only one or two more samples wrong is as accurate.
# A loss is implausible above this multiple of the untrained loss. Honest models that were trained
# on other classes reach about 10.
ABSURD_LOSS_FACTOR = 100.0
# The same for the mean absolute output, relative to that of the initial or the shared model,
# whichever is larger, and at least 1. Training makes logits about 10 to 100 in size.
ABSURD_OUTPUT_FACTOR = 1000.0
STANDARD_ERRORS = 2.0  # A difference counts only beyond this many.
PROGRESS_MIN = 0.1  # As a fraction of the untrained loss. Less progress counts as this much.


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


class Scorer:
    """Scores models on the host's data, if it has a `Host.validation`."""

    def __init__(self, model: EntrySum, host: Host) -> None:
        self._model = model
        self._host = host
        self._untrained: dict[Validation, Score] = {}  # Only for the latest validation data.

    @property
    def is_cheap(self) -> bool:
        """True if a score has a loss, and takes no longer than a few steps."""
        validation = self._host.validation
        return validation is not None and validation.has_losses and validation.is_cheap

    def initial_weights(self) -> Model:
        """Return a view of the run's initial weights."""
        values = self._model.sums.values
        return self._model.weights_of(values.new_zeros(1).expand_as(values))  # Takes no memory.

    def score(self, *models: Model) -> list[Score] | None:
        """Return the scores of `models`, followed by that of the initial weights."""
        validation = self._host.validation
        if validation is None:
            return None
        if validation.has_losses and validation in self._untrained:
            scores = validation.score(models)
            if not _outputs(scores):  # Otherwise the host has just lost its means to get a loss.
                return None if scores is None else [*scores, self._untrained[validation]]
        scores = validation.score([*models, self.initial_weights()])
        if scores is not None and not _outputs(scores):
            self._untrained = {validation: scores[-1]}
        return scores


def describe_lack_of_progress(final: Score, initial: Score) -> str:
    """Return a note with both figures, unless the final model is clearly better or has no score."""
    if not math.isfinite(initial.loss) or _has_progress(initial.loss, final.loss):
        return ""
    if final.accuracy > initial.accuracy and not _is_as_accurate(initial, final, final.samples):
        return ""
    figures = f"loss {final.loss:.3g} against {initial.loss:.3g}"
    if math.isfinite(final.accuracy + initial.accuracy):
        figures += f", accuracy {100 * final.accuracy:.1f} % against {100 * initial.accuracy:.1f} %"
    return with_hints(
        "on your validation data, the shared model is not clearly better than the run's initial "
        f"weights: {figures}",
        "during a run, `p2pnode status --swarm` shows each member's scores",
    )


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
    return _progress_lost(untrained.loss, own.loss, other.loss)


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
        return _progress_lost(untrained_loss, baseline, loss) if math.isfinite(loss) else loss

    return measure_regression


def _progress_lost(untrained_loss: float, own_loss: float, other_loss: float) -> float:
    """Return the fraction of a model's drop in loss that another model lacks."""
    progress = untrained_loss - own_loss
    lost = other_loss - own_loss
    if not math.isfinite(lost):
        return 0.0
    return lost / max(progress, PROGRESS_MIN * abs(untrained_loss), 1e-9)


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
