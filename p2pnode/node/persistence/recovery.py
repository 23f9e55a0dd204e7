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
from p2pnode.protocols.wire.identity import Identity, author_of, log_id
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
    if newest is not None and newest.memory:
        CORE_STATE.check(saved_state_version(newest.memory), store.checkpoints.path(newest.number))
        try:
            state = decode_saved_state(newest.memory, limits)
        except ValueError as error:
            store.warnings.append(
                f"the peer state in the last checkpoint can't be read ({error}); discarding it"
            )
    blobs.clear()
    return state


async def recover_ledger(disk: DiskWriter, trainer: TrainerClient, scope: bytes) -> SavedLedger:
    """Return the saved ledger. If its sum is lost, rebuild that from the newest checkpoint.

    The rebuilt sum may differ from the lost one in its last bits, so it must not pass for the same
    history. It counts as one log of this member, which no peer has. That is a conflict, and the
    side with less work adopts the other's sum; see `protocols.ledger.history`.

    Raises:
        P2PNodeError: The ledger belongs to another model, or the sum can't be written.
    """
    store = disk.store
    saved = await disk.run(partial(store.ledger.load, scope))
    lost_vector = store.ledger.lost_vector
    checkpoint = store.checkpoints.newest_path
    if lost_vector is None:
        return saved
    if checkpoint is None:
        store.warnings.append("the shared model is fetched from a peer, or else learned again")
        return saved

    me = Identity(store.seed).peer
    own_entries = sum(prefix.count for prefix in lost_vector if author_of(prefix.log) == me)
    log = log_id(me, await disk.run(partial(start_number, store)))
    vector = (PrefixHash(log, max(1, own_entries), secrets.token_bytes(CHAIN_BYTES)),)
    rebuilt = await trainer.ask(RebuildSum(checkpoint, vector))
    trim = TrimLedger(vector=vector, retained=())
    await disk.retry_until_written(partial(store.ledger.trim, trim, (rebuilt.digest, rebuilt.size)))
    store.warnings.append(f"the shared model was rebuilt from the checkpoint {checkpoint.name}")
    return await disk.run(partial(store.ledger.load, scope))
