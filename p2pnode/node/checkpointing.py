"""Checkpoints of a running node: their paths, their commits and their cost.

Owns the order: the training process has made the file durable → models that are carried get a
durable link in the outbox → the row is committed, with the core's memory. Only then does the
checkpoint count. Never touches the model. `TrainingQueue` decides when.

After a start the core's memory comes back from the newest checkpoint, older by the time that the
node was off, as far as its models and chunks are on the disk. Never hands on a model or chunk whose
bytes don't match its digest; missing bytes are fetched again.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pnode.node.disk_writer import DiskWriter
from p2pnode.protocols.api.saved_state import (
    EMPTY_SAVED_STATE,
    Carried,
    Partial,
    SavedState,
    after_downtime,
    decode_saved_state,
    encode_saved_state,
)
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.storage import durable
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.checkpoints import Checkpoint
from p2pnode.storage.store import Store

log = logging.getLogger(__name__)


class CheckpointWriter:
    """Writer of checkpoints.

    `schema`: digest in hex. `carried`: models in the checkpoint that the node started from.
    """

    def __init__(
        self,
        records: DiskWriter,
        blobs: Blobs,
        schema: str,
        snapshot: Callable[[], CoreStatus],
        core_memory: Callable[[], SavedState],
        carried: Iterable[Carried] = (),
    ) -> None:
        self._records = records
        self._blobs = blobs
        self._schema = schema
        self._snapshot = snapshot
        self._core_memory = core_memory
        self._index = records.store.checkpoints
        # In the outbox, durably; of the checkpoint before the newest.
        self._linked = self._before = _digests(carried)
        self._number = 0
        self._began = 0.0
        self._start = time.monotonic()
        self._spent_s = self._last_s = 0.0
        self.carried = len(self._linked)

    def begin(self) -> Path:
        """Return the path for the next checkpoint, and start to measure its cost."""
        self._began = time.monotonic()
        self._number, path = self._index.next()
        return path

    async def commit(self, sha256: bytes, size: int, steps: int) -> None:
        """Commit the file of the last `begin`: `sha256` and `size` of the whole file, `steps` of
        the model in it.

        Call it before the model changes again. Raises OSError or sqlite3.Error if the checkpoint
        doesn't count; make a new one later.
        """
        seen = self._snapshot()
        memory = self._core_memory()
        carried, new = self._link(memory.carried)
        memory = replace(memory, carried=carried)
        checkpoint = Checkpoint(
            self._number,
            sha256,
            size,
            seen.sequence,
            seen.age,
            steps,
            self._schema,
            time.time(),
            encode_saved_state(memory),
        )
        await asyncio.to_thread(self._index.keep, new)
        await self._records.do(lambda: self._index.commit(checkpoint))
        now = _digests(carried)
        with suppress(OSError):
            self._index.prune(now | self._before)
        self._before, self._linked, self.carried = now, now | self._before, len(now)
        self._last_s = time.monotonic() - self._began
        self._spent_s += self._last_s

    def _link(self, carried: tuple[Carried, ...]) -> tuple[tuple[Carried, ...], list[Digest]]:
        """Link each carried model into the outbox.

        Return the models that are there, and the digests of new links.
        """
        here = []
        new = []
        for one in carried:
            digest = one.signed.offer.digest
            if digest not in self._linked:
                try:
                    durable.link(self._blobs.path(digest), self._index.outbox / digest.hex())
                except FileExistsError:  # of a checkpoint that was never committed
                    pass
                except OSError as error:
                    # Discarded meanwhile; or no room, or a file system without links: it isn't
                    # carried on.
                    log.debug("model %s isn't kept over a restart: %s", digest.hex()[:16], error)
                    continue
                new.append(digest)
            here.append(one)
        return tuple(here), new

    def status(self) -> dict[str, Any]:
        """Return the last checkpoint's figures for the status document, in JSON types; None for
        those not known yet.
        """
        last = self._index.newest
        up = max(time.monotonic() - self._start, 1e-9)
        return {
            "number": last.number if last else None,
            "age_s": round(max(0.0, time.time() - last.created), 3) if last else None,
            "bytes": last.size if last else None,
            "steps": last.steps if last else None,
            "seconds": round(self._last_s, 3) if self._spent_s else None,
            "share": round(self._spent_s / up, 4),
        }


def _digests(carried: Iterable[Carried]) -> frozenset[Digest]:
    return frozenset(one.signed.offer.digest for one in carried)


# --- after a start --------------------------------------------------------------------------------


def recover(store: Store, blobs: Blobs, limits: Limits) -> SavedState:
    """Return the memory in the newest checkpoint; remove all other files from `blobs`.

    Raises OSError.
    """
    memory = EMPTY_SAVED_STATE
    newest = store.checkpoints.newest
    if newest is not None and newest.memory:
        try:
            memory = after_downtime(
                decode_saved_state(newest.memory, limits), time.time() - newest.created
            )
        except ValueError as error:  # of another version: its checksum is right
            store.warnings.append(
                f"what the last checkpoint remembers of peers can't be read ({error}); it is "
                "forgotten"
            )
    blobs.clear(keep=[one.signed.offer.digest for one in memory.partials])
    return memory


def verified(store: Store, blobs: Blobs, memory: SavedState) -> SavedState:
    """Return `memory` without the models and chunks whose bytes `blobs` lacks."""
    return replace(
        memory,
        carried=tuple(_carried(store, blobs, memory)),
        partials=tuple(_partials(blobs, memory)),
    )


def _carried(store: Store, blobs: Blobs, memory: SavedState) -> Iterator[Carried]:
    for one in memory.carried:
        offer = one.signed.offer
        path = store.checkpoints.outbox / offer.digest.hex()
        try:
            if blobs.adopt(offer.digest, offer.size, path):
                yield one
                continue
            why = "it isn't what it was, or there is no room for it"
        except OSError as error:
            why = str(error.strerror)
        store.warnings.append(
            f"a model that was kept for others is dropped: {path.name[:16]}: {why}"
        )
        with suppress(OSError):
            durable.unlink(path)


def _partials(blobs: Blobs, memory: SavedState) -> Iterator[Partial]:
    for one in memory.partials:
        offer = one.signed.offer
        with suppress(OSError):
            if chunks := blobs.resume(offer.digest, offer.size):
                log.info(
                    "%d of %d chunks of model %s were restored",
                    len(chunks),
                    len(one.chunks),
                    offer.digest.hex()[:16],
                )
                yield replace(one, chunks=tuple(sorted(chunks)))
