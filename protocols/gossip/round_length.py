"""Choose the number of local steps per round, so that exchanging models takes little of the time.

Nodes that train alone for long drift apart, and a merge then undoes what each has learned. That
costs much accuracy on skewed data, and none on IID data. So the rounds of a small model grow only
while merges are harmless. The rounds of a large model are always long.
"""

import math

from p2pnode.protocols.gossip.settings import GossipSettings

LARGE_BYTES = 8 << 20  # Exchanging a model of this size takes seconds.
EXCHANGE_SHARE_MAX = 0.1  # Fraction of a round for publishing and merging.
MERGE_TO_PUBLISH_RATIO = 2  # Assumed until a merge has been timed.
FACTOR_MAX = 4.0  # Largest multiple of the steps that the mode requests.
FACTOR_GROWTH = 1.5  # Per harmless merge.
# A merge is harmless if it raises the local loss by at most this fraction of the highest loss so
# far. A larger value costs accuracy.
LOSS_INCREASE_MAX = 0.002


class RoundLength:
    """Adapts the length of a round to measured durations.

    Attributes:
        step_s: Moving average of the seconds per step, or 0 before the first measurement.
        publish_s: The same for publishing a model.
        merge_s: The same for a merge.
    """

    def __init__(self) -> None:
        self.step_s = 0.0
        self.publish_s = 0.0
        self.merge_s = 0.0
        self._last_loss = math.nan
        self._highest_loss = 0.0
        self._small_model_factor = 1.0

    def choose(self, requested: int, *, model_size: int) -> int:
        """Return the number of steps for the next round, which is at least `requested`."""
        min_steps = requested
        factor = self._small_model_factor
        if model_size >= LARGE_BYTES:
            # The short rounds of a young model only pay off if an exchange is cheap.
            min_steps = max(requested, GossipSettings().local_steps)
            factor = FACTOR_MAX
        if not self.step_s:
            return min_steps
        merge_s = self.merge_s or MERGE_TO_PUBLISH_RATIO * self.publish_s
        ideal_steps = (self.publish_s + merge_s) * (1 / EXCHANGE_SHARE_MAX - 1) / self.step_s
        return round(min(max(min_steps, ideal_steps), min_steps * factor))

    def record_training(
        self, steps: int, *, learning_s: float, publish_s: float, loss: float
    ) -> None:
        """Record a round's durations and its mean loss, which is NaN if the round diverged."""
        self._last_loss = loss
        if steps:
            self.step_s = _moving_average(self.step_s, learning_s / steps)
            self.publish_s = _moving_average(self.publish_s, publish_s)
            self._highest_loss = max(self._highest_loss, loss)

    def record_merge(self, *, duration_s: float, loss: float) -> None:
        """Record a merge's duration and the merged model's loss on local data."""
        self.merge_s = _moving_average(self.merge_s, duration_s)
        # The comparison is False if either loss is NaN.
        if loss - self._last_loss <= LOSS_INCREASE_MAX * self._highest_loss:
            self._small_model_factor = min(FACTOR_MAX, self._small_model_factor * FACTOR_GROWTH)
        else:
            self._small_model_factor = 1.0


def _moving_average(average: float, value: float) -> float:
    return 0.8 * average + 0.2 * value if average else value
