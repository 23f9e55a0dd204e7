"""Isolation: times in which this node was short of peers for long, so that it and others may lack
each other's models.

Owns the clock of that only. A node is short of peers when it has none, or fewer than it wants while
it knows members that it can't reach. A lost link that is soon replaced is no isolation.
"""

from __future__ import annotations

from p2pnode.protocols.wire.limits import Limits

FOREVER = float("inf")


class IsolationTimer:
    """Timer of this node's last isolation. Times are seconds of the driver's clock."""

    def __init__(self, limits: Limits, since: float) -> None:
        """Begin without peers: short of them since `since`."""
        self._least_s = limits.apart_s_min
        self._since = since  # FOREVER while the node has enough peers
        self._from = self._until = -FOREVER  # the last isolation that is over

    def look(self, short: bool, now: float) -> None:
        """Record whether the node is short of peers now."""
        if not short and self.lasting_s(now):
            self._from = self._since
            self._until = now
        self._since = min(self._since, now) if short else FOREVER

    def lasting_s(self, now: float) -> float:
        """Return how long the present isolation has lasted; 0 without one."""
        lasted_s = now - self._since
        return lasted_s if lasted_s >= self._least_s else 0.0

    def after(self, at: float, now: float) -> bool:
        """Return True if the node was isolated between `at` and `now` for long enough to count."""
        return max(now - max(self._since, at), self._until - max(self._from, at)) >= self._least_s
