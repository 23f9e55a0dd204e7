"""Decide when a member leads a refit.

| Occasion | The model is | It is served |
|---|---|---|
| the end of an epoch, or of the run | the current one | until the next update |
| a rest in an open-ended run | the current one | until the next refit |
| every few rounds of such a run, if the members' data differ | that of one moment | likewise |
| each quarter of a planned run, if the data differ | likewise | only if members stay away |

Tasks in an open-ended run have a comparison in each interval without a refit.

Each member waits a random time first, so that even a large swarm has few rival leaders.
"""

import math
from hashlib import sha256
from typing import Protocol

from p2pnode.protocols.api.jobs import PooledStatistics
from p2pnode.protocols.api.model_state import Pace
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.records.running_statistics import QUIET_PART
from p2pnode.protocols.refit.subject import Subject

END_S = 0.1  # The members' last updates may still be on their way.
REST_S = 1.0
# A paused member can't tell a rest from the gap between two updates. So it waits this many times as
# long after each refit that an update has made void.
REST_GROWTH = 4.0
REST_S_MAX = 256.0
# The rounds between two refits, which are a fraction of the run so far, within these limits.
AGE_FRACTION = 1 / 4
ROUNDS_MIN = 8
ROUNDS_MAX = 64
MISSES_MAX = 3  # Each refit in a row that changes nothing doubles that interval.
PLAN_PARTS = 4
PLAN_WAIT = 0.005  # The unit of the random wait, as a fraction of the plan.
LIFETIME_INTERVALS = 2  # After these, a fitted model is given up even without a new one.


class Rounds(Protocol):
    """What a refit reads of `rounds.Rounds`."""

    @property
    def pace(self) -> Pace: ...

    @property
    def statistics(self) -> PooledStatistics: ...

    @property
    def is_paused(self) -> bool: ...

    @property
    def has_finished(self) -> bool: ...

    @property
    def authors(self) -> int: ...

    @property
    def members(self) -> int: ...

    @property
    def is_swarm_training(self) -> bool: ...

    @property
    def may_keep_model(self) -> bool: ...


class Occasions:
    """Applies the rules in the module docstring for one member."""

    def __init__(
        self, subject: Subject, rounds: Rounds, context: ModeContext, *, update_entries: int
    ) -> None:
        self._subject = subject
        self._rounds = rounds
        self._context = context
        self._update_entries = update_entries
        self._changed_at = context.now
        self._fitted_entries = subject.entries
        self._refit_entries = subject.entries  # Like the former, but without comparisons.
        self._rest_s = REST_S
        self._misses = 0
        self._is_repeating = False
        self._position = 0.0  # This member's fraction of its plan.
        self._fitted_position = 0.0
        self._draw = 0.0
        self.on_fit_begun(b"")

    @property
    def round_entries(self) -> int:
        """About the number of entries in one round of the swarm."""
        return self._update_entries * self._rounds.authors

    def on_model_changed(self, now: float) -> None:
        """Record that there is another shared model."""
        self._changed_at = now

    def on_trained(self, steps: int) -> None:
        """Record this member's number of steps."""
        self._rest_s = REST_S
        if plan := self._rounds.pace.plan:
            self._position = max(self._position, steps / plan)

    def on_fit_begun(self, fit: bytes) -> None:
        """Begin the interval again, with another random wait."""
        digest = sha256(self._context.identity.peer + fit).digest()
        self._draw = int.from_bytes(digest[:4]) / (1 << 32)
        self._fitted_entries = self._subject.entries
        self._fitted_position = self._position

    def on_result_lost(self) -> None:
        """End the interval at once, unless that has happened since the last result.

        Otherwise a member whose link broke during a refit would serve an older model than the rest.
        """
        if not self._is_repeating:
            self._is_repeating = True
            self._fitted_entries -= int(self._interval_rounds * self.round_entries)

    def on_outdated(self) -> None:
        """Record that the model has changed during this member's refit of it."""
        self._rest_s = min(REST_S_MAX, REST_GROWTH * self._rest_s)

    def on_refit_ended(self, *, is_useful: bool) -> None:
        """Record the result of a refit."""
        self._refit_entries = self._fitted_entries
        self._is_repeating = False
        self._misses = 0 if is_useful else min(MISSES_MAX, self._misses + 1)

    @property
    def copy_expires_at(self) -> int:
        """The number of ledger entries from which a model that is fitted now is too old."""
        rounds = LIFETIME_INTERVALS * (self._interval_rounds + math.log1p(self._members))
        return self._subject.entries + int(rounds * self.round_entries)

    @property
    def _is_at_rest(self) -> bool:
        """True if nobody seems to train in an open-ended run."""
        rounds = self._rounds
        return rounds.is_paused and not (rounds.pace.has_end or rounds.is_swarm_training)

    @property
    def current_model_at(self) -> float:
        """The time from which this member would lead a refit of its current model."""
        rounds = self._rounds
        if rounds.pace.have_all_stopped and rounds.has_finished:
            return self._changed_at + END_S * (1 + self._wait)
        if not self._is_at_rest:
            return math.inf
        new_rounds = (self._subject.entries - self._refit_entries) / self.round_entries
        if self._misses and 0 < new_rounds < ROUNDS_MIN << self._misses:
            return math.inf  # Otherwise each brief waking would cost another futile refit.
        return self._changed_at + self._rest_s * (1 + self._wait)

    @property
    def is_interval_over(self) -> bool:
        """True if this member would lead a refit while training goes on."""
        rounds = self._rounds
        if rounds.is_paused or (rounds.pace.has_end and not rounds.pace.plan):
            return False
        is_measuring = rounds.statistics.values and not rounds.statistics.is_frozen
        if is_measuring and not QUIET_PART[0] <= self._position < QUIET_PART[1]:
            return False  # The members would fit the layer with different statistics.
        if rounds.pace.plan:
            return self._is_part_over
        due = self._interval_rounds + self._wait
        return self._subject.entries - self._fitted_entries >= due * self.round_entries

    @property
    def is_refit_due(self) -> bool:
        """False if the last refits were futile, so that this interval has at most a comparison."""
        if self._rounds.pace.plan or not self._misses:
            return True
        due = self._interval_rounds * (1 << self._misses) + self._wait
        return self._subject.entries - self._refit_entries >= due * self.round_entries

    @property
    def _is_part_over(self) -> bool:
        """A refit at the end of an epoch shortly before counts too."""
        parts = math.floor(PLAN_PARTS * (self._position - PLAN_WAIT * self._wait))
        is_recent = PLAN_PARTS * self._fitted_position > parts - 0.5
        return 0 < parts < PLAN_PARTS and not is_recent

    @property
    def _interval_rounds(self) -> float:
        age = self._subject.entries / self.round_entries
        return min(ROUNDS_MAX, max(ROUNDS_MIN, AGE_FRACTION * age))

    @property
    def _wait(self) -> float:
        """Whatever the size of the swarm, about two members draw less than 1."""
        return math.log1p(self._draw * self._members)

    @property
    def _members(self) -> int:
        return max(self._rounds.members, 1 + len(self._context.active))
