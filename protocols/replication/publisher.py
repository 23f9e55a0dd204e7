"""Sign this node's entries in batches.

Entries need not be durable before they are published: each start begins a new log, and peers return
whatever a crash has lost of the old log.
"""

import math
from collections.abc import Sequence

from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.replication.peer_state import NEVER
from p2pnode.protocols.wire.entries import SignedBatch
from p2pnode.protocols.wire.identity import Identity

# A young log waits only this fraction of its age, so that peers can soon count its author.
WAIT_PER_AGE = 0.5


class Publisher:
    """Publishes entries once they fill a batch or have waited for up to `batch_wait_s`.

    Attributes:
        published_at: When this node last published, or `NEVER`.
    """

    def __init__(
        self,
        ledger: Ledger,
        identity: Identity,
        settings: LedgerSettings,
        now: float,
    ) -> None:
        self._ledger = ledger
        self._identity = identity
        self._settings = settings
        self._waiting_since = now
        self._first_entry_at = math.inf
        self.published_at = NEVER

    @property
    def deadline(self) -> float:
        """When the unpublished entries must be published, or infinity if there are none."""
        if not self._ledger.unpublished:
            return math.inf
        age_s = max(0.0, self._waiting_since - self._first_entry_at)
        return self._waiting_since + min(self._settings.batch_wait_s, WAIT_PER_AGE * age_s)

    def append(self, codes: bytes, now: float) -> None:
        """Add the entries of a finished round to the ledger."""
        if not self._ledger.unpublished:
            self._waiting_since = now
        self._first_entry_at = min(self._first_entry_at, now)
        self._ledger.append_own(codes)

    def sign(self, now: float, *, flush: bool) -> Sequence[SignedBatch]:
        """Return all full batches, and also a partial batch if it is due or `flush` is set."""
        batch_entries = self._settings.batch_entries
        count = self._ledger.unpublished
        if not flush and now < self.deadline:
            count -= count % batch_entries
        if not count:
            return ()
        self._waiting_since = now
        self.published_at = now
        return self._ledger.sign(self._identity, count, batch_entries)
