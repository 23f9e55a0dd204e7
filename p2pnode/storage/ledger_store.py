"""Store the ledger: signed batches and the current ledger checkpoint.

Each ledger checkpoint has a file of its own, so a single database commit decides which is current.
Stored batches only supplement that checkpoint: those above it shorten what a crash loses, and those
below it can be served to peers after a restart. They may have gaps.

A checkpoint's file is named after its digest, and contains its version vector. So it can be
verified and used without the database.
"""

import sqlite3
import struct
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import astuple, dataclass
from functools import partial
from itertools import starmap
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.paths import list_directory
from p2pnode.protocols.api.effects import TrimLedger
from p2pnode.protocols.wire.entries import PrefixHash, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, Tree, leaf
from p2pnode.storage import durable
from p2pnode.storage.database import Row, insert, rows
from p2pnode.storage.directory import NEW_RUN_HINT
from p2pnode.storage.safetensors import read_header

LEDGER_CHECKPOINT_PREFIX = "ledger-checkpoint-"
VECTOR_TENSOR = "cut"
_SUFFIX = ".safetensors"
_NAME_DIGITS = 32
_PATTERN = f"{LEDGER_CHECKPOINT_PREFIX}{'[0-9a-f]' * _NAME_DIGITS}{_SUFFIX}"
MARK = struct.Struct(">40sQ32s")  # One element of a version vector: log, count, hash chain.

LedgerCheckpointFile = tuple[Digest, int]  # Digest and size in bytes.


def ledger_checkpoint_path(directory: Path, digest: bytes) -> Path:
    return directory / f"{LEDGER_CHECKPOINT_PREFIX}{digest.hex()[:_NAME_DIGITS]}{_SUFFIX}"


def pack_vector(vector: Iterable[PrefixHash]) -> bytes:
    """Encode a version vector for the database and for ledger checkpoints."""
    return b"".join(MARK.pack(prefix.log, prefix.count, prefix.chain) for prefix in vector)


def unpack_vector(data: durable.Buffer) -> tuple[PrefixHash, ...]:
    """Reverse `pack_vector`."""
    return tuple(starmap(PrefixHash, MARK.iter_unpack(data)))


@dataclass(frozen=True, slots=True)
class _IntactFile:
    """A ledger checkpoint whose content has the digest in its name."""

    digest: Digest
    size: int
    vector: tuple[PrefixHash, ...]

    @property
    def entries(self) -> int:
        return sum(prefix.count for prefix in self.vector)


def has_intact_sum(directory: Path) -> bool:
    """Return True if a run's directory has a ledger checkpoint that is not damaged."""
    for path in list_directory(directory, _PATTERN):
        with suppress(OSError, ValueError):
            _verify(path)
            return True
    return False


class LedgerStore:
    """The ledger's tables. A write is durable when it returns, or raises `sqlite3.Error`.

    Args:
        db: The run's database.
        directory: The run's directory, which holds the ledger checkpoint.
        warnings: Receives a message if that checkpoint is missing or damaged.

    Attributes:
        lost_vector: None unless `load` has found that the run's sum is lost, and that the stored
            batches can't replace it. Then its version vector, which is empty if that is lost too.
    """

    def __init__(self, db: sqlite3.Connection, directory: Path, warnings: list[str]) -> None:
        self._db = db
        self._directory = directory
        self._warnings = warnings
        self.scope = b""  # Set by `load`.
        self.lost_vector: tuple[PrefixHash, ...] | None = None
        self._current: Digest | None = None

    def load(self, scope: bytes, *, has_checkpoint: bool = False) -> SavedLedger:
        """Return the saved ledger.

        If the database names no intact ledger checkpoint, the one with the most entries is used.
        Damaged ones are quarantined and reported.

        Args:
            scope: The swarm's digest followed by the schema digest.
            has_checkpoint: True if the run has saved a training checkpoint, and so a sum.

        Raises:
            ConfigError: The saved ledger has another scope.
        """
        stored = rows(self._db, "ledger")
        _, saved_scope, digest, _, vector, bases = stored[0] if stored else _first_row(scope)
        if saved_scope != scope:
            raise ConfigError(
                f"the ledger in {self._directory} belongs to other initial weights, or to another "
                "mode or ScalarsConfig",
                "restore the previous settings",
                NEW_RUN_HINT,
                code=ErrorCode.CHECKPOINT_MISMATCH,
            )
        self.scope = scope
        batches = tuple(starmap(SignedBatch, rows(self._db, "batches", "ORDER BY log, first")))
        paths = sorted(list_directory(self._directory, _PATTERN))
        named = None if digest is None else ledger_checkpoint_path(self._directory, digest)
        file = None if named is None else self._open(named)
        if file is None:
            others = filter(None, (self._open(path) for path in paths if path != named))
            file = max(others, key=lambda other: other.entries, default=None)
            bases = b""  # They belong to the named checkpoint.
        self.lost_vector = None
        if file is None and named is not None:
            lost_vector = unpack_vector(vector)
            self.lost_vector = None if _can_replay(lost_vector, batches) else lost_vector
        elif file is None and has_checkpoint and not stored:
            self.lost_vector = ()
        if not stored and self.lost_vector is None:  # Otherwise a kill would hide the loss.
            with self._db:
                insert(self._db, "ledger", *_first_row(scope))
        if file is None:
            return SavedLedger(batches=batches)

        self._current = file.digest
        current = ledger_checkpoint_path(self._directory, file.digest)
        for path in set(self._directory.glob(f"{LEDGER_CHECKPOINT_PREFIX}*{_SUFFIX}")) - {current}:
            durable.unlink(path)
        return SavedLedger(
            batches=batches,
            vector=file.vector,
            ledger_checkpoint=(file.digest, file.size),
            bases=unpack_vector(bases),
        )

    def _open(self, path: Path) -> _IntactFile | None:
        """Return a ledger checkpoint if it is intact. Otherwise quarantine and report it."""
        try:
            return _verify(path)
        except (OSError, ValueError) as error:
            damage = error.strerror if isinstance(error, OSError) else error
        warning = f"the shared model in {path.name} is unreadable ({damage})"
        with suppress(OSError):
            quarantined = durable.quarantine_path(path)
            durable.rename(path, quarantined)
            warning += f" and was quarantined as {quarantined.name}"
        self._warnings.append(warning)
        return None

    def append(self, batches: Iterable[SignedBatch]) -> None:
        """Store batches in one transaction."""
        with self._db:
            for batch in batches:
                insert(self._db, "batches", *astuple(batch))

    def drop_batches(self) -> None:
        """Delete all batches, before a sum is written that contains them under another name."""
        with self._db:
            self._db.execute("DELETE FROM batches")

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


def _first_row(scope: bytes) -> Row:
    """Return the row of a ledger that has no checkpoint yet."""
    return (1, scope, None, None, b"", b"")


def _can_replay(vector: Iterable[PrefixHash], batches: Iterable[SignedBatch]) -> bool:
    """Return True if batches, in the order of their positions, hold all entries of a vector."""
    counts = Counter[LogId]()
    for batch in batches:
        if batch.first == counts[batch.log]:
            counts[batch.log] += batch.count
    return all(prefix.count <= counts[prefix.log] for prefix in vector)


def _verify(path: Path) -> _IntactFile:
    """Read a ledger checkpoint. Raises `OSError`, or `ValueError` if it is damaged."""
    with path.open("rb") as file:
        leaves = [leaf(chunk) for chunk in iter(partial(file.read, CHUNK_BYTES), b"")]
        size = file.tell()
        digest = Tree.of_leaves(leaves).digest if leaves else Digest(b"")
        if ledger_checkpoint_path(path.parent, digest) != path:
            raise ValueError("its digest is wrong")
        *_, first, last = read_header(path).places[VECTOR_TENSOR]
        file.seek(first)
        return _IntactFile(digest, size, unpack_vector(file.read(last - first)))
