"""Penalty points of peers, which decay over time.

Every `RemoteError` adds points. They halve every `penalty_half_life_s`, so an honest peer recovers
from temporary faults. At `PENALTY_GRAYLIST` points, the peer is disconnected and refused. Points
outlive the connection, as in gossipsub v1.1. They are never gossiped, so no peer can damage
another's reputation. The table is bounded and evicts the lowest scores first.
"""

import math

from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits

_NEGLIGIBLE = 0.5  # Scores below this are forgotten.
PENALTY_GRAYLIST = 100.0  # Points at which a peer is disconnected and refused.


class PeerScores:
    """The penalty points that this node has given to its peers."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        # Points, when they were counted, and the last reason.
        self._points: dict[PeerId, tuple[float, float, str]] = {}

    def points(self, peer: PeerId, now: float) -> float:
        """Return the penalty points of `peer` at `now` (seconds)."""
        if peer not in self._points:
            return 0.0
        points, at, _ = self._points[peer]
        return points * math.exp2(-max(0.0, now - at) / self._limits.penalty_half_life_s)

    def graylist_reason(self, peer: PeerId) -> str:
        """Return the text for a graylisted peer, including its last fault if that is known."""
        reason = self._points[peer][2] if peer in self._points else ""
        return f"too many faults lately; the last: {reason}" if reason else "too many faults lately"

    def penalize(self, peer: PeerId, penalty: float, now: float, reason: str = "") -> None:
        points = self.points(peer, now) + penalty
        self._points.pop(peer, None)
        self._points[peer] = points, now, reason
        if len(self._points) > self._limits.scores_max:
            self._evict(now)

    def graylisted(self, peer: PeerId, now: float) -> bool:
        """Return True if `peer` must be kept out."""
        return self.points(peer, now) >= PENALTY_GRAYLIST

    def saved(self, now: float) -> tuple[tuple[PeerId, float], ...]:
        """Return the current points for a checkpoint, so that a restart does not clear them."""
        counted = ((peer, self.points(peer, now)) for peer in self._points)
        return tuple((peer, points) for peer, points in counted if points >= _NEGLIGIBLE)

    def _evict(self, now: float) -> None:
        ranked = sorted(self._points, key=lambda peer: (self.points(peer, now), peer))
        surplus = len(ranked) - self._limits.scores_max
        for rank, peer in enumerate(ranked):
            if rank < surplus or self.points(peer, now) < _NEGLIGIBLE:
                del self._points[peer]
