"""Decide whether a loss is still falling."""

import math

PLATEAU_STEPS_MIN = 300
IMPROVEMENT_MIN = 0.01  # A smaller relative decrease of the loss is noise.


class PlateauDetector:
    """Decides whether a loss is still falling.

    After each new lowest loss, the model counts as improving until the number of steps since
    `initial_steps` has doubled, and for at least `patience_steps_min` steps.

    Args:
        initial_steps: The step count at which the observation begins.
        patience_steps_min: The minimum under that rule.
    """

    def __init__(self, initial_steps: int, *, patience_steps_min: int = PLATEAU_STEPS_MIN) -> None:
        self._patience_steps_min = patience_steps_min
        self._initial_steps = initial_steps
        self._lowest_loss = math.inf
        self._deadline_step: int | None = None  # None while the model is not improving.

    def update(self, *, loss: float, steps: int, min_delta: float = 0.0) -> bool:
        """Record a loss after `steps` steps. Return True if the model is improving.

        A decrease of less than `min_delta` does not count. Without it, a loss that approaches zero
        would improve forever.
        """
        if loss < self._lowest_loss - max(min_delta, IMPROVEMENT_MIN * abs(loss)):
            self._lowest_loss = loss
            self._deadline_step = steps + self.patience(steps)
        elif self.is_overdue(steps):
            self._deadline_step = None
        return self._deadline_step is not None

    def patience(self, steps: int) -> int:
        """Return how many steps to wait for an improvement on a lowest loss at `steps`."""
        return max(self._patience_steps_min, steps - self._initial_steps)

    def is_overdue(self, steps: int) -> bool:
        """Return True if it takes a new lowest loss for the model to still count as improving."""
        return self._deadline_step is not None and steps >= self._deadline_step
