"""Store the ledger: signed batches and the current ledger checkpoint.

Each ledger checkpoint has a file of its own, so a single database commit decides which is current.
Stored batches only supplement that checkpoint: those above it shorten what a crash loses, and those
below it can be served to peers after a restart. They may have gaps.
"""

import sqlite3
import struct
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import astuple, replace
from functools import partial
from itertools import starmap
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.api.effects import TrimLedger
from p2pnode.protocols.wire.entries import PrefixHash, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, Tree, leaf
from p2pnode.storage import durable
from p2pnode.storage.database import insert, rows
from p2pnode.storage.directory import NEW_RUN_HINT

LEDGER_CHECKPOINT_PREFIX = "ledger-checkpoint-"
_SUFFIX = ".safetensors"
MARK = struct.Struct(">40sQ32s")  # One element of a version vector: log, count, hash chain.

LedgerCheckpointFile = tuple[Digest, int]  # Digest and size in bytes.


def ledger_checkpoint_path(directory: Path, digest: bytes) -> Path:
    return directory / f"{LEDGER_CHECKPOINT_PREFIX}{digest.hex()[:32]}{_SUFFIX}"


def pack_vector(vector: Iterable[PrefixHash]) -> bytes:
    """Encode a version vector for the database and for ledger checkpoints."""
    return b"".join(MARK.pack(prefix.log, prefix.count, prefix.chain) for prefix in vector)


def unpack_vector(data: durable.Buffer) -> tuple[PrefixHash, ...]:
    """Reverse `pack_vector`."""
    return tuple(starmap(PrefixHash, MARK.iter_unpack(data)))


class LedgerStore:
    """The ledger's tables. A write is durable when it returns, or raises `sqlite3.Error`.

    Args:
        db: The run's database.
        directory: The run's directory, which holds the ledger checkpoint.
        warnings: Receives a message if that checkpoint is missing or damaged.
    """

    def __init__(self, db: sqlite3.Connection, directory: Path, warnings: list[str]) -> None:
        self._db = db
        self._directory = directory
        self._warnings = warnings
        self.scope = b""  # Set by `load`.
        self._current: Digest | None = None  # The ledger checkpoint that the database names.

    def load(self, scope: bytes) -> SavedLedger:
        """Return the saved ledger.

        A damaged ledger checkpoint is quarantined and reported. The ledger then starts without it,
        like that of a new member.

        Args:
            scope: The swarm's digest followed by the schema digest.

        Raises:
            ConfigError: The saved ledger has another scope.
        """
        if not rows(self._db, "ledger"):
            with self._db:
                insert(self._db, "ledger", 1, scope, None, None, b"", b"")
        [(_, saved_scope, digest, size, vector, bases)] = rows(self._db, "ledger")
        if saved_scope != scope:
            raise ConfigError(
                f"the ledger in {self._directory} belongs to other initial weights, or to another "
                "mode or ScalarsConfig",
                "restore the previous settings",
                NEW_RUN_HINT,
                code=ErrorCode.CHECKPOINT_MISMATCH,
            )
        self.scope = scope
        saved = SavedLedger(
            batches=tuple(starmap(SignedBatch, rows(self._db, "batches", "ORDER BY log, first"))),
        )
        # Without a usable checkpoint, keep all files: a backup of the database may need them.
        if digest is None or not self._check_file(digest):
            return saved
        self._current = digest
        current = ledger_checkpoint_path(self._directory, digest)
        for path in set(self._directory.glob(f"{LEDGER_CHECKPOINT_PREFIX}*{_SUFFIX}")) - {current}:
            durable.unlink(path)
        return replace(
            saved,
            vector=unpack_vector(vector),
            ledger_checkpoint=(digest, size),
            bases=unpack_vector(bases),
        )

    def _check_file(self, digest: Digest) -> bool:
        """Return True if a ledger checkpoint is intact. Otherwise quarantine and report it."""
        path = ledger_checkpoint_path(self._directory, digest)
        damage = _find_damage(path, digest)
        if damage is None:
            return True
        warning = f"the shared model in {path.name} is unreadable ({damage})"
        with suppress(OSError):
            quarantined = durable.quarantine_path(path)
            durable.rename(path, quarantined)
            warning += f" and was quarantined as {quarantined.name}"
        self._warnings.append(
            f"{warning}; it is fetched from a peer, or learned again if no peer has it "
            "(`p2pnode export --list` shows the earlier models that remain)"
        )
        return False

    def append(self, batches: Iterable[SignedBatch]) -> None:
        """Store batches in one transaction."""
        with self._db:
            for batch in batches:
                insert(self._db, "batches", *astuple(batch))

    def find_missing(self, batches: Iterable[SignedBatch]) -> list[SignedBatch]:
        """Return those of the batches that are not stored."""
        stored = set(self._db.execute("SELECT log, first FROM batches").fetchall())
        return [batch for batch in batches if (batch.log, batch.first) not in stored]

    def trim(
        self,
        effect: TrimLedger,
        ledger_checkpoint: LedgerCheckpointFile,
        superseded: Iterable[Digest] = (),
    ) -> None:
        """Make `ledger_checkpoint` current, and delete the batches that `effect` doesn't retain.

        Args:
            effect: The version vector of the checkpoint, and the ranges to retain.
            ledger_checkpoint: Its file, which must be durable.
            superseded: Checkpoints that were written since the current one. Their files are
                deleted together with that of the current one.
        """
        vector = pack_vector(effect.vector)
        bases = pack_vector(base for base, _ in effect.retained)
        ranges = retained_ranges(effect)
        with self._db:
            insert(self._db, "ledger", 1, self.scope, *ledger_checkpoint, vector, bases)
            stored = self._db.execute("SELECT log, first FROM batches").fetchall()
            self._db.executemany(
                "DELETE FROM batches WHERE log = ? AND first = ?",
                [(log, first) for log, first in stored if first not in ranges.get(log, ())],
            )
        previous = self._current
        self._current = ledger_checkpoint[0]
        for digest in (previous, *superseded):
            if digest not in (None, self._current):
                with suppress(OSError):  # The next start tries again.
                    durable.unlink(ledger_checkpoint_path(self._directory, digest))


def retained_ranges(effect: TrimLedger) -> dict[LogId, range]:
    """Return, for each log, the positions at which a batch must begin to be retained."""
    return {base.log: range(base.count, count) for base, count in effect.retained}


def _find_damage(path: Path, digest: Digest) -> str | None:
    """Return why the file at `path` is not the blob `digest`, or None if it is."""
    try:
        with path.open("rb") as file:
            chunks = iter(partial(file.read, CHUNK_BYTES), b"")
            leaves = [leaf(chunk) for chunk in chunks]
    except OSError as error:
        return str(error.strerror)
    if not leaves or Tree.of_leaves(leaves).digest != digest:
        return "its digest is wrong"
    return None
