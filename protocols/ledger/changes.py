"""Propagate the ledger's new batches to the sum, the disk and the peers."""

from __future__ import annotations

from collections.abc import Sequence

from p2pnode.protocols.api.effects import AppendLedger
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.broadcast import Broadcast
from p2pnode.protocols.ledger.compression import CompressionControl
from p2pnode.protocols.ledger.participants import Participants
from p2pnode.protocols.ledger.peer_state import PeerLedgerState
from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.ledger.sum_jobs import SumJobs
from p2pnode.protocols.wire.entries import SignedBatch
from p2pnode.protocols.wire.identity import author_of


class ChangeDispatcher:
    """Acts on new batches, and groups the resulting disk writes.

    Attributes:
        received_entries: New entries from peers: the denominator of bytes per gradient.
    """

    def __init__(
        self,
        *,
        jobs: SumJobs,
        broadcast: Broadcast,
        participants: Participants,
        compression: CompressionControl | None,
        settings: LedgerSettings,
    ) -> None:
        self._jobs = jobs
        self._broadcast = broadcast
        self._participants = participants
        self._compression = compression
        self._settings = settings
        self._unsaved_batches: list[SignedBatch] = []
        self.received_entries = 0

    def dispatch(
        self, batches: Sequence[SignedBatch], turn: Turn, *, source: PeerLedgerState | None = None
    ) -> None:
        """Act on new batches. They are not sent back to `source`, the peer that sent them."""
        for batch in batches:
            self._unsaved_batches.append(batch)
            self._broadcast.push_to_peers(batch, source)
            self._jobs.on_new_entries(batch.log)
            if source is not None:
                self.received_entries += batch.count
            if self._settings.ends_update(batch):
                self._participants.on_update(author_of(batch.log), turn.now)
                if self._compression is not None:
                    self._compression.on_update(batch)

    def save(self, turn: Turn, *, is_skipped: bool) -> None:
        """Ask the driver to store the new batches, unless they are to be skipped."""
        if self._unsaved_batches and not is_skipped:
            turn.add(AppendLedger(tuple(self._unsaved_batches)))
        self._unsaved_batches = []
