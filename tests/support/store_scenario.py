"""A scripted history of a data directory, and the invariants that must hold when it is reopened.

The crash-point and bit-flip tests run this scenario. It covers checkpoints, the ledger, peers,
bans, keys, a clean stop and a restart. `ack` records what the store has confirmed as durable.
"""

import random
import sqlite3
import time
from collections.abc import Callable, Iterable
from hashlib import sha256
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError
from p2pnode.network.access import key_file, keyring
from p2pnode.network.access.joining import load_roster
from p2pnode.protocols.api.effects import StoreRecord, TrimLedger
from p2pnode.protocols.api.saved_state import SavedState, encode_saved_state
from p2pnode.protocols.wire.entries import PrefixHash, SignedBatch
from p2pnode.protocols.wire.identity import Identity, PeerId, log_id
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.members import MEMBERSHIP_DECODERS, Admission, sign_ticket
from p2pnode.protocols.wire.messages import Contact, RecordKind, SignedRecord
from p2pnode.protocols.wire.signatures import sign_record
from p2pnode.storage import durable
from p2pnode.storage.checkpoints import Checkpoint
from p2pnode.storage.ledger_store import LedgerStore
from p2pnode.storage.store import Store
from tests.support.ledger_store import checkpoint_file
from tests.support.runs import open_store, run_directory

SCOPE = b"s" * 32
OTHER = Identity(b"o" * 32)
BANNED = PeerId(b"b" * 32)

Ack = Callable[[str, Any], None]


def run_of(author: PeerId, first: int, count: int) -> SignedBatch:
    return SignedBatch(
        log_id(author, 0), first, count, random.Random(first).randbytes(count), b"x" * 64
    )


def checkpoint(store: Store, ack: Ack) -> None:
    """Write a checkpoint as the training process and `CheckpointWriter` do."""
    number, path = store.checkpoints.next()
    content = b"".join(
        number.to_bytes(4, "big") + random.Random(n).randbytes(700) for n in range(3)
    )
    durable.write_atomically(path, (content[:1000], content[1000:]))
    row = Checkpoint(
        number,
        sha256(content).digest(),
        len(content),
        number,
        10 * number,
        5 * number,
        "ab" * 32,
        time.time(),
        encode_saved_state(SavedState()),
    )
    store.checkpoints.commit(row)
    ack("checkpoint", number)


def log_runs(ledger: LedgerStore, batches: tuple[SignedBatch, ...], ack: Ack) -> None:
    ledger.append(batches)
    for run in batches:
        ack("run", run)


def record_of(kind: RecordKind, record: SignedRecord) -> StoreRecord:
    """Return the record that the core stores for an admission or a ban."""
    return StoreRecord(kind, record, MEMBERSHIP_DECODERS[kind].unpack(record.body, LAPTOP))


def admission(us: Identity, ring: keyring.Keyring, member: PeerId) -> StoreRecord:
    """Return the record that the creator admitted `member`."""
    invitation = ring.invite(us, (), int(time.time()) + 3600)
    unsigned = Admission(
        member,
        invitation.invite,
        us.peer,
        int(time.time()),
        sign_ticket(invitation.seed, ring.swarm_id, member, us.peer),
    )
    return record_of(
        RecordKind.ADMISSION, sign_record(us, RecordKind.ADMISSION, ring.swarm_id, unsigned)
    )


def plainly(work: Callable[[], Any]) -> Any:
    """Run an operation once. Callers may substitute a function that retries."""
    return work()


Insist = Callable[[Callable[[], Any]], Any]


def first_day(directory: Path, ack: Ack, insist: Insist = plainly) -> None:
    """Run from an empty directory to a clean stop."""
    store: Store = insist(lambda: open_store(directory))
    # Make the write-ahead log checkpoint and restart even in a short scenario.
    for database in (store._db, store.ledger._db):
        database.execute("PRAGMA wal_autocheckpoint = 6")
    us = Identity(store.seed)
    me = us.peer
    ack("seed", store.seed)
    ring = keyring.create_keyring(us, "garden")
    insist(lambda: key_file.save(directory, ring))
    ack("keys", ring.keys)
    insist(lambda: store.ledger.load(SCOPE))
    insist(lambda: log_runs(store.ledger, (run_of(me, 0, 20), run_of(OTHER.peer, 0, 256)), ack))
    insist(lambda: checkpoint(store, ack))
    insist(
        lambda: store.remember(
            [Contact(OTHER.peer, ("/ip4/192.0.2.1/tcp/1",))], {OTHER.peer: "/ip4/192.0.2.1/tcp/1"}
        )
    )
    came = admission(us, ring, OTHER.peer)
    insist(lambda: store.keep(came))
    ban = load_roster(store, ring).ban(us, BANNED, b"")
    insist(lambda: store.keep(record_of(RecordKind.BAN, ban)))
    ack("banned", BANNED)
    insist(lambda: checkpoint(store, ack))
    insist(lambda: log_runs(store.ledger, (run_of(me, 20, 236),), ack))
    vector = (
        PrefixHash(log_id(me, 0), 256, b"c" * 32),
        PrefixHash(log_id(OTHER.peer, 0), 256, b"d" * 32),
    )
    file = insist(
        lambda: checkpoint_file(run_directory(directory), random.Random(1).randbytes(1000), vector)
    )
    insist(lambda: store.ledger.trim(TrimLedger(vector), file))
    ack("cut", vector)
    insist(lambda: store.put_note("listen port", "4001"))
    insist(lambda: checkpoint(store, ack))
    store.close()


def second_day(directory: Path, ack: Ack, insist: Insist = plainly) -> Store:
    """Restart, and leave the store open as if the process had died."""
    store: Store = insist(lambda: open_store(directory))
    insist(lambda: store.ledger.load(SCOPE))
    insist(lambda: checkpoint(store, ack))
    ring = key_file.load(directory)
    assert ring is not None
    more = ring.plus([ring.new_key()])
    insist(lambda: key_file.save(directory, more))
    ack("keys", more.keys)
    insist(lambda: log_runs(store.ledger, (run_of(Identity(store.seed).peer, 256, 10),), ack))
    return store


# --- invariants -----------------------------------------------------------------------------------


class Told:
    """The writes that were acknowledged up to a given step."""

    def __init__(self) -> None:
        self.last: dict[str, Any] = {}
        self.batches: list[SignedBatch] = []

    def take(self, what: str, told: Any) -> None:
        if what == "run":
            self.batches.append(told)
        else:
            self.last[what] = told

    def faults(self, directory: Path) -> list[str]:
        """Return the invariants that a directory violates after a crash, or [] if there are
        none.
        """
        try:
            store = open_store(directory)
        except ConfigError as error:
            return [f"it can't be opened: {error}"]
        try:
            return [
                *self._of_store(store),
                *self._of_ledger(store),
                *self._of_models(store),
                *self._of_use(store),
            ]
        finally:
            store.close()

    def _of_store(self, store: Store) -> Iterable[str]:
        last = self.last
        if "seed" in last and store.seed != last["seed"]:
            yield "another identity"
        ring = key_file.load(store.directory)
        if "banned" in last and (ring is None or BANNED not in load_roster(store, ring).banned):
            yield "a ban is forgotten"
        if "keys" in last and (ring is None or not set(last["keys"]) <= set(ring.keys)):
            yield "keys are lost"

    def _of_ledger(self, store: Store) -> Iterable[str]:
        restored = store.ledger.load(SCOPE)
        if "cut" in self.last and restored.vector != self.last["cut"]:
            yield "the cut is lost"
        below = {prefix.log: prefix.count for prefix in restored.vector}
        for run in self.batches:
            end = run.first + run.count
            if end > below.get(run.log, 0) and not any(
                batch.log == run.log
                and batch.first <= run.first
                and end <= batch.first + batch.count
                for batch in restored.batches
            ):
                yield f"steps {run.first} to {end} are lost"

    def _of_models(self, store: Store) -> Iterable[str]:
        newest = store.checkpoints.newest
        number = self.last.get("checkpoint", 0)
        if (newest.number if newest else 0) < number:
            yield f"checkpoint {number} is lost; the newest is {newest.number if newest else None}"

    @staticmethod
    def _of_use(store: Store) -> Iterable[str]:
        """Check that the store is still usable, not only that it opens."""
        try:
            store.put_note("here", "again")
        except (OSError, sqlite3.Error, AssertionError) as error:
            yield f"it doesn't go on: {error}"
