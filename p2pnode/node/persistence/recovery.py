"""Restore the core's state from the newest checkpoint at startup."""

from p2pnode.protocols.api.saved_state import EMPTY_SAVED_STATE, SavedState, decode_saved_state
from p2pnode.protocols.wire.limits import Limits
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.store import Store


def recover(store: Store, blobs: Blobs, limits: Limits) -> SavedState:
    """Return the core's state in the newest checkpoint, and remove all blobs.

    Raises:
        OSError: The blob directory can't be cleaned.
    """
    state = EMPTY_SAVED_STATE
    newest = store.checkpoints.newest
    if newest is not None and newest.memory:
        try:
            state = decode_saved_state(newest.memory, limits)
        except ValueError as error:  # The checksum was right, so another version wrote it.
            store.warnings.append(
                f"the peer state in the last checkpoint can't be read ({error}); discarding it"
            )
    blobs.clear()
    return state
