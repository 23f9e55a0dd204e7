"""Find out when a starting node has what its first peers had, so that `join` may return."""

import math

from p2pnode.protocols.replication.replicator import Replicator


class CatchUpGoal:
    """The goal is fixed at a comparison, because a busy swarm always has entries under way."""

    def __init__(self, replicator: Replicator) -> None:
        self._replicator = replicator
        self._entries = math.inf

    def entries(self, now: float) -> float:
        """Return how many entries the sum must hold, or infinity while that is unknown."""
        replicator = self._replicator
        ledger = replicator.ledger
        # The source of a checkpoint counts as compared before its newer entries are known.
        has_compared = any(
            (state.is_compared and state.compare_at == math.inf)
            or (state.conflict is not None and not state.conflict.should_yield)
            for state in replicator.peer_states.values()
        )
        if not has_compared or replicator.adoption.is_needed(now):
            self._entries = math.inf
            return self._entries
        known_entries = ledger.entries + replicator.repair.missing_entries
        self._entries = min(self._entries, known_entries)
        return self._entries
