"""Store the ledger: signed batches, equivocation proofs and the current ledger checkpoint.

Each ledger checkpoint has a file of its own, so a single database commit decides which is current.
"""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import starmap
from pathlib import Path

from p2pnode.errors import ConfigError
from p2pnode.protocols.api.effects import AppendLedger
from p2pnode.protocols.wire.entries import EquivocationProof, PrefixHash, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of, is_past, log_id
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.storage import durable
from p2pnode.storage.database import (
    insert,
    rows,
)

LEDGER_CHECKPOINT_PREFIX = "ledger-checkpoint-"
MARK = struct.Struct(">40sQ32s")  # of a version vector: log, count, chain
# Of one row: several times `Limits.batch_entries_max`; it bounds the rows to search.
BATCH_ENTRIES_MAX = 4096

Snapshot = tuple[Digest, int]


def ledger_checkpoint_path(directory: Path, digest: bytes) -> Path:
    """Return the path of a ledger checkpoint: each has a name of its own, so that one commit of the
    database decides which counts.
    """
    return directory / f"{LEDGER_CHECKPOINT_PREFIX}{digest.hex()[:32]}.safetensors"


def pack_vector(vector: Iterable[PrefixHash]) -> bytes:
    """Return a version vector as the database and ledger checkpoints have them."""
    return b"".join(MARK.pack(prefix.log, prefix.count, prefix.chain) for prefix in vector)


def unpack_vector(data: durable.Buffer) -> tuple[PrefixHash, ...]:
    """Return the prefix hashes in a result of `pack_vector`."""
    return tuple(starmap(PrefixHash, MARK.iter_unpack(data)))


class LedgerStore:
    """Tables of the ledger in an open database."""

    def __init__(self, db: sqlite3.Connection, directory: Path) -> None:
        self._db = db
        self._directory = directory
        self.scope = b""  # of the ledger in this database, once `load` has named it
        self._counts: Digest | None = None  # the ledger checkpoint that the database names

    # --- reading ----------------------------------------------------------------------------------

    def load(self, scope: bytes, *, replacing: bool = False) -> SavedLedger:
        """Return the saved ledger of `scope` (swarm and schema).

        Raises ConfigError when another is here, unless `replacing`.
        """
        if not any(row[1] == scope or not replacing for row in rows(self._db, "ledger")):
            with self._db:
                for statement in (
                    ("DELETE FROM ledger", "DELETE FROM runs", "DELETE FROM proofs")
                    if replacing
                    else ()
                ):
                    self._db.execute(statement)
                insert(self._db, "ledger", 1, scope, None, None, b"")
        [(_, saved_scope, digest, size, vector)] = rows(self._db, "ledger")
        if saved_scope != scope:
            raise ConfigError(
                f"the ledger in {self._directory} is of another swarm, task or recipe; go back to "
                "that one or choose another --data-dir"
            )
        self.scope = scope
        self._counts = digest
        batches = rows(self._db, "runs", "ORDER BY author, first")
        proofs = rows(self._db, "proofs", "ORDER BY signature")
        restored = SavedLedger(
            vector=unpack_vector(vector),
            batches=tuple(starmap(SignedBatch, batches)),
            proofs=tuple(
                EquivocationProof(SignedBatch(*row[:5]), SignedBatch(row[0], *row[5:]))
                for row in proofs
            ),
            ledger_checkpoint=None if digest is None else (digest, size),
        )
        # Else the database may have been lost, and a copy of it may come back.
        if digest is not None:
            for path in {*self._directory.glob(f"{LEDGER_CHECKPOINT_PREFIX}*")} - {
                ledger_checkpoint_path(self._directory, digest)
            }:
                durable.unlink(path)
        return restored

    def ends_of(self, author: PeerId) -> dict[LogId, int]:
        """Return how many entries of each log of an author are here."""
        ends = {
            prefix.log: prefix.count
            for *_, vector in rows(self._db, "ledger")
            for prefix in unpack_vector(vector)
            if author_of(prefix.log) == author
        }
        for log, first, count, *_ in rows(
            self._db, "runs", "WHERE substr(author, 1, 32) = ?", (author,)
        ):
            ends[log] = max(ends.get(log, 0), first + count)
        return ends

    # --- writing ----------------------------------------------------------------------------------

    def log(self, batch: Sequence[AppendLedger]) -> None:
        """Write `batch` in one transaction; it is durable on return.

        Raises sqlite3.Error or OSError when it is not.
        """
        with self._db:
            for effect in batch:
                for run in effect.batches:
                    insert(self._db, "runs", *_row(run))
                    self._forget_covered(run)
                # The latest proof names the earliest step, and other peers need no more.
                for proof in effect.proofs:
                    self._db.execute("DELETE FROM proofs WHERE author = ?", (proof.one.log,))
                    insert(self._db, "proofs", *_row(proof.one), *_row(proof.other)[1:])

    def _forget_covered(self, run: SignedBatch) -> None:
        """Delete signed runs between `run` and the first that reaches it, as `AppendLedger.extend`
        does: else overlaps would grow.
        """
        last = run.first + run.count
        near = run.log, run.first - BATCH_ENTRIES_MAX, last
        signed = "FROM runs WHERE author = ? AND first BETWEEN ? AND ? "
        reaching = self._db.execute(
            f"SELECT first, count {signed} AND first + count >= ? ORDER BY first + count, first "
            "LIMIT 1",
            (*near, run.first),
        ).fetchone()
        self._db.execute(
            f"DELETE {signed} AND first >= ? AND first + count <= ? AND (first, count) NOT IN "
            "(VALUES (?, ?), (?, ?))",
            (*near, reaching[0], last, *reaching, run.first, run.count),
        )

    def trim(self, vector: tuple[PrefixHash, ...], ledger_checkpoint: Snapshot) -> None:
        """Have `ledger_checkpoint` stand for everything below `vector` from now on.

        Raises sqlite3.Error when that isn't durable.
        """
        with self._db:
            insert(self._db, "ledger", 1, self.scope, *ledger_checkpoint, pack_vector(vector))
            self._db.executemany(
                "DELETE FROM runs WHERE author = ? AND first + count <= ?",
                [(prefix.log, prefix.count) for prefix in vector],
            )
            pasts = [
                (log_id(author_of(prefix.log), 0), prefix.log)
                for prefix in vector
                if is_past(prefix.log)
            ]
            self._db.executemany("DELETE FROM runs WHERE author BETWEEN ? AND ?", pasts)
        before = self._counts
        self._counts = ledger_checkpoint[0]
        if before not in (None, ledger_checkpoint[0]):
            with suppress(OSError):  # the next start tries again
                durable.unlink(ledger_checkpoint_path(self._directory, before))


def _row(run: SignedBatch) -> tuple[LogId, int, int, bytes, bytes]:
    return run.log, run.first, run.count, run.payload, run.signature
