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

from p2pnode.errors import ConfigError, ErrorCode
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
MARK = struct.Struct(">40sQ32s")  # One element of a version vector: log, count, hash chain.
# Several times `Limits.batch_entries_max`. This bounds the rows to search.
BATCH_ENTRIES_MAX = 4096

LedgerCheckpointFile = tuple[Digest, int]  # Digest and size in bytes.


def ledger_checkpoint_path(directory: Path, digest: bytes) -> Path:
    return directory / f"{LEDGER_CHECKPOINT_PREFIX}{digest.hex()[:32]}.safetensors"


def pack_vector(vector: Iterable[PrefixHash]) -> bytes:
    """Encode a version vector for the database and for ledger checkpoints."""
    return b"".join(MARK.pack(prefix.log, prefix.count, prefix.chain) for prefix in vector)


def unpack_vector(data: durable.Buffer) -> tuple[PrefixHash, ...]:
    """Reverse `pack_vector`."""
    return tuple(starmap(PrefixHash, MARK.iter_unpack(data)))


class LedgerStore:
    """The ledger's tables. A write is durable when it returns, or raises `sqlite3.Error`."""

    def __init__(self, db: sqlite3.Connection, directory: Path) -> None:
        self._db = db
        self._directory = directory
        self.scope = b""  # Set by `load`.
        self._current: Digest | None = None  # The ledger checkpoint that the database names.

    def load(self, scope: bytes, *, replacing: bool = False) -> SavedLedger:
        """Return the saved ledger.

        Args:
            scope: The swarm's digest followed by the schema digest.
            replacing: If True, discard a ledger of another scope.

        Raises:
            ConfigError: The saved ledger has another scope, and `replacing` is False.
        """
        if not any(row[1] == scope or not replacing for row in rows(self._db, "ledger")):
            with self._db:
                if replacing:
                    self._db.execute("DELETE FROM ledger")
                    self._db.execute("DELETE FROM runs")
                    self._db.execute("DELETE FROM proofs")
                insert(self._db, "ledger", 1, scope, None, None, b"")
        [(_, saved_scope, digest, size, vector)] = rows(self._db, "ledger")
        if saved_scope != scope:
            raise ConfigError(
                f"the ledger in {self._directory} is of another swarm, task or recipe; go back to "
                "that one or choose another --data-dir",
                code=ErrorCode.LEDGER_MISMATCH,
            )
        self.scope = scope
        self._current = digest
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
        # If no ledger checkpoint is named, keep the files: a backup of the database may need them.
        if digest is not None:
            current = ledger_checkpoint_path(self._directory, digest)
            for path in set(self._directory.glob(f"{LEDGER_CHECKPOINT_PREFIX}*")) - {current}:
                durable.unlink(path)
        return restored

    def ends_of(self, author: PeerId) -> dict[LogId, int]:
        """Return the number of stored entries in each of an author's logs."""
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

    def log(self, effects: Sequence[AppendLedger]) -> None:
        """Write the effects in one transaction."""
        with self._db:
            for effect in effects:
                for batch in effect.batches:
                    insert(self._db, "runs", *_row(batch))
                    self._forget_covered(batch)
                # The latest proof names the earliest step, and other peers need no more.
                for proof in effect.proofs:
                    self._db.execute("DELETE FROM proofs WHERE author = ?", (proof.first.log,))
                    insert(self._db, "proofs", *_row(proof.first), *_row(proof.second)[1:])

    def _forget_covered(self, batch: SignedBatch) -> None:
        """Delete the batches that `batch` makes redundant, so that overlaps don't accumulate."""
        last = batch.first + batch.count
        near = batch.log, batch.first - BATCH_ENTRIES_MAX, last
        signed = "FROM runs WHERE author = ? AND first BETWEEN ? AND ? "
        reaching = self._db.execute(
            f"SELECT first, count {signed} AND first + count >= ? ORDER BY first + count, first "
            "LIMIT 1",
            (*near, batch.first),
        ).fetchone()
        self._db.execute(
            f"DELETE {signed} AND first >= ? AND first + count <= ? AND (first, count) NOT IN "
            "(VALUES (?, ?), (?, ?))",
            (*near, reaching[0], last, *reaching, batch.first, batch.count),
        )

    def trim(self, vector: tuple[PrefixHash, ...], ledger_checkpoint: LedgerCheckpointFile) -> None:
        """Replace all entries up to `vector` with `ledger_checkpoint`."""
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
        before = self._current
        self._current = ledger_checkpoint[0]
        if before not in (None, ledger_checkpoint[0]):
            with suppress(OSError):  # The next start tries again.
                durable.unlink(ledger_checkpoint_path(self._directory, before))


def _row(batch: SignedBatch) -> tuple[LogId, int, int, bytes, bytes]:
    return batch.log, batch.first, batch.count, batch.payload, batch.signature
