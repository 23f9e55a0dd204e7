"""Checkpoints of a running node: their paths, their commits and their cost.

Owns the order: the training process has made the file durable → the row is committed, with the
core's memory. Only then does the checkpoint count. Never touches the model. `TrainingQueue` decides
when.

After a start the core's memory comes back from the newest checkpoint, older by the time that the
node was off, as far as its chunks are on the disk. Never hands on a chunk whose
bytes don't match its digest; missing bytes are fetched again.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pnode.node.disk_writer import DiskWriter
from p2pnode.protocols.api.saved_state import (
    EMPTY_SAVED_STATE,
    Partial,
    SavedState,
    after_downtime,
    decode_saved_state,
    encode_saved_state,
)
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.wire.limits import Limits
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.checkpoints import Checkpoint
from p2pnode.storage.store import Store

log = logging.getLogger(__name__)


class CheckpointWriter:
    """Writer of checkpoints.

    `schema`: digest in hex.
    """

    def __init__(
        self,
        records: DiskWriter,
        blobs: Blobs,
        schema: str,
        snapshot: Callable[[], CoreStatus],
        core_memory: Callable[[], SavedState],
    ) -> None:
        self._records = records
        self._blobs = blobs
        self._schema = schema
        self._snapshot = snapshot
        self._core_memory = core_memory
        self._index = records.store.checkpoints
        self._number = 0
        self._began = 0.0
        self._start = time.monotonic()
        self._spent_s = self._last_s = 0.0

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
        await self._records.do(lambda: self._index.commit(checkpoint))
        self._last_s = time.monotonic() - self._began
        self._spent_s += self._last_s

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


def verified(blobs: Blobs, memory: SavedState) -> SavedState:
    """Return `memory` without the chunks whose bytes `blobs` lacks."""
    return replace(memory, partials=tuple(_partials(blobs, memory)))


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
