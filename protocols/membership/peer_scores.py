"""Penalty points of peers, which fade with time.

Every `RemoteError` adds points to a peer. They halve every `penalty_half_life_s`, so an honest peer
recovers from a bad hour. At `penalty_graylist` points a peer's link is closed, and it isn't let in.
Points outlive the connection (gossipsub v1.1 § "score retention"). They are never gossiped, so no
peer can smear another. The table is bounded: the lowest scores are forgotten first.
"""

from __future__ import annotations

import math

from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits

_FORGOTTEN = 0.5  # points below which a peer is as good as new


class PeerScores:
    """Peer scores of one node."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        # Points, when they were counted, and the last reason.
        self._points: dict[PeerId, tuple[float, float, str]] = {}

    def points(self, peer: PeerId, now: float) -> float:
        """Return the penalty points of `peer` at `now` (seconds)."""
        if peer not in self._points:
            return 0.0  # the usual case
        points, at, _ = self._points[peer]
        return points * math.exp2(-max(0.0, now - at) / self._limits.penalty_half_life_s)

    def why(self, peer: PeerId) -> str:
        """Return the reason why `peer` is graylisted, with its last fault if known."""
        reason = self._points[peer][2] if peer in self._points else ""
        return f"too many faults lately; the last: {reason}" if reason else "too many faults lately"

    def penalise(self, peer: PeerId, penalty: float, now: float, reason: str = "") -> None:
        """Add points."""
        points = self.points(peer, now) + penalty
        self._points.pop(peer, None)
        self._points[peer] = points, now, reason
        if len(self._points) > self._limits.scores_max:
            self._forget(now)

    def graylisted(self, peer: PeerId, now: float) -> bool:
        """Return True if to keep `peer` out at `now`."""
        return self.points(peer, now) >= self._limits.penalty_graylist

    def memory(self, now: float) -> tuple[tuple[PeerId, float], ...]:
        """Return the points that count at `now`, to be saved: a restart of this node must not clear
        them.
        """
        counted = ((peer, self.points(peer, now)) for peer in self._points)
        return tuple((peer, points) for peer, points in counted if points >= _FORGOTTEN)

    def _forget(self, now: float) -> None:
        ranked = sorted(self._points, key=lambda peer: (self.points(peer, now), peer))
        surplus = len(ranked) - self._limits.scores_max
        for place, peer in enumerate(ranked):
            if place < surplus or self.points(peer, now) < _FORGOTTEN:
                del self._points[peer]
