"""Restore the core's state and the ledger at startup, from the best of what is intact."""

import secrets
from functools import partial

from p2pnode.formats import Format
from p2pnode.ipc.messages import RebuildSum
from p2pnode.node.persistence.disk_writer import DiskWriter
from p2pnode.node.persistence.start_number import start_number
from p2pnode.node.trainers.client import TrainerClient
from p2pnode.protocols.api.effects import TrimLedger
from p2pnode.protocols.api.saved_state import (
    EMPTY_SAVED_STATE,
    FORMAT_VERSION,
    SavedState,
    decode_saved_state,
    saved_state_version,
)
from p2pnode.protocols.wire.entries import CHAIN_BYTES, PrefixHash, SavedLedger
from p2pnode.protocols.wire.identity import Identity, log_id
from p2pnode.protocols.wire.limits import Limits
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.store import Store

CORE_STATE = Format("core state", FORMAT_VERSION)


def recover(store: Store, blobs: Blobs, limits: Limits) -> SavedState:
    """Return the core's state in the newest checkpoint, and remove all blobs.

    Raises:
        OSError: The blob directory can't be cleaned.
        NewerVersionError: A newer p2pnode has saved the state.
    """
    state = EMPTY_SAVED_STATE
    newest = store.checkpoints.newest
    if memory := newest.memory if newest else store.checkpoints.salvage_memory():
        CORE_STATE.check(saved_state_version(memory), store.checkpoints.directory)
        try:
            state = decode_saved_state(memory, limits)
        except ValueError as error:
            store.warnings.append(
                f"the peer state in the last checkpoint can't be read ({error}); discarding it"
            )
    if newest is None:  # The shared model needs these. The rest describes the lost local model.
        state = SavedState(statistics=state.statistics)
    blobs.clear()
    return state


async def recover_ledger(
    disk: DiskWriter, trainer: TrainerClient, scope: bytes, *, is_resumed: bool
) -> SavedLedger:
    """Return the saved ledger. If its sum is lost, rebuild that from the newest checkpoint.

    The rebuilt sum may differ from the lost one in its last bits, so it must not pass for the same
    history. Its version vector gets one further entry, which no peer has. That is a conflict, and
    the side with less work adopts the other's sum; see `protocols.ledger.history`.

    Args:
        disk: The store, with its run open.
        trainer: The started trainer.
        scope: See `LedgerStore.load`.
        is_resumed: False for a new run, which may begin with the checkpoints of another.

    Raises:
        P2PNodeError: The ledger belongs to another model, or the sum can't be written.
    """
    store = disk.store
    checkpoint = store.checkpoints.newest_path
    load = partial(store.ledger.load, scope, has_checkpoint=is_resumed and checkpoint is not None)
    saved = await disk.run(load)
    lost_vector = store.ledger.lost_vector
    if lost_vector is None:
        return saved
    if checkpoint is None:
        store.warnings.append("the shared model is fetched from a peer, or else learned again")
        return saved

    log = log_id(Identity(store.seed).peer, await disk.run(partial(start_number, store)))
    vector = (*lost_vector, PrefixHash(log, 1, secrets.token_bytes(CHAIN_BYTES)))
    await disk.retry_until_written(store.ledger.drop_batches)
    rebuilt = await trainer.ask(RebuildSum(checkpoint, vector))
    file = (rebuilt.digest, rebuilt.size)
    await disk.retry_until_written(partial(store.ledger.trim, TrimLedger(vector), file))
    store.warnings.append(f"the shared model was rebuilt from the checkpoint {checkpoint.name}")
    return await disk.run(load)
