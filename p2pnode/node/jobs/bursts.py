"""Decide when a node trains on a stream of samples.

It trains in *bursts*, each until the test loss has a plateau. New samples start the next burst. But
if a burst ends near the loss at which it began, or at which the last one ended, the node first
rests, so that a converged model costs little CPU time. News ends a rest at once: a clearly higher
test loss, or a much fuller buffer.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from p2pnode.node.plateau import PlateauDetector

REST_FACTOR = 20  # With the evaluations, a converged node stays below a tenth of a core.
GROWTH_FACTOR = 1.25  # Of the number of samples. Not tuned.
STANDARD_ERRORS = 2.0  # A change of the test loss is clear beyond this many.
# A node that starts with a trained model has never seen a high loss. The loss of a sample that the
# model gets wrong is then assumed to be the lower of these: a value, and a multiple of the mean.
USUAL_WRONG_LOSS = 1.0
WRONG_LOSS_FACTOR = 20
# A decrease of the test loss counts if it is at least this fraction of the highest. Not tuned.
MIN_DELTA_FRACTION = 0.005


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """The state of a node at one evaluation.

    Attributes:
        loss: The mean test loss, which is finite.
        samples: The number of test samples.
        steps: The local steps so far.
        busy_s: The time that the training process has spent on jobs so far.
    """

    loss: float
    samples: int
    steps: int
    busy_s: float


class BurstSchedule:
    """Applies the rule in the module docstring. A node begins with a burst.

    Attributes:
        is_training: True during a burst.
    """

    def __init__(self) -> None:
        self.is_training = True
        self._plateau: PlateauDetector | None = None  # None until the burst's first reading.
        self._reference: Reading | None = None  # From the start of the burst or of the rest.
        self._last_end: Reading | None = None
        self._highest_loss = 0.0
        self._has_news = False
        self._rests_until = -math.inf

    def wants_samples(self, now: float) -> bool:
        """Return True if new samples would start a burst, even in the middle of one."""
        return self._has_news or (not self.is_training and now >= self._rests_until)

    def is_overdue(self, steps: int) -> bool:
        """Return True if a reading after this many steps could end the burst."""
        return self.is_training and self._plateau is not None and self._plateau.is_overdue(steps)

    def start(self) -> None:
        """Start a burst."""
        self.is_training = True
        self._plateau = None
        self._has_news = False

    def record(self, reading: Reading, now: float) -> None:
        """Record an evaluation, which may end the burst or the rest."""
        self._highest_loss = max(self._highest_loss, abs(reading.loss))
        if self._plateau is None or self._reference is None:
            self._plateau = PlateauDetector(reading.steps)
            self._reference = reading
        reference = self._reference
        is_clear = self._differs(reading, reference)
        has_grown = reading.samples >= GROWTH_FACTOR * reference.samples
        self._has_news = has_grown or (is_clear and reading.loss > reference.loss)
        if not self.is_training:
            return
        min_delta = MIN_DELTA_FRACTION * self._highest_loss
        if not self._plateau.update(loss=reading.loss, steps=reading.steps, min_delta=min_delta):
            has_changed = is_clear and self._differs(reading, self._last_end or reference)
            rest_s = 0.0 if has_changed else REST_FACTOR * (reading.busy_s - reference.busy_s)
            self.is_training = False
            self._rests_until = now + rest_s
            self._reference = reading
            self._last_end = reading

    def _differs(self, reading: Reading, earlier: Reading) -> bool:
        return abs(reading.loss - earlier.loss) > STANDARD_ERRORS * self._standard_error(earlier)

    def _standard_error(self, reading: Reading) -> float:
        """Assume that the loss stems from a few samples, on which the model is as bad as ever."""
        loss = abs(reading.loss)
        wrong_loss = max(self._highest_loss, min(USUAL_WRONG_LOSS, WRONG_LOSS_FACTOR * loss))
        return math.sqrt(loss * wrong_loss / max(1, reading.samples))
