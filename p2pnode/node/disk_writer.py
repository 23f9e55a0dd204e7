"""Disk writes of a running node, in a thread of their own.

Owns the only thread that touches the store while the node runs. Never reports a write as durable
before it is, and never gives up: a full disk is a state, and the write is tried again until there
is room.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from p2pnode.errors import ConfigError
from p2pnode.network.access.offline import note_addresses
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Contact
from p2pnode.storage.database import STATE_FILE
from p2pnode.storage.directory import InUseError
from p2pnode.storage.durable import is_full
from p2pnode.storage.store import Store

T = TypeVar("T")

RETRY_S_MIN = 0.5  # after a failed write; doubled each time
RETRY_S_MAX = 30.0
DISK_ERRORS = (OSError, sqlite3.Error)

log = logging.getLogger(__name__)


class DiskWriter:
    """Store of a running node. Make it with `open`, end it with `close`."""

    def __init__(self, disk: ThreadPoolExecutor, store: Store) -> None:
        self._disk = disk
        # Read it freely before the node runs; afterwards only through these methods.
        self.store = store
        self._failing: dict[object, str] = {}  # writes that are being tried again, and why

    @property
    def failure(self) -> str | None:
        """Why a write is being retried, or None if none is."""
        return next(iter(self._failing.values()), None)

    @classmethod
    async def open(cls, directory: Path) -> DiskWriter:
        """Open the store in `directory`.

        Waits if it exists and its disk is full. Raises ConfigError for an unusable directory.
        """
        disk = ThreadPoolExecutor(1, thread_name_prefix="p2pnode-disk")
        try:
            return cls(disk, await _opened(disk, directory))
        except BaseException:
            disk.shutdown(wait=False)
            raise

    async def retry_until_written(self, work: Callable[[], None]) -> None:
        """Run `work`, which writes to the disk, again and again until it succeeds."""
        wait_s = RETRY_S_MIN
        while True:
            try:
                await self.run(work)
            except DISK_ERRORS as error:
                self._failing[work] = str(error)
                await asyncio.sleep(wait_s)
                wait_s = min(2 * wait_s, RETRY_S_MAX)
            else:
                self._failing.pop(work, None)
                return

    async def remember(
        self, contacts: tuple[Contact, ...], links: Mapping[PeerId, str], addresses: tuple[str, ...]
    ) -> None:
        """Save the addresses of peers, and our own.

        Ignores disk errors: other writes report them.
        """
        with suppress(*DISK_ERRORS):
            await self.run(partial(self.store.remember, contacts, dict(links)))
            await self.run(lambda: note_addresses(self.store, addresses))

    async def close(self) -> None:
        """Close the store after all pending writes."""
        await self.run(self.store.close)
        self._disk.shutdown(wait=False)

    async def run(self, work: Callable[[], T]) -> T:
        """Return the result of `work` with the store.

        A write is durable on return. Raises what `work` does.
        """
        return await asyncio.get_running_loop().run_in_executor(self._disk, work)


async def _opened(disk: ThreadPoolExecutor, directory: Path) -> Store:
    """Return the store of `directory`.

    Waits for room on a full disk if the directory has a store already: its model would be lost.
    """
    wait_s = RETRY_S_MIN
    while True:
        opening = disk.submit(Store, directory)
        try:
            return await asyncio.wrap_future(opening)
        except asyncio.CancelledError:
            # A thread can't be cancelled: the directory would stay locked while this process lives.
            with suppress(Exception):
                (await asyncio.wrap_future(opening)).close()
            raise
        except InUseError:
            raise
        except ConfigError as error:
            if not (directory / STATE_FILE).exists() or not is_full(directory):
                raise
            if wait_s == RETRY_S_MIN:
                log.error("waiting for room on the disk: %s", error)
        await asyncio.sleep(wait_s)
        wait_s = min(2 * wait_s, RETRY_S_MAX)
