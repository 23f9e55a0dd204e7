"""Keep a node that is new to a trained swarm from answering with its untrained weights."""

import asyncio
import logging
import time
from collections.abc import Callable

from p2pnode.errors import with_hints
from p2pnode.node.reporting.reports import has_training
from p2pnode.node.startup.patience import (
    CONNECT_S_MAX,
    CONNECT_S_MIN,
    POLL_INTERVAL_S,
    count_chunks,
)
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.rounds.status import LedgerStatus

log = logging.getLogger(__name__)

UNTRAINED = with_hints(
    "answering without the swarm's model, which has not arrived",
    "`status().alerts` and `p2pnode doctor` show why",
)


class FirstModel:
    """Waits for the swarm's model for as long as that is on its way, and otherwise warns once.

    Args:
        snapshot: Returns the core's status.
        is_expected: False if this node has started the run, so that no peer can be further.
        knows_swarm: False if it may be the first node of an open swarm, whose own steps then count.
    """

    def __init__(
        self, snapshot: Callable[[], CoreStatus], *, is_expected: bool, knows_swarm: bool
    ) -> None:
        self._knows_swarm = knows_swarm
        self._snapshot = snapshot
        self._is_awaited = is_expected and not has_training(snapshot())
        self._has_warned = False
        self._linked_at: float | None = None
        self._started_at = self._advanced_at = time.monotonic()
        self._progress = (0, 0, 0, 0)

    async def wait(self) -> None:
        """Return once the node holds what its peers had, or can't get that now."""
        while self._is_awaited:
            core = self._snapshot()
            self._follow(core)
            if self._has_arrived(core):
                self._is_awaited = False
            elif self._is_on_its_way(core):
                await asyncio.sleep(POLL_INTERVAL_S)
            elif has_training(core) and not self._knows_swarm:
                self._is_awaited = False
            else:
                if not self._has_warned:
                    self._has_warned = True
                    log.warning(UNTRAINED)
                return

    def _follow(self, core: CoreStatus) -> None:
        now = time.monotonic()
        if core.active_count and self._linked_at is None:
            self._linked_at = now
        ledger = core.of(LedgerStatus) or LedgerStatus()
        progress = (core.active_count, ledger.missing, ledger.pending, count_chunks(core.fetching))
        if progress != self._progress:
            self._progress = progress
            self._advanced_at = now

    def _has_arrived(self, core: CoreStatus) -> bool:
        if (ledger := core.of(LedgerStatus)) is not None:
            return ledger.caught_up
        gossip = core.of(GossipStatus) or GossipStatus()
        if gossip.merges:
            return True
        if self._linked_at is None or core.fetching or gossip.offers_known or gossip.models_ready:
            return False
        return (
            time.monotonic() > self._linked_at + CONNECT_S_MIN
        )  # Its peers have nothing to offer.

    def _is_on_its_way(self, core: CoreStatus) -> bool:
        if core.active_count:
            return time.monotonic() < self._advanced_at + CONNECT_S_MAX
        return time.monotonic() < self._started_at + CONNECT_S_MIN
