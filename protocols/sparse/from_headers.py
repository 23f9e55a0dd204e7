"""Summarize a swarm in which every member publishes, from the headers of their updates.

Headers are unverified. Medians bound the effect of a false claim, and stand in for a missing one.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median, median_low

from p2pnode.protocols.api.jobs import Terms
from p2pnode.protocols.sparse.code import UpdateHeader, stated_count
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.sparse.summary import (
    SHARE_MIN,
    Share,
    Speed,
    SwarmSummary,
    SwarmView,
    VariateHolders,
    bounded_scale,
)
from p2pnode.protocols.sparse.sync_interval import swarm_age
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of
from p2pnode.protocols.wire.limits import remember

PEERS_MAX = 4096
RECENT_UPDATES = 200  # After so many, a silent peer has left little in the model.


@dataclass(slots=True)
class _Peer:
    """What a peer's updates have stated.

    Attributes:
        total_steps: The most that any of them has stated.
        heard_at: This member's steps when the latest arrived.
    """

    header: UpdateHeader = field(default_factory=UpdateHeader)
    speed: Speed = field(default_factory=Speed)
    total_steps: int = 0
    heard_at: int = 0


_UNKNOWN = _Peer()  # Never changed.


class HeaderView(SwarmView):
    """See `SwarmView`.

    Attributes:
        is_planned: True if this member had a plan in the latest round.
    """

    usual_samples = 0

    def __init__(self, model: SparseModel) -> None:
        self.is_planned = False
        self._model = model
        self._known: dict[PeerId, _Peer] = {}
        self._present: Sequence[PeerId] = ()
        self._unnamed = 0  # Further authors, which the node only counts.
        self._has_trained = False

    def begin_round(self, terms: Terms, steps: int) -> None:
        self.is_planned = terms.plan > 0
        self._present = terms.peers
        self._unnamed = terms.authors - 1 - len(terms.peers)
        self._has_trained = True

    def record_updates(
        self, author: PeerId, header: UpdateHeader, updates: float, *, steps: int
    ) -> None:
        peer = self._known.get(author) or _Peer()
        peer.header = header
        peer.total_steps = max(peer.total_steps, header.total_steps)
        peer.heard_at = steps
        # Neither a backlog nor a dropped round shows how fast the author contributes.
        if self._has_trained and not header.is_empty:
            peer.speed.add_updates(header.steps, updates)
        remember(self._known, author, peer, PEERS_MAX)

    def _peer(self, author: PeerId) -> _Peer:
        return self._known.get(author, _UNKNOWN)

    @property
    def _contributing(self) -> list[PeerId]:
        """The present peers, without those that have dropped their latest round."""
        return [each for each in self._present if not self._peer(each).header.is_empty]

    @property
    def peers(self) -> int:
        return len(self._contributing)

    @property
    def votes(self) -> int:
        return sum(self._peer(each).header.votes for each in self._contributing)

    def summarize(self, own: UpdateHeader) -> SwarmSummary:
        authors = self._contributing
        others = [*map(self._peer, authors), *[_UNKNOWN] * self._unnamed]
        weights = _weights([own, *(peer.header for peer in others)])
        if own.steps:
            for peer in self._known.values():
                peer.speed.add_own_update(own.steps)
        speeds = [1.0, *(peer.speed.ratio for peer in others)]
        slowed = _normalized([each / speed for each, speed in zip(weights, speeds, strict=True)])
        lengths = [own.steps, *(peer.header.steps or own.steps for peer in others)]
        summary = SwarmSummary(
            members=len(weights),
            weight=weights[0],
            effective_members=1 / sum(weight**2 for weight in weights),
            usual_steps=_usual_steps(weights, lengths) if own.steps else 0.0,
            by_weight=self._share(own.steps, weights, authors),
            by_speed=self._share(own.steps, slowed, authors),
        )
        if own.steps:
            for peer in self._known.values():
                peer.speed.new_steps = 0.0
        return summary

    def _share(self, steps: int, fractions: Sequence[float], authors: Sequence[PeerId]) -> Share:
        """Too few steps would raise the momentum, so an author without a share gets this one's."""
        own = max(SHARE_MIN, fractions[0])
        by_author = dict(zip(authors, fractions[1:], strict=False))
        total = own * steps
        for author, peer in self._known.items():
            total += by_author.get(author, own) * peer.speed.new_steps
        return Share(fraction=own, swarm_steps=total)

    def peer_weights(self, own: UpdateHeader) -> dict[PeerId, float]:
        """Return the peers' averaging weights, exactly as all members compute them."""
        authors = self._contributing
        stated = UpdateHeader(samples=stated_count(own.samples), gradient_scale=own.gradient_scale)
        weights = _weights([stated, *(self._peer(each).header for each in authors)])
        return dict(zip(authors, weights[1:], strict=True))

    def follow_variates(self, own: UpdateHeader) -> VariateHolders:
        return _PeerVariates(self, own, me=author_of(self._model.log))

    def count_members(self, terms: Terms) -> int:
        return terms.authors

    def count_recent(self, samples: int, steps: int) -> tuple[int, int]:
        """That includes the peers that have left in the latter half of this member's steps."""
        recent = {
            author
            for author, peer in self._known.items()
            if steps - peer.heard_at <= min(steps / 2, RECENT_UPDATES * peer.header.steps)
        }
        headers = [self._peer(author).header for author in recent.union(self._present)]
        counts = [header.samples for header in headers if not header.is_empty]
        return 1 + len(counts), samples + sum(counts)

    def strides(self, terms: Terms) -> list[float]:
        """They are those of the peers that train, or of all peers if the others are idle."""
        authors = terms.peers or (tuple(self._known) if terms.links else ())
        return [stride for each in authors if (stride := self._peer(each).header.stride)]

    def age(self, steps: int, authors: int) -> int:
        stated = [peer.total_steps for peer in self._known.values()]
        return swarm_age(self._model.code, self._model.counts, steps, authors, stated)


class _PeerVariates(VariateHolders):
    """A peer has lost its variate if it has left, begun another log, or stopped correcting."""

    has_returning_updates = False

    def __init__(self, view: HeaderView, own: UpdateHeader, *, me: PeerId) -> None:
        self._view = view
        self._me = me
        self._is_planned = view.is_planned
        self._weights = view.peer_weights(own)
        self._steps: dict[PeerId, int] = {}  # In each author's latest update.
        self._logs: dict[PeerId, LogId] = {}  # Of each peer's latest update.
        self._restarted: set[PeerId] = set()  # Since this member's last update.

    @property
    def weight(self) -> float:
        return max(SHARE_MIN, 1 - sum(self._weights.values()))

    @property
    def usual_steps(self) -> float:
        own_weight = self.weight
        weights = [self._weights.get(author, own_weight) for author in self._steps]
        steps = list(self._steps.values())
        usual = _usual_steps(weights, steps)
        # Only the rounds of a planned run differ in steps by design.
        return usual if self._is_planned else min(usual, median_low(steps))

    def begin_update(self, own: UpdateHeader) -> float:
        weights = self._view.peer_weights(own)
        lost = (self._logs.keys() - weights.keys()) | self._restarted
        lost_weight = sum(weight for peer, weight in self._weights.items() if peer in lost)
        self._weights = weights
        self._logs = {peer: log for peer, log in self._logs.items() if peer in weights}
        self._restarted.clear()
        self._steps = {peer: steps for peer, steps in self._steps.items() if peer in weights}
        self._steps[self._me] = own.steps
        return lost_weight

    def record_update(self, log: LogId, header: UpdateHeader) -> float:
        author = author_of(log)
        if not header.is_corrected:
            if self._logs.pop(author, None) is not None:
                self._restarted.add(author)
            return 0.0
        self._steps[author] = header.steps
        if author != self._me and self._logs.setdefault(author, log) != log:
            self._restarted.add(author)
            self._logs[author] = log
        return self._weights.get(author, 0.0)  # A newcomer has no weight yet.


def _weights(headers: Sequence[UpdateHeader]) -> list[float]:
    counts = _with_unknown_as_median([header.samples for header in headers])
    scales = _with_unknown_as_median([header.gradient_scale for header in headers])
    usual = math.exp(median(map(math.log, scales)))
    pairs = zip(counts, scales, strict=True)
    return _normalized([count * bounded_scale(scale, usual) for count, scale in pairs])


def _with_unknown_as_median(claims: Sequence[float]) -> list[float]:
    """A claim of 0 is unknown. If all are, they count as equal."""
    usual = median(filter(None, claims)) if any(claims) else 1.0
    return [claim or usual for claim in claims]


def _normalized(weights: Sequence[float]) -> list[float]:
    total = sum(weights)
    return [weight / total for weight in weights]


def _usual_steps(weights: Sequence[float], steps: Sequence[int]) -> float:
    """Return the weighted harmonic mean, but at least half of the median."""
    mean = sum(weights) / sum(weight / each for weight, each in zip(weights, steps, strict=True))
    return max(mean, median(steps) / 2)
