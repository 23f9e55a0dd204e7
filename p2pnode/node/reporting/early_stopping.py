"""Decide when a daemon idles, because the pooled validation loss no longer improves.

Each member watches the pooled loss, and reports that it is satisfied once that has a plateau. It
idles only while all connected members have done so. A member that idled earlier would see the
others pull the shared model away from its data. A new member is not done, so training resumes.
"""

from __future__ import annotations

from p2pnode.node.plateau import PlateauDetector
from p2pnode.status.evaluation import SwarmEvaluation

PATIENCE_STEPS_MIN = 1000  # Lower bound on the automatic patience. Not tuned.
EVALUATIONS_PER_PATIENCE = 4  # A fast model would otherwise overfit between two evaluations.


class EarlyStopping:
    """Watches the pooled validation loss.

    Args:
        patience_steps: Local steps to wait for a new lowest loss. With 0, it is the number of steps
            taken to reach the current lowest loss, and at least `PATIENCE_STEPS_MIN`.
        steps: The local steps so far.

    Attributes:
        has_plateaued: True if the patience has run out.
    """

    def __init__(self, patience_steps: int, *, steps: int) -> None:
        self._patience_steps = patience_steps
        self._data: frozenset[tuple[str, int]] = frozenset()
        self._evaluated_step = steps
        self._detector: PlateauDetector
        self._restart(steps)

    def on_evaluated(self, evaluation: SwarmEvaluation, *, steps: int) -> None:
        """Record the pooled loss after `steps` local steps."""
        self._evaluated_step = steps
        data = frozenset(
            (member.id, member.count)
            for member in evaluation.members
            if member.is_pooled and "loss" in member.metrics
        )
        if data != self._data:  # Losses on different data can't be compared.
            self._data = data
            self._restart(steps)
        if (pooled := evaluation.pooled) is None or "loss" not in pooled.metrics:
            return
        loss = pooled.metrics["loss"]
        self.has_plateaued = not self._detector.update(loss=loss, steps=steps)

    def needs_evaluation(self, steps: int) -> bool:
        """Return True if enough local steps have passed since the last evaluation."""
        patience = self._patience_steps or max(PATIENCE_STEPS_MIN, steps - self._first_step)
        interval = max(1, patience // EVALUATIONS_PER_PATIENCE)
        return not self.has_plateaued and steps - self._evaluated_step >= interval

    def _restart(self, steps: int) -> None:
        self.has_plateaued = False
        self._first_step = steps
        self._detector = PlateauDetector(
            steps, patience_steps=self._patience_steps, patience_steps_min=PATIENCE_STEPS_MIN
        )
