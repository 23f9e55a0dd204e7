"""Decide whether the kept model is better than the current one, on all members' validation data.

This is early stopping for a swarm. It needs no last layer, and takes one exchange. Both models are
scored again each time, so the kept one loses once the data have changed.
"""

import math
import zlib
from dataclasses import astuple, dataclass
from typing import NamedTuple, Self

import numpy as np

from p2pnode.learning.refit.observing import to_array
from p2pnode.learning.refit.solver import Quorum
from p2pnode.learning.score import Score
from p2pnode.protocols.api.refit import COMPARISON, RefitOutcome
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.refit.sums import Sums

COMPARED_SHARE_MIN = 0.95  # Of the samples. With less, the kept model may lack a newcomer's data.
LOSS_MAX = 1e15  # Stands for a loss that is not finite.
LOSS_GAIN_MIN = 0.01  # The fraction of the current loss that the kept model must save.
# The kept model may be this much less accurate, plus a multiple of that fraction.
ACCURACY_TOLERANCE = 0.005
ACCURACY_PER_LOSS = 0.04


class Quality(NamedTuple):
    """A model's mean loss, and its accuracy or 0."""

    loss: float
    accuracy: float


def is_earlier_better(earlier: Quality, latest: Quality) -> bool:
    """Return True if the earlier model has the lower loss, and about the same accuracy."""
    gain = (latest.loss - earlier.loss) / (abs(latest.loss) or 1.0)
    tolerance = ACCURACY_TOLERANCE + ACCURACY_PER_LOSS * gain
    return gain > LOSS_GAIN_MIN and earlier.accuracy >= latest.accuracy - tolerance


def comparison_id(kept: Model | None, name: str) -> bytes:
    """Return the `FitPoll.layer` of a comparison with this model, which has a tensor `name`."""
    values = b"" if kept is None else to_array(kept[name]).tobytes()
    return COMPARISON + zlib.crc32(values).to_bytes(4)


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The sums of one member, or of all.

    Attributes:
        waiting: The members that miss the data of an absent member.
        samples: The training samples, by which each score is weighted.
        compared_samples: Those of the members that have the leader's kept model.
    """

    members: float
    waiting: float
    samples: float
    compared_samples: float = 0.0
    latest_loss: float = 0.0
    latest_accuracy: float = 0.0
    kept_loss: float = 0.0
    kept_accuracy: float = 0.0

    @classmethod
    def of_member(cls, scores: list[Score] | None, *, samples: int, is_waiting: bool) -> Self:
        """`scores` are those of the current and the kept model, if this member has that."""
        if scores is None:
            return cls(members=1, waiting=is_waiting, samples=samples)
        latest, kept = (_quality_of(each, beside=scores[1]) for each in scores)
        return cls(
            members=1,
            waiting=is_waiting,
            samples=samples,
            compared_samples=samples,
            latest_loss=samples * latest.loss,
            latest_accuracy=samples * latest.accuracy,
            kept_loss=samples * kept.loss,
            kept_accuracy=samples * kept.accuracy,
        )

    def pack(self) -> bytes:
        """Return packed `Sums`."""
        return Sums(np.array(astuple(self), np.float32), np.zeros(0, np.float32)).pack()

    @classmethod
    def unpack(cls, data: bytes) -> Self:
        """Undo `pack`, or raise `ValueError`."""
        return cls(
            **dict(zip(cls.__dataclass_fields__, Sums.unpack(data).exact.tolist(), strict=True))
        )

    def decide(self, quorum: Quorum) -> RefitOutcome:
        """Return which model all members keep."""
        if self.waiting or not quorum.is_met(round(self.members), self.samples):
            return RefitOutcome.UNCOMPARED
        compared = self.compared_samples
        if compared <= max(0.0, COMPARED_SHARE_MIN * self.samples):
            return RefitOutcome.LATEST_IS_BEST
        kept = Quality(self.kept_loss / compared, self.kept_accuracy / compared)
        latest = Quality(self.latest_loss / compared, self.latest_accuracy / compared)
        if is_earlier_better(kept, latest):
            return RefitOutcome.EARLIER_IS_BETTER
        return RefitOutcome.LATEST_IS_BEST


def _quality_of(score: Score, *, beside: Score) -> Quality:
    """Leave out the samples that have no loss for the kept model either, such as masked ones."""
    pairs = zip(score.parts, beside.parts, strict=False)
    if parts := [part for part, other in pairs if not math.isnan(other.loss)]:
        score = Score.of_parts(parts, score.accuracy)
    loss = score.loss if abs(score.loss) < LOSS_MAX else LOSS_MAX
    return Quality(loss, score.accuracy if math.isfinite(score.accuracy) else 0.0)
