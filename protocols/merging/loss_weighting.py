"""Reduce the weight of received models that have a high loss on local data.

If most of a node's peers are malicious, their distance is typical, and each of their models does
too little harm to have a merge refused. But a model trained on wrong labels has a far higher loss
than an untrained one. So once a merge undoes more than a tenth of a node's progress, every received
model is evaluated on local data, until about five merges in a row have had only good models. A bad
model's weight is scaled by the inverse square of its loss. SECURITY.md has measurements.

An honest model also has a high loss on classes that it has never seen, as all young models do. So
a higher loss is tolerated while the best recent model is not good either.

No peer is excluded permanently. If all received models look bad, as they do to the only node that
has a class, they keep their full weight. A model with a reduced weight still has some effect.
"""

import math
from collections.abc import Sequence

from p2pnode.protocols.merging.distance_weighting import HISTORY_LENGTH, MIN_WEIGHT_FACTOR

# Fraction of a node's progress that a merge may undo. Without data skew, hardly any merge does.
MAX_REGRESSION = 0.1
# A loss may exceed the untrained model's by this multiple of the lowest recent loss. With 0, nodes
# with two classes each learn more slowly.
LOSS_TOLERANCE = 4.0


class LossWeighting:
    """Remembers the losses of received models on a node's local data.

    Args:
        untrained: Loss of the untrained model on that data.
        history: The losses that are already known.
    """

    def __init__(self, untrained: float, history: tuple[float, ...] = ()) -> None:
        self.untrained = untrained
        self.history = history  # Oldest first.

    def should_evaluate(self, merged: float, current: float) -> bool:
        """Return True if a merge with these losses calls for evaluating each model separately."""
        if not math.isfinite(self.untrained):
            return False
        undoes_little = merged - current <= MAX_REGRESSION * max(0.0, self.untrained - current)
        return not undoes_little or any(loss > self._tolerated_loss for loss in self.history)

    def weight_factors(self, losses: Sequence[float]) -> list[float]:
        """Record the losses, and return the factor by which to scale each model's weight."""
        self.history = (*self.history, *filter(math.isfinite, losses))[-HISTORY_LENGTH:]
        return [_weight_factor(loss, self._tolerated_loss) for loss in losses]

    @property
    def _tolerated_loss(self) -> float:
        """The highest loss at which a model keeps its full weight."""
        return self.untrained + LOSS_TOLERANCE * max(0.0, min(self.history, default=0.0))


def _weight_factor(loss: float, tolerated: float) -> float:
    """Return the inverse square of `loss` relative to `tolerated`. Losses may be negative."""
    if loss <= tolerated:
        return 1.0
    if not math.isfinite(loss):
        return MIN_WEIGHT_FACTOR
    return max(MIN_WEIGHT_FACTOR, (abs(tolerated) / (abs(tolerated) + loss - tolerated)) ** 2)
