"""Restore the core's state from the newest checkpoint at startup.

The state is aged by the time that the node was down. Only data that still matches its digest is
kept; the rest is fetched again.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from p2pnode.protocols.api.saved_state import (
    EMPTY_SAVED_STATE,
    Partial,
    SavedState,
    after_downtime,
    decode_saved_state,
)
from p2pnode.protocols.wire.limits import Limits
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.store import Store

log = logging.getLogger(__name__)


def recover(store: Store, blobs: Blobs, limits: Limits) -> SavedState:
    """Return the core's state in the newest checkpoint, and remove all blobs it doesn't name.

    Raises:
        OSError: The blob directory can't be cleaned.
    """
    state = EMPTY_SAVED_STATE
    newest = store.checkpoints.newest
    if newest is not None and newest.memory:
        downtime_s = time.time() - newest.created
        try:
            state = after_downtime(decode_saved_state(newest.memory, limits), downtime_s)
        except ValueError as error:  # The checksum was right, so another version wrote it.
            store.warnings.append(
                f"the peer state in the last checkpoint can't be read ({error}); discarding it"
            )
    blobs.clear(keep=[download.signed.offer.digest for download in state.partials])
    return state


def verify_blobs(blobs: Blobs, state: SavedState) -> SavedState:
    """Return `state` without the chunks that are missing from `blobs` or damaged."""
    return replace(state, partials=tuple(_resume_downloads(blobs, state)))


def _resume_downloads(blobs: Blobs, state: SavedState) -> Iterator[Partial]:
    for download in state.partials:
        offer = download.signed.offer
        with suppress(OSError):
            if chunks := blobs.resume(offer.digest, offer.size):
                log.info(
                    "%d of %d chunks of model %s were restored",
                    len(chunks),
                    len(download.chunks),
                    offer.digest.hex()[:16],
                )
                yield replace(download, chunks=tuple(sorted(chunks)))
