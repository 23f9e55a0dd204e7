"""Save the ledger in the background, with many entries per transaction (group commit).

Nothing depends on these writes being durable, because peers resend what a power cut loses. On a
full disk, the same write is retried until there is space.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from p2pnode.node.disk_writer import DiskWriter
from p2pnode.protocols.api.effects import AppendLedger, TrimLedger
from p2pnode.storage.ledger_store import LedgerCheckpointFile, LedgerStore

WAIT_S = 60.0  # Between writes, each of which costs about 60 kB however small it is (measured).


class LedgerWriter:
    """Writes `AppendLedger` and `TrimLedger` effects in order. Start `run` as a task."""

    def __init__(self, disk: DiskWriter, store: LedgerStore) -> None:
        self._disk = disk
        self._store = store
        self._pending: deque[Callable[[], None]] = deque()
        self._batch: list[AppendLedger] = []  # The last pending write, while it can still grow.
        self._write_now = asyncio.Event()
        self._lock = asyncio.Lock()

    def log(self, effect: AppendLedger) -> None:
        """Write the effect within a minute."""
        if not self._batch:
            self._pending.append(partial(self._store.log, self._batch))
        self._batch.append(effect)

    def trim(self, effect: TrimLedger, ledger_checkpoint: LedgerCheckpointFile) -> None:
        """Write the effect soon. `ledger_checkpoint` then replaces the compacted entries."""
        self._batch = []
        self._pending.append(partial(self._store.trim, effect.vector, ledger_checkpoint))
        self._write_now.set()

    async def settle(self) -> None:
        """Write all pending effects."""
        async with self._lock:
            while self._pending:
                self._batch = []
                await self._disk.retry_until_written(self._pending[0])
                self._pending.popleft()

    async def run(self) -> None:
        """Write periodically until canceled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await self._write_now.wait()
            self._write_now.clear()
            await self.settle()
