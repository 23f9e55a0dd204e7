"""Sign this node's entries in batches, and publish them.

Entries need not be durable before they are published: each start begins a new log, and peers return
whatever a crash has lost of the old log.
"""

from __future__ import annotations

import math

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.broadcast import Broadcast
from p2pnode.protocols.ledger.changes import ChangeDispatcher
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.peer_state import NEVER
from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.wire.identity import Identity


class Publisher:
    """Publishes entries once they fill a batch or have waited for `batch_wait_s`.

    Attributes:
        published_at: When this node last published, or `NEVER`.
    """

    def __init__(
        self,
        ledger: Ledger,
        identity: Identity,
        settings: LedgerSettings,
        *,
        broadcast: Broadcast,
        changes: ChangeDispatcher,
        now: float,
    ) -> None:
        self._ledger = ledger
        self._identity = identity
        self._settings = settings
        self._broadcast = broadcast
        self._changes = changes
        self._pushed_log = ledger.own_log
        self._waiting_since = now
        self.published_at = NEVER

    @property
    def deadline(self) -> float:
        """When the unpublished entries must be published, or infinity if there are none."""
        if not self._ledger.unpublished:
            return math.inf
        return self._waiting_since + self._settings.batch_wait_s

    def append(self, codes: bytes, now: float) -> None:
        """Add the entries of a finished round to the ledger."""
        if not self._ledger.unpublished:
            self._waiting_since = now
        self._ledger.append_own(codes)

    def publish(self, turn: Turn, *, flush: bool) -> None:
        """Publish all full batches, and also a partial batch if it is due or `flush` is set."""
        ledger = self._ledger
        if self._pushed_log != ledger.own_log:  # The ledger has begun a new log.
            self._pushed_log = ledger.own_log
            self._broadcast.push_own_log_to_all()

        batch_entries = self._settings.batch_entries
        count = ledger.unpublished
        if not flush and turn.now < self.deadline:
            count -= count % batch_entries
        if not count:
            return
        batches = ledger.sign(self._identity, count, batch_entries)
        self._changes.dispatch(batches, turn)
        self._waiting_since = turn.now
        self.published_at = turn.now
