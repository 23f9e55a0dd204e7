"""Summarize a swarm whose updates are added up in the network, from the totals of its polls.

Totals describe only the mean member. The aggregator's entries stand for all, so their headers say
nothing more.
"""

from p2pnode.protocols.api.jobs import Aggregated, Terms
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.summary import (
    SHARE_MIN,
    Share,
    Speed,
    SwarmSummary,
    SwarmView,
    VariateHolders,
    bounded_scale,
)
from p2pnode.protocols.wire.identity import LogId, PeerId


class TotalsView(SwarmView):
    """See `SwarmView`.

    Args:
        steps: Those of this member before the first round that is aggregated.

    Attributes:
        totals: Those of the latest round.
    """

    def __init__(self, steps: int) -> None:
        self.totals = Aggregated()
        self._speed = Speed()
        self._round_steps = 0  # Of the other members.
        self._polled_step = steps

    def begin_round(self, terms: Terms, steps: int) -> None:
        totals = terms.polled
        polls = totals.poll - self.totals.poll if self.totals.poll else min(1, totals.poll)
        self.totals = totals
        self._round_steps = totals.steps or steps - self._polled_step
        self._speed.add_updates(self._round_steps, polls)
        if polls:
            self._polled_step = steps

    def record_updates(
        self, author: PeerId, header: UpdateHeader, updates: float, *, steps: int
    ) -> None:
        """The totals account for them."""

    @property
    def peers(self) -> int:
        return max(0, self.totals.members - 1)

    @property
    def votes(self) -> int:
        return self.peers if self.totals.votes else 0

    @property
    def usual_samples(self) -> int:
        return self.totals.usual_samples

    def weight_of(self, own: UpdateHeader) -> float:
        """Return this member's averaging weight."""
        totals = self.totals
        if not self.peers:
            return 1.0
        amount = float(own.samples)
        if own.gradient_scale and totals.gradient_scale:
            amount *= bounded_scale(own.gradient_scale, totals.gradient_scale)
        return amount / (amount + max(self.peers, totals.samples - own.samples))

    def summarize(self, own: UpdateHeader) -> SwarmSummary:
        weight = self.weight_of(own)
        others = 1 - weight
        steps = max(1, own.steps)
        their_steps = self._round_steps or steps
        self._speed.add_own_update(own.steps)
        summary = SwarmSummary(
            members=1 + self.peers,
            weight=weight,
            effective_members=1 / (weight**2 + others**2 / max(1, self.peers)),
            usual_steps=max(1 / (weight / steps + others / their_steps), their_steps / 2),
            by_weight=self._share(own.steps, weight),
            by_speed=self._share(own.steps, weight / (weight + others / self._speed.ratio)),
        )
        self._speed.new_steps = 0.0
        return summary

    def _share(self, steps: int, fraction: float) -> Share:
        own = max(SHARE_MIN, fraction)
        return Share(fraction=own, swarm_steps=own * steps + (1 - fraction) * self._speed.new_steps)

    def follow_variates(self, own: UpdateHeader) -> VariateHolders:
        return _PooledVariates(self, own)

    def count_members(self, terms: Terms) -> int:
        return terms.polled.members

    def count_recent(self, samples: int, steps: int) -> tuple[int, int]:
        return self.totals.members, self.totals.samples

    def strides(self, terms: Terms) -> list[float]:
        return [terms.polled.stride] if terms.polled.stride else []

    def age(self, steps: int, authors: int) -> int:
        return max(steps, self.totals.total_steps)


class _PooledVariates(VariateHolders):
    """Uses the totals of this member's last update, so all scale a part and its sum alike."""

    has_returning_updates = True

    def __init__(self, view: TotalsView, own: UpdateHeader) -> None:
        self._view = view
        self._totals = view.totals
        self._weight = view.weight_of(own)

    @property
    def weight(self) -> float:
        return max(SHARE_MIN, self._weight)

    @property
    def usual_steps(self) -> float:
        return self._totals.steps

    def begin_update(self, own: UpdateHeader) -> float:
        earlier = self._totals
        self._totals = self._view.totals
        self._weight = self._view.weight_of(own)
        return self._totals.lost_weight - earlier.lost_weight

    def record_update(self, log: LogId, header: UpdateHeader) -> float:
        return 1 - self.weight
