"""Decide when a daemon without a partner idles, because its validation loss no longer improves."""

from __future__ import annotations

from p2pnode.node.plateau import PlateauDetector

PATIENCE_STEPS_MIN = 1000  # Lower bound on the patience. Not tuned.
EVALUATIONS_PER_PATIENCE = 4  # A fast model would otherwise overfit between two evaluations.


class EarlyStopping:
    """Watches the validation loss.

    The patience is the number of steps taken to reach the lowest loss, and at least
    `PATIENCE_STEPS_MIN`.

    Args:
        steps: The local steps so far.

    Attributes:
        has_plateaued: True if the patience has run out.
    """

    def __init__(self, *, steps: int) -> None:
        self._first_step = steps
        self._evaluated_step = steps
        self._detector = PlateauDetector(steps, patience_steps_min=PATIENCE_STEPS_MIN)
        self.has_plateaued = False

    def on_evaluated(self, loss: float | None, *, steps: int) -> None:
        """Record the loss, if there is one, after `steps` local steps."""
        self._evaluated_step = steps
        if loss is not None:
            self.has_plateaued = not self._detector.update(loss=loss, steps=steps)

    def needs_evaluation(self, steps: int) -> bool:
        """Return True if enough local steps have passed since the last evaluation."""
        patience = max(PATIENCE_STEPS_MIN, steps - self._first_step)
        interval = patience // EVALUATIONS_PER_PATIENCE
        return not self.has_plateaued and steps - self._evaluated_step >= interval
