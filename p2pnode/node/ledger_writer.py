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

WAIT_S = 60.0  # between two writes: each costs about 60 kB, however little it holds (measured)


class LedgerWriter:
    """Writer of `AppendLedger` and `TrimLedger` effects to the disk. Run `run` as a task.

    Many logs and trims go in one transaction (group commit). Nothing depends on their being
    durable: peers send again what a power cut loses. On a full disk the same write is tried again
    until there is room.
    """

    def __init__(self, records: DiskWriter, store: LedgerStore) -> None:
        self._records = records
        self._store = store
        self._waiting: deque[Callable[[], None]] = deque()  # writes that aren't durable yet
        self._batch: list[AppendLedger] = []  # of the last of them, while more logs may join it
        self._hurry = asyncio.Event()
        self._turn = asyncio.Lock()

    def log(self, effect: AppendLedger) -> None:
        """Write the effect within a minute."""
        if not self._batch:
            self._waiting.append(partial(self._store.log, self._batch))
        self._batch.append(effect)

    def trim(self, effect: TrimLedger, ledger_checkpoint: LedgerCheckpointFile) -> None:
        """Write the effect at once, after all earlier ones.

        `ledger_checkpoint`: stands for the compacted entries from then on.
        """
        self._batch = []
        self._waiting.append(partial(self._store.trim, effect.vector, ledger_checkpoint))
        self._hurry.set()

    async def settle(self) -> None:
        """Write all earlier effects."""
        async with self._turn:
            while self._waiting:
                self._batch = []
                await self._records.retry_until_written(self._waiting[0])
                self._waiting.popleft()

    async def run(self) -> None:
        """Write until cancelled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await self._hurry.wait()
            self._hurry.clear()
            await self.settle()
