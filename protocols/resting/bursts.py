"""Decide whether a device or a daemon of an open-ended run needs training, or is *satisfied*.

It needs training in *bursts*, each until the test loss has a plateau. New samples start the next
burst. But if a burst ends near the loss at which it began, or at which the last one ended, the node
first rests, so that a converged model costs little CPU time. News ends a rest at once: a clearly
higher test loss, or a much fuller buffer.

A satisfied node still trains during the bursts of its peers; see `waking`. Those rounds
train on its own samples too, so they lengthen its rest as its own would.

New samples change a test loss by chance, and one member's burst wakes all. So the more members a
swarm has, the larger a change must be. A fleet then has about as many false alarms as one device.
"""

import math
from dataclasses import dataclass

from p2pnode.protocols.resting.plateau import PLATEAU_STEPS_MIN, PlateauDetector
from p2pnode.protocols.resting.waking import GAP_S_MAX

REST_FACTOR = 20  # With the evaluations, a converged node stays below a tenth of a core.
FAR_WORSE_FACTOR = 2  # Training with peers may raise the loss by less than that.
GROWTH_FACTOR = 1.25  # Of the number of samples.
STANDARD_ERRORS = 2.0  # A change of the test loss is clear beyond this many.
# A node that starts with a trained model has never seen a high loss. The loss of a sample that the
# model gets wrong is then assumed to be the lower of these: a value, and a multiple of the mean.
USUAL_WRONG_LOSS = 1.0
WRONG_LOSS_FACTOR = 20
# A decrease of the test loss counts if it is at least this fraction of the highest.
MIN_DELTA_FRACTION = 0.005
MIN_DELTA_MAX = 0.02  # A squared error may start many thousand times as high as it ends.


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """The state of a node at one evaluation.

    Attributes:
        loss: The mean test loss, which is finite.
        samples: The number of test samples.
        steps: The local steps so far.
        added: The samples that were ever added to its buffer, if it has one.
        stored: The samples in that buffer.
        members: The members of its swarm, if it has a buffer.
    """

    loss: float
    samples: int
    steps: int
    added: int = 0
    stored: int = 0
    members: int = 1

    @property
    def chance(self) -> float:
        """About the largest deviation among the members' losses, in standard errors."""
        return math.sqrt(2 * math.log(max(1, self.members)))


class BurstSchedule:
    """Applies the rule in the module docstring. A node begins with a burst.

    Attributes:
        is_training: True during a burst.
        has_news: True if the last reading calls for a burst at once.
    """

    def __init__(self) -> None:
        self.is_training = True
        self._plateau: PlateauDetector | None = None  # None until the burst's first reading.
        self._reference: Reading | None = None  # From the start of the burst or of the rest.
        self._last_end: Reading | None = None
        self._highest_loss = 0.0
        self.has_news = False
        self._patience_steps_min = PLATEAU_STEPS_MIN
        self._burst_s = 0.0
        self._recorded_at = 0.0
        self._step_s = 0.0  # In the last burst.
        self._rests_until = -math.inf

    def wants_samples(self, now: float) -> bool:
        """Return True if new samples would start a burst, even in the middle of one."""
        return self.has_news or (not self.is_training and now >= self._rests_until)

    def is_overdue(self, steps: int) -> bool:
        """Return True if a reading after this many steps could end the burst."""
        return self.is_training and self._plateau is not None and self._plateau.is_overdue(steps)

    def patience(self, steps: int) -> int:
        """Return for how many steps a burst goes on after a new lowest loss at `steps`."""
        return self._plateau.patience(steps) if self._plateau else self._patience_steps_min

    def start(self, *, patience_steps_min: int = PLATEAU_STEPS_MIN) -> None:
        """Start a burst. See `PlateauDetector` for the argument."""
        self._patience_steps_min = patience_steps_min
        self.is_training = True
        self._plateau = None
        self.has_news = False

    def record(self, reading: Reading, now: float) -> None:
        """Record an evaluation, which may end the burst or the rest."""
        self._highest_loss = max(self._highest_loss, abs(reading.loss))
        if self._plateau is None or self._reference is None:
            patience = self._patience_steps_min
            self._plateau = PlateauDetector(reading.steps, patience_steps_min=patience)
            self._reference = reading
            self._burst_s = 0.0
        elif self.is_training:
            self._burst_s += min(GAP_S_MAX, now - self._recorded_at)
        elif reading.steps > self._reference.steps and not self._is_far_worse(reading):
            served_s = (reading.steps - self._reference.steps) * self._step_s
            self._begin_rest(reading, until=max(now, self._rests_until) + REST_FACTOR * served_s)
        self._recorded_at = now
        reference = self._reference
        is_clear = self._differs(reading, reference)
        has_grown = reading.samples >= GROWTH_FACTOR * reference.samples
        self.has_news = has_grown or (is_clear and reading.loss > reference.loss)
        if not self.is_training:
            return
        min_delta = self._min_delta(reading, reference)
        if not self._plateau.update(loss=reading.loss, steps=reading.steps, min_delta=min_delta):
            has_changed = is_clear and self._differs(reading, self._last_end or reference)
            # By the clock, because slower members have trained for all that time.
            rest_s = 0.0 if has_changed else REST_FACTOR * self._burst_s
            self._step_s = self._burst_s / max(1, reading.steps - reference.steps)
            self._begin_rest(reading, until=now + rest_s)

    def _begin_rest(self, reading: Reading, *, until: float) -> None:
        self.is_training = False
        self._rests_until = until
        self._reference = reading
        self._last_end = reading

    def _min_delta(self, reading: Reading, start: Reading) -> float:
        """Return the decrease of the loss that counts in a burst that began at `start`."""
        replaced = min(1.0, (reading.added - start.added) / max(1, reading.stored))
        by_chance = reading.chance * self._standard_error(reading) * math.sqrt(replaced)
        return max(by_chance, min(MIN_DELTA_MAX, MIN_DELTA_FRACTION * self._highest_loss))

    def _is_far_worse(self, reading: Reading) -> bool:
        earlier = self._reference or reading
        has_risen = reading.loss - earlier.loss > (FAR_WORSE_FACTOR - 1) * abs(earlier.loss)
        return has_risen and self._differs(reading, earlier)

    def _differs(self, reading: Reading, earlier: Reading) -> bool:
        errors = math.hypot(STANDARD_ERRORS, reading.chance)
        return abs(reading.loss - earlier.loss) > errors * self._standard_error(earlier)

    def _standard_error(self, reading: Reading) -> float:
        """Assume that the loss stems from a few samples, on which the model is as bad as ever."""
        loss = abs(reading.loss)
        wrong_loss = max(self._highest_loss, min(USUAL_WRONG_LOSS, WRONG_LOSS_FACTOR * loss))
        return math.sqrt(loss * wrong_loss / max(1, reading.samples))
