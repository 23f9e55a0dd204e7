"""Decide whose polls a member follows, and when it claims the aggregator's role itself.

There are no terms and no votes. A member follows the best claim whose polls keep coming, and claims
the role if none do. Rival polls meet in the overlay, where the better one replaces the other. A
claim begins by counting, and any that already sums is better. So a newcomer displaces nobody.

The ledger shows whether a claim is true. A member that polls but does not publish is ignored for a
while. Nobody is penalized for that, because relays can't know.
"""

import math
from dataclasses import dataclass

from p2pnode.protocols.aggregation.messages import Poll, SignedPoll, Stage
from p2pnode.protocols.api.turn import Randomness
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.wire.identity import LogId, PeerId
from p2pnode.protocols.wire.limits import remember

# In periods, and a second more for jitter. Members give an aggregator up before any claims its
# role.
LIVE_PERIODS = 1.25
CLAIM_PERIODS = 1.75
JITTER_S = 1.0
WEAK_DELAY_S = 3.0  # By then, another member's claim has arrived.
# An aggregator has stalled if it has published nothing for this many polls, and for this long.
STALL_POLLS = 4
STALL_S = 20.0
DISTRUST_S = 3600.0
CLAIMS_MAX = 256  # That are remembered.


@dataclass(slots=True)
class _Promise:
    """The polls that an author has sent since `since`, while it had `entries` entries."""

    entries: int
    since: float
    polls: int = 0


class Election:
    """Applies the rules in the module docstring for one member.

    Attributes:
        latest: The last poll that this member has followed. It may be its own.
        period_s: That poll's period, as far as this member believes it.
    """

    def __init__(self, ledger: Ledger, randomness: Randomness) -> None:
        self.latest: SignedPoll | None = None
        self.period_s = 0.0
        self._ledger = ledger
        self._randomness = randomness
        self._heard_at = -math.inf
        self._numbers: dict[LogId, int] = {}  # Of each log's last poll that was followed.
        self._promises: dict[PeerId, _Promise] = {}
        self._delay_s = 0.0
        self._wanted_since = math.inf

    @property
    def live_until(self) -> float:
        """The time at which the aggregator is given up, unless it polls again."""
        return self._heard_at + LIVE_PERIODS * self.period_s + JITTER_S / 2

    def leader(self, now: float) -> SignedPoll | None:
        """Return the latest poll, unless its aggregator has been given up."""
        return self.latest if now < self.live_until else None

    def is_known(self, poll: Poll) -> bool:
        """Return True if this poll or a later one of its log has been followed."""
        return poll.number <= self._numbers.get(poll.log, -1)

    def better_than(self, poll: Poll, now: float) -> SignedPoll | None:
        """Return the latest poll of another aggregator that is to be followed instead, if any."""
        leader = self.leader(now)
        if leader is None or leader.poll.log == poll.log:
            return None
        return leader if _rank(leader.poll) > _rank(poll) else None

    def is_credible(self, poll: Poll, now: float, *, expects_entries: bool) -> bool:
        """Count a new poll. Return False, and give its author up, if that has stalled."""
        entries = sum(self._ledger.author_counts(poll.author).values())
        promise = self._promises.get(poll.author)
        if promise is None or entries > promise.entries or now > promise.since + DISTRUST_S:
            promise = _Promise(entries, now)
        remember(self._promises, poll.author, promise, CLAIMS_MAX)
        if promise.polls >= STALL_POLLS and now >= promise.since + STALL_S:
            if self.latest is not None and self.latest.poll.author == poll.author:
                self.give_up()
            return False
        if not promise.polls:
            promise.since = now
        promise.polls += expects_entries
        return True

    def follow(self, signed: SignedPoll, period_s: float, now: float) -> None:
        """Make a poll the latest."""
        self.latest = signed
        self.period_s = period_s
        self._heard_at = now
        remember(self._numbers, signed.poll.log, signed.poll.number, CLAIMS_MAX)

    def give_up(self) -> None:
        """Expect no further poll of the latest aggregator."""
        self._heard_at = -math.inf
        self._wanted_since = math.inf

    def want_role(self, is_wanted: bool, now: float, *, is_weak: bool) -> None:
        """State whether this member would claim the role if it were free."""
        if not is_wanted:
            self._wanted_since = math.inf
        elif self._wanted_since == math.inf:
            self._wanted_since = now
            self._delay_s = self._randomness.uniform(0, JITTER_S) + WEAK_DELAY_S * is_weak

    @property
    def claim_at(self) -> float:
        """The time at which this member claims the role, or infinity."""
        silent_at = self._heard_at + CLAIM_PERIODS * self.period_s + JITTER_S
        return max(silent_at, self._wanted_since) + self._delay_s


def _rank(poll: Poll) -> tuple[bool, bool, LogId]:
    return poll.stage is Stage.SUM, not poll.is_weak, poll.log
