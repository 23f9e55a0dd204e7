"""The aggregator's decisions: whether the swarm is large enough, and how long a round is.

It counts first. It sums once enough members answer, and ends aggregation once they have been too
few for a while.

The *period* between two polls gives the usual member `poll_steps` steps. It is longer if links or
data caps need that, or if many answers come too late.
"""

import math
from collections import deque
from dataclasses import replace

from p2pnode.protocols.aggregation.messages import Stage
from p2pnode.protocols.aggregation.totals import Totals
from p2pnode.protocols.api.jobs import PrivacySpent

POLL_STEPS = 10
# Noisy updates take several rounds to pass the compression, and a privacy budget has few steps.
# So a small budget needs shorter rounds.
BUDGET_ROUNDS_MIN = 64
BUDGET_POLL_STEPS_MIN = 2
# A shorter budget loses accuracy even then. It allows so few updates that a far larger swarm
# can publish them all.
SHORT_BUDGET_STEPS = 200
SHORT_BUDGET_MEMBERS_FACTOR = 8
STATED_ROUNDS = 2  # A member states the mean steps of this many.
END_FRACTION = 0.75  # Of the members with which aggregation begins, so that it doesn't flap.
END_S = 5.0  # For this long they must have been too few. Members may be starting together.
COUNTED_POLLS = 3  # A member counts for this many, so that a lost part does not raise the shares.
PERIOD_CHANGE_MAX = 2.0  # A factor, per round.
WAIT_FRACTION = 0.75  # Of a period.
# The shortest period grows if more than this fraction of the members is late, and else shrinks.
LATE_FRACTION_MAX = 0.25
LATE_GROWTH = 1.5
TIMELY_DECAY = 0.95
FIRST_PERIOD_S = 1.0


def members_to_begin(limit: int, privacy: PrivacySpent | None) -> int:
    """Return how many members begin aggregation, given the usual limit and this budget."""
    is_short = privacy is not None and 0 < privacy.steps_max < SHORT_BUDGET_STEPS
    return limit * SHORT_BUDGET_MEMBERS_FACTOR if is_short else limit


def members_to_go_on(members_min: int) -> int:
    """Return how many members keep aggregation going, given how many begin it."""
    return math.ceil(END_FRACTION * members_min)


def poll_steps(privacy: PrivacySpent | None) -> float:
    """Return the steps that a round should have, given the aggregator's own privacy budget."""
    if privacy is None or not privacy.steps_max:
        return POLL_STEPS
    return min(POLL_STEPS, max(BUDGET_POLL_STEPS_MIN, privacy.steps_max / BUDGET_ROUNDS_MIN))


class Aggregator:
    """One member's time in the role.

    Args:
        members_min: The number of members with which it begins to sum.
        goes_on: True if it continues the work of another aggregator.
        totals: The claimant's own.
        period_s: That of its predecessor, if it has one.

    Attributes:
        stage: For the next poll, like `totals`.
        poll_at: The time of the next poll.
    """

    def __init__(
        self, members_min: int, totals: Totals, period_s: float, now: float, *, goes_on: bool
    ) -> None:
        self.stage = Stage.COUNT
        self.totals = totals
        self.poll_at = now
        self._members_min = members_min
        self._goes_on = goes_on
        self._recent = deque[Totals](maxlen=COUNTED_POLLS)
        self._enough_at = now
        self._period_s = period_s or FIRST_PERIOD_S
        self._timely_s = FIRST_PERIOD_S  # The shortest period in which most answers arrive.
        self._stated_s = 0.0
        self._sums_at = deque[float](maxlen=STATED_ROUNDS + 1)  # The latest polls that summed.

    def begin_round(
        self, now: float, *, steps: float, period_s_min: float, period_s_max: float
    ) -> float:
        """Return the period in which members take `steps`. The lower bound has priority."""
        if self.stage is Stage.SUM:
            self._period_s = max(period_s_min, min(period_s_max, self._wanted_period_s(steps)))
            self._stated_s = self._period_s
            self._sums_at.append(now)
        else:
            self._stated_s = min(period_s_max, max(self._timely_s, self._period_s))
        self.poll_at = now + self._stated_s
        return self._stated_s

    def _wanted_period_s(self, wanted_steps: float) -> float:
        steps = self.totals.header.steps
        wanted_s = self._period_s
        if steps and len(self._sums_at) > STATED_ROUNDS:  # The first sum holds a backlog.
            round_s = (self._sums_at[-1] - self._sums_at[0]) / STATED_ROUNDS
            wanted_s = round_s * wanted_steps / steps
        factor = max(wanted_s, self.totals.interval_s) / self._period_s
        factor = min(PERIOD_CHANGE_MAX, max(1 / PERIOD_CHANGE_MAX, factor))
        return max(self._timely_s, factor * self._period_s)

    def end_round(self, totals: Totals, now: float, *, period_s_max: float) -> None:
        """Record the answers to a poll, and choose the stage of the next."""
        self._recent.append(totals)
        self.totals = self._with_recent_counts(totals)
        is_hasty = totals.late > LATE_FRACTION_MAX * totals.members
        is_hasty &= self._stated_s < period_s_max
        self._timely_s = LATE_GROWTH * self._stated_s if is_hasty else TIMELY_DECAY * self._timely_s

        needed = members_to_go_on(self._members_min) if self._goes_on else self._members_min
        if self.totals.members >= needed:
            self._enough_at = now
            self._goes_on = True
            self._enter(Stage.SUM, now)
        elif now >= self._enough_at + END_S and not is_hasty:  # More time may show more members.
            self._enter(Stage.END, now)

    def _with_recent_counts(self, totals: Totals) -> Totals:
        recent = self._recent
        samples = max(each.samples for each in recent)
        # A member whose answers are always late may never be counted, but its updates arrive.
        contributed = sum(each.contributed for each in recent) / COUNTED_POLLS
        factor = max(1.0, contributed / samples) if samples >= 1 else 1.0
        return replace(
            totals,
            members=round(factor * max(each.members for each in recent)),
            contributors=round(factor * max(each.contributors for each in recent)),
            samples=factor * samples,
        )

    def _enter(self, stage: Stage, now: float) -> None:
        if stage is not self.stage:
            self.stage = stage
            self.poll_at = now
