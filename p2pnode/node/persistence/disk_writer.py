"""Access a running node's store from a dedicated thread.

No other thread touches the store while the node runs. A write is reported as done only once it is
durable. A full disk is a state and not a fatal error: the write is retried until there is space.
"""

import asyncio
import logging
import sqlite3
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from p2pnode.network.access.offline import note_addresses
from p2pnode.paths import exists
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Contact
from p2pnode.storage.database import STATE_FILE
from p2pnode.storage.durable import is_full
from p2pnode.storage.lock import lock_holder
from p2pnode.storage.store import Store

RETRY_S_MIN = 0.5  # Doubled after each failure.
RETRY_S_MAX = 30.0
REFRESH_CONTACTS_S = 3600.0  # Unchanged contacts are saved this often, to update their times.
DISK_ERRORS = (OSError, sqlite3.Error)

log = logging.getLogger(__name__)


def retry_waits(wait_s_max: float) -> Iterator[float]:
    """Yield the seconds to wait after each failed write, without end."""
    wait_s = RETRY_S_MIN
    while True:
        yield wait_s
        wait_s = min(2 * wait_s, wait_s_max)


class DiskWriter:
    """Runs operations on a store in order. Create one with `open`.

    Attributes:
        store: Once the node is running, use this only inside `run`.
    """

    def __init__(self, executor: ThreadPoolExecutor, store: Store) -> None:
        self._executor = executor
        self.store = store
        self._failing: dict[object, str] = {}  # The error of each write that is being retried.
        self._saved_contacts: object = None
        self._refresh_contacts_at = 0.0

    @property
    def failure(self) -> str | None:
        """Why a write is being retried, or None if none is."""
        return next(iter(self._failing.values()), None)

    @classmethod
    async def open(cls, directory: Path) -> DiskWriter:
        """Open the store in `directory`. If it exists but the disk is full, wait for space.

        Raises:
            ConfigError: The directory is unusable or in use.
        """
        await _wait_for_space(directory)
        executor = ThreadPoolExecutor(1, thread_name_prefix="p2pnode-disk")
        try:
            return cls(executor, await _open_store(executor, directory))
        except BaseException:
            executor.shutdown(wait=False)
            raise

    async def retry_until_written(self, work: Callable[[], None]) -> None:
        """Run `work`, and retry it with exponential backoff while the disk fails."""
        for wait_s in retry_waits(RETRY_S_MAX):
            try:
                await self.run(work)
            except DISK_ERRORS as error:
                self._failing[work] = str(error)
                await asyncio.sleep(wait_s)
            else:
                self._failing.pop(work, None)
                return

    async def remember(
        self,
        contacts: tuple[Contact, ...],
        links: Mapping[PeerId, str],
        addresses: tuple[str, ...],
        *,
        is_final: bool,
    ) -> None:
        """Save peers' and this node's addresses if they have changed, or if `is_final`.

        Disk errors are left for other writes to report.
        """
        links = dict(links)
        current = ({contact.peer: contact.addresses for contact in contacts}, links, addresses)
        now = time.monotonic()
        if current == self._saved_contacts and now < self._refresh_contacts_at and not is_final:
            return
        with suppress(*DISK_ERRORS):
            await self.run(partial(self.store.remember, contacts, links))
            await self.run(lambda: note_addresses(self.store, addresses))
            self._saved_contacts = current
            self._refresh_contacts_at = now + REFRESH_CONTACTS_S

    async def close(self) -> None:
        """Close the store after all pending writes."""
        await self.run(self.store.close)
        self._executor.shutdown(wait=False)

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in the store's thread, and return its result."""
        return await asyncio.get_running_loop().run_in_executor(self._executor, work)


async def _wait_for_space(directory: Path) -> None:
    """A start on a full disk would fail, and so abandon the model of an existing store."""
    with suppress(OSError):  # Opening the store reports it.
        for attempt, wait_s in enumerate(retry_waits(RETRY_S_MAX)):
            if not (exists(directory / STATE_FILE) and is_full(directory)) or lock_holder(
                directory
            ):
                return
            if not attempt:
                log.error("waiting for free disk space: the disk of %s is full", directory)
            await asyncio.sleep(wait_s)


async def _open_store(executor: ThreadPoolExecutor, directory: Path) -> Store:
    opening = executor.submit(Store, directory)
    try:
        return await asyncio.wrap_future(opening)
    except asyncio.CancelledError:
        # The thread can't be canceled. Close its store, or the directory would stay locked.
        with suppress(Exception):
            (await asyncio.wrap_future(opening)).close()
        raise
