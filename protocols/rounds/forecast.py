"""Estimate how a planned run's time divides between this member's steps and its traffic.

In a planned run every member receives every update, so on average each sends one copy of an update
for each of its partners. The members wait for that once they are a round ahead.
"""

from p2pnode.protocols.api.jobs import StepsTaken
from p2pnode.protocols.api.model_state import Pace
from p2pnode.protocols.rounds.status import Forecast
from p2pnode.protocols.sparse.sync_interval import PLANNED_ROUNDS_MIN, UPDATES_MIN


def updates_left(pace: Pace, first_step: int) -> float:
    """Return the fewest updates that a member publishes from a step of its plan on."""
    rounds = min(pace.plan, PLANNED_ROUNDS_MIN) * max(0.0, 1 - first_step / pace.plan)
    return rounds + max(0, UPDATES_MIN - pace.plan)


class Forecaster:
    """Measures the duration of this member's steps."""

    def __init__(self) -> None:
        self._first_step: int | None = None
        self._steps = 0
        self._seconds = 0.0

    def on_trained(self, result: StepsTaken) -> None:
        """Record a result. The first only tells from which step this start has resumed."""
        if self._first_step is None:
            self._first_step = result.steps or None
        elif result.steps:
            self._steps = result.steps - self._first_step
            self._seconds += result.seconds

    def forecast(self, pace: Pace, copy_s: float) -> Forecast:
        """`copy_s` is the time in which this node can send one copy of an update."""
        if not pace.plan or self._steps <= 0:
            return Forecast()
        return Forecast(
            steps_s=pace.plan * self._seconds / self._steps,
            sending_s=updates_left(pace, 0) * len(pace.partners) * copy_s,
        )
