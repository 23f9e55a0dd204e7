"""Keep the ranks of a distributed job identical, although only rank 0 has a learner.

The learner only requests its changes. They are broadcast after the exchange, and all ranks apply
them at the same step.
"""

from collections import deque
from collections.abc import Callable
from enum import IntEnum

import torch

from p2pnode.learning.changes import Changes
from p2pnode.learning.hooks.optimizer_hook import Correction
from p2pnode.learning.running_statistics import RunningStatistics
from p2pnode.loop.distributed.ranks import Ranks, placed_like
from p2pnode.loop.host.changes import broadcast_changes
from p2pnode.loop.host.parameters import SharedParameters
from p2pnode.loop.host.unshared import UnsharedTensors
from p2pnode.protocols.api.jobs import PooledStatistics
from p2pnode.protocols.encoding.tensors import Model, local_part


class _Change(IntEnum):
    """A change to the model that rank 0 broadcasts."""

    NONE = 0
    REPLACE = 1
    ADD_CHANGES = 2


class RankSync:
    """The changes that rank 0 has yet to broadcast."""

    def __init__(
        self, ranks: Ranks, parameters: SharedParameters, unshared: UnsharedTensors
    ) -> None:
        self.ranks = ranks
        self._parameters = parameters
        self._unshared = unshared
        self._change = _Change.NONE
        self._changes: Changes = {}
        self._replacement: Model | None = None
        self._corrections: deque[Correction] = deque(maxlen=1)
        self._statistics = PooledStatistics()  # As they were broadcast last.

    # Called on rank 0

    def request_changes(self, changes: Changes) -> None:
        """Each parameter may change once in an exchange."""
        self._change = _Change.ADD_CHANGES
        self._changes |= changes

    def request_replacement(self, state: Model) -> None:
        self._change = _Change.REPLACE
        self._replacement = state

    def request_correction(self, correction: Correction) -> None:
        self._corrections.append(correction)

    def drop_correction(self) -> None:
        self._corrections.clear()

    # Collective calls

    def exchange(self, run: Callable[[], object]) -> None:
        """Call `run`, which has work only on rank 0, and apply its changes to the weights."""
        with self._parameters.gathering():
            self._unshared.gather()
            run()
        self._broadcast_change()

    def has_correction(self) -> bool:
        """Return True if rank 0 has requested a correction."""
        return bool(self.ranks.broadcast_int(len(self._corrections)))

    def broadcast_correction(self) -> Correction:
        """Return that correction on all ranks. Each gets only its part of a sharded tensor."""
        ranks = self.ranks
        sent = self._corrections.pop() if ranks.is_leader else Correction()
        live = self._parameters.live()
        # This dtype takes half a copy, and unlike float16 it can hold the drift of a small step.
        like = {
            name: torch.empty((), dtype=torch.bfloat16, device=value.device).expand(value.shape)
            for name in ranks.broadcast_names(sent.drift, among=list(live))
            for value in [live[name]]
        }
        received = ranks.broadcast_state(sent.drift if ranks.is_leader else None, like)
        drift = {name: local_part(placed_like(value, live[name])) for name, value in received}
        return Correction(drift)

    def statistics_of_rank_zero(
        self, statistics: RunningStatistics, pooled: PooledStatistics
    ) -> PooledStatistics:
        """Return the `pooled` of rank 0. The other ranks also keep them in `statistics`."""
        if self.ranks.broadcast_int(int(pooled != self._statistics)):
            data = self.ranks.broadcast_bytes(bytes([pooled.is_frozen]) + pooled.values)
            self._statistics = PooledStatistics(data[1:], is_frozen=bool(data[0]))
            if not self.ranks.is_leader:
                statistics.receive(self._statistics)
        return self._statistics

    def _broadcast_change(self) -> None:
        ranks = self.ranks
        change = _Change(ranks.broadcast_int(self._change))
        changes = self._changes if ranks.is_leader else None
        replacement = self._replacement
        self._change = _Change.NONE
        self._changes = {}
        self._replacement = None
        match change:
            case _Change.ADD_CHANGES:
                if received := broadcast_changes(ranks, changes, like=self._parameters.live()):
                    self._parameters.add(received)
            case _Change.REPLACE:
                self._parameters.load(replacement)
                self._unshared.repair()
