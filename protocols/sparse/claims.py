"""Keep the entry counts that a peer's checkpoint claims out of the learning-rate schedule.

The schedule follows the number of entries (`pace.swarm_age`), but nobody signs a checkpoint's
counts. So a count is believed only once its author has confirmed it, by signing the next entry of
that log. An honest author that is training does so within a round. A member that has never trained
with a peer has nothing else to go by, and believes all counts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from p2pnode.protocols.wire.identity import LogId


class ClaimedCounts:
    """Applies the rules in the module docstring. Set `has_had_peers` in a round with peers."""

    def __init__(self) -> None:
        self.has_had_peers = False
        self._limits: dict[LogId, int] = {}  # The believed count of each unconfirmed log.

    def believed(self, counts: Mapping[LogId, int]) -> dict[LogId, int]:
        """Return the counts of a sum without unconfirmed claims."""
        limited = {log: min(count, self._limits.get(log, count)) for log, count in counts.items()}
        return {log: count for log, count in limited.items() if count}

    def on_adopted(self, before: Mapping[LogId, int], claimed: Mapping[LogId, int]) -> None:
        """Record that a checkpoint has replaced a sum with the counts `before`."""
        if self.has_had_peers:
            known = self.believed(before)
            limits = {log: known.get(log, 0) for log in claimed}
            self._limits = {log: limit for log, limit in limits.items() if claimed[log] > limit}

    def confirm(self, logs: Iterable[LogId]) -> None:
        """Record that signed entries have continued these logs."""
        for log in logs:
            self._limits.pop(log, None)

    def state_dict(self) -> dict[str, Any]:
        """Return the state as JSON."""
        limits = {log.hex(): limit for log, limit in self._limits.items()}
        return {"has_had_peers": self.has_had_peers, "count_limits": limits}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self.has_had_peers = state.get("has_had_peers", False)
        limits = state.get("count_limits", {})
        self._limits = {LogId(bytes.fromhex(log)): limit for log, limit in limits.items()}
