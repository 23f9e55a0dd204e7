"""Save the ledger in the background, with many batches per transaction (group commit).

Batches are stored only up to a byte rate, which limits both disk wear and the memory of pending
writes. The rest is skipped: the next ledger checkpoint contains it, and peers resend what a crash
loses before then. On a full disk, the same write is retried until there is space.

Only `complete` exceeds that rate, for the end of a script's epoch.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from p2pnode.node.persistence.disk_writer import DiskWriter
from p2pnode.node.scheduling import BATCH_BURST_BYTES, BATCH_BYTES_PER_S
from p2pnode.protocols.api.effects import AppendLedger, TrimLedger
from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.wire.entries import SignedBatch
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.storage.ledger_store import LedgerCheckpointFile, LedgerStore, retained_ranges

WAIT_S = 60.0  # Between writes, each of which costs about 60 kB however small it is (measured).
ROW_BYTES = 180  # A stored batch's log id, signature and index entry.


@dataclass(slots=True)
class _Write:
    """Changes that are written together: first the trim, then the batches.

    Attributes:
        superseded: The ledger checkpoints of earlier trims that were never written.
    """

    trim: tuple[TrimLedger, LedgerCheckpointFile] | None = None
    superseded: set[Digest] = field(default_factory=set)
    batches: list[SignedBatch] = field(default_factory=list)
    batch_bytes: int = 0


class LedgerWriter:
    """Writes `AppendLedger` and `TrimLedger` effects. Start `run` as a task."""

    def __init__(self, disk: DiskWriter, store: LedgerStore) -> None:
        self._disk = disk
        self._store = store
        self._pending = _Write()
        self._in_progress: Callable[[], None] | None = None
        self._bucket = TokenBucket(BATCH_BYTES_PER_S, BATCH_BURST_BYTES)
        self._is_skipping = False
        self._write_now = asyncio.Event()
        self._lock = asyncio.Lock()

    def append(self, effect: AppendLedger) -> None:
        """Write the effect within a minute, except for batches beyond the rate limit."""
        pending = self._pending
        for batch in effect.batches:
            size = _stored_bytes(batch)
            # Batches behind a gap are useless until a checkpoint has closed it.
            self._is_skipping = (
                self._is_skipping
                or pending.batch_bytes + size > BATCH_BURST_BYTES
                or not self._bucket.take(time.monotonic(), size)
            )
            if not self._is_skipping:
                pending.batches.append(batch)
                pending.batch_bytes += size

    def trim(self, effect: TrimLedger, ledger_checkpoint: LedgerCheckpointFile) -> None:
        """Write the effect soon, which makes `ledger_checkpoint` current."""
        pending = self._pending
        if pending.trim is not None:
            _, (digest, _) = pending.trim
            pending.superseded.add(digest)
        pending.trim = effect, ledger_checkpoint
        ranges = retained_ranges(effect)
        pending.batches = [
            batch for batch in pending.batches if batch.first in ranges.get(batch.log, ())
        ]
        pending.batch_bytes = sum(map(_stored_bytes, pending.batches))
        self._is_skipping = False
        self._write_now.set()

    async def settle(self) -> None:
        """Write all effects that have been passed in so far."""
        async with self._lock:
            await self._finish_write()  # A canceled call may have left a write running.
            if self._pending != _Write():
                self._in_progress = partial(self._write, self._pending)
                self._pending = _Write()
                await self._finish_write()

    async def complete(self, batches: Sequence[SignedBatch], *, bytes_max: int) -> bool:
        """Store all these batches, whatever the rate limit, unless over `bytes_max` are missing.

        Returns:
            True if they are durable.
        """
        await self.settle()
        missing = await self._disk.run(partial(self._store.find_missing, batches))
        if sum(map(_stored_bytes, missing)) > bytes_max:
            return False
        await self._disk.run(partial(self._store.append, missing))
        return True

    async def run(self) -> None:
        """Write periodically until canceled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await self._write_now.wait()
            self._write_now.clear()
            await self.settle()

    async def _finish_write(self) -> None:
        if self._in_progress is not None:
            await self._disk.retry_until_written(self._in_progress)
            self._in_progress = None

    def _write(self, write: _Write) -> None:
        """Runs in the disk's thread, and may be repeated."""
        if write.trim is not None:
            self._store.trim(*write.trim, write.superseded)
        self._store.append(write.batches)


def _stored_bytes(batch: SignedBatch) -> int:
    return ROW_BYTES + len(batch.payload) + len(batch.path)
