"""Decide when a daemon of an open-ended run is satisfied, by the rule in `bursts`.

Training data that is in memory never has new samples, so such a daemon has another burst only if
its loss rises clearly. A `Dataset` may have new samples at any time.
"""

import math

from p2pnode.protocols.resting.bursts import BurstSchedule, Reading

# A daemon may have no second burst, so it is more patient than a device.
PATIENCE_STEPS_MIN = 1000
PATIENCE_GRADIENTS_MIN = 10_000  # A step along a random direction gains far less.
PATIENCE_FRACTION_MIN = 0.5  # Of the steps before a burst, because an old model improves slowly.
EVALUATIONS_PER_PATIENCE = 4  # A fast model would otherwise overfit between two evaluations.


class DaemonBursts:
    """Follows the evaluations of one daemon, which begins with a burst.

    All steps are the local ones that may have improved the shared model.

    Args:
        steps: Those before this start.
        uses_optimizer: False if a step is a gradient along a random direction.
    """

    def __init__(self, steps: int, *, uses_optimizer: bool) -> None:
        self._patience_min = PATIENCE_STEPS_MIN if uses_optimizer else PATIENCE_GRADIENTS_MIN
        self._bursts = BurstSchedule()
        self._evaluated_step = steps
        self.start_burst(steps)

    @property
    def is_training(self) -> bool:
        """True during a burst."""
        return self._bursts.is_training

    def start_burst(self, steps: int) -> None:
        """Train until the next plateau."""
        patience = max(self._patience_min, int(PATIENCE_FRACTION_MIN * steps))
        self._bursts.start(patience_steps_min=patience)

    def wants_samples(self, now: float) -> bool:
        """Return True if a daemon whose data may have changed should start a burst."""
        return self._bursts.wants_samples(now)

    def needs_evaluation(self, steps: int) -> bool:
        """Return True if the patience calls for an evaluation."""
        interval = self._bursts.patience(steps) // EVALUATIONS_PER_PATIENCE
        return self.is_training and steps - self._evaluated_step >= interval

    def record(self, reading: Reading, now: float) -> None:
        """Record an evaluation, which may end the burst or the rest."""
        self._evaluated_step = reading.steps
        if not math.isfinite(reading.loss):
            return
        was_resting = not self.is_training
        self._bursts.record(reading, now)
        if was_resting and self._bursts.has_news:
            self.start_burst(reading.steps)
