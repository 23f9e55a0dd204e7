"""Store of a node: its key, known peers, members, ledger and checkpoints.

Owns the data directory as a whole: `state.db`, checkpoints and what belongs to them
(`checkpoints.py`). Unreadable state is put aside and reported, never deleted. Calls block on the
disk: the driver makes them in a thread of its own.
"""

from __future__ import annotations

import json
import logging
import sqlite3
import struct
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import starmap
from pathlib import Path
from typing import Any, Protocol

from p2pnode.config.addresses import CIRCUIT
from p2pnode.errors import ConfigError
from p2pnode.protocols.api.effects import AppendLedger, StoreRecord
from p2pnode.protocols.wire.entries import EquivocationProof, PrefixHash, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of, is_past, log_id
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Contact, RecordKind, SignedRecord
from p2pnode.storage import durable
from p2pnode.storage.checkpoints import Checkpoints
from p2pnode.storage.directory import Lock, load_seed, prepare_directory

# --- database -------------------------------------------------------------------------------------
# `state.db`: SQLite, opened so that damage is found and doesn't keep a node from starting.
#
# Owns the tables, and the treatment of a damaged file: it is put aside, and an empty one replaces
# it. Peers send ledger and addresses again. Records of members and bans are taken over if they can
# be read. If they can't, a banned peer still isn't let in: it lacks the newest key, and keys are in
# `swarm.key`. Calls block on the disk.
#
# Every commit is durable when it returns (write-ahead log, `synchronous=FULL`). Source: SQLite's
# documentation of WAL, of `quick_check`, and of how databases get corrupted (a log must never meet
# another database than its own).


STATE_FILE = "state.db"
STATE_VERSION = 1
BUSY_S_MAX = 5.0  # while a person looks into the database with a tool
_APPLICATION = 0x70327000  # plus the version, so that a flipped bit isn't taken for another version

_PEER = "peer BLOB PRIMARY KEY CHECK (length(peer) = 32)"
# `quick_check` checks the CHECKs, too
TABLES: Mapping[str, str] = {
    "peers": (
        f"{_PEER}, addresses TEXT NOT NULL CHECK (json_valid(addresses)), seen REAL NOT NULL, "
        "address TEXT NOT NULL, via TEXT NOT NULL, reached REAL NOT NULL"
    ),
    "notes": "key TEXT PRIMARY KEY, value TEXT NOT NULL",
    # of the members
    "records": (
        "signature BLOB PRIMARY KEY, kind INTEGER NOT NULL CHECK (kind IN (1, 2, 3)), body BLOB "
        "NOT NULL"
    ),
    "allowed": f"{_PEER}, seen REAL NOT NULL",
    # the version vector is one value: a ledger with half of it would apply gradients twice
    "ledger": (
        "id INTEGER PRIMARY KEY CHECK (id = 1), scope BLOB NOT NULL, snapshot BLOB, size INTEGER, "
        "cut BLOB NOT NULL"
    ),
    # no WITHOUT ROWID: quick_check of SQLite 3.40 takes a sound table for damaged when its key
    # isn't its first columns (tested)
    "runs": (
        "author BLOB NOT NULL, first INTEGER NOT NULL, count INTEGER NOT NULL, payload BLOB NOT "
        "NULL, signature BLOB NOT NULL, PRIMARY KEY (author, first, count)"
    ),
    "proofs": (
        "author BLOB NOT NULL, first INTEGER NOT NULL, count INTEGER NOT NULL, payload BLOB NOT "
        "NULL, signature BLOB NOT NULL, other_first INTEGER NOT NULL, other_count INTEGER NOT "
        "NULL, other_payload BLOB NOT NULL, other_signature BLOB NOT NULL, PRIMARY KEY "
        "(signature, other_signature)"
    ),
}
TAKEN_OVER = ("records", "allowed", "notes")  # from a damaged file: peers don't have all of these
# errors of a statement while the file itself is sound: from the disk, or from another process
_PASSING = {
    sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_LOCKED,
    sqlite3.SQLITE_FULL,
    sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_READONLY,
    sqlite3.SQLITE_PERM,
    sqlite3.SQLITE_CANTOPEN,
}

Row = tuple[Any, ...]


class AccessChange(Protocol):
    """A change of who may join the swarm. At most one attribute is not None."""

    @property
    def allowed(self) -> PeerId | None: ...

    @property
    def disallowed(self) -> PeerId | None: ...

    @property
    def record(self) -> StoreRecord | None: ...


class DamagedError(sqlite3.DatabaseError):
    """Fault of a file whose content isn't what was written; the text says where."""


def insert(db: sqlite3.Connection, table: str, *values: Any) -> None:
    """Insert a row, or replace the row with the same key. Raises sqlite3.Error."""
    db.execute(f"INSERT OR REPLACE INTO {table} VALUES ({', '.join('?' * len(values))})", values)  # noqa: S608 - a table of ours


def rows(
    db: sqlite3.Connection, table: str, rest: str = "", given: Sequence[Any] = ()
) -> list[Row]:
    """Return rows of a table. `rest`: WHERE, ORDER BY and so on. Raises sqlite3.Error."""
    return db.execute(f"SELECT * FROM {table} {rest}", given).fetchall()  # noqa: S608 - a table of ours


# --- opening --------------------------------------------------------------------------------------


def open_state(directory: Path, warnings: list[str]) -> sqlite3.Connection:
    """Open the database of `directory`, made when there is none; `warnings` gets texts for people.

    Raises ConfigError.
    """
    path = directory / STATE_FILE
    try:
        try:
            return _connect(path)
        except DamagedError as error:
            warnings.append(_replace(path, str(error)))
        return _connect(path)
    except (OSError, sqlite3.Error) as error:
        raise ConfigError(
            f"{path} can't be opened ({error}); free the disk or choose another --data-dir"
        ) from None


def _connect(path: Path) -> sqlite3.Connection:
    """Open a sound database.

    Raises DamagedError, sqlite3.Error, ConfigError when a newer version wrote it.
    """
    db = sqlite3.connect(path, timeout=BUSY_S_MAX, check_same_thread=False)
    try:
        path.chmod(durable.FILE_MODE)
        _check(db, path)
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = FULL")
        db.execute("PRAGMA fullfsync = ON")  # on macOS
    except BaseException as error:
        db.close()
        if isinstance(error, OverflowError | MemoryError | UnicodeDecodeError) or (
            isinstance(error, sqlite3.Error)
            and getattr(error, "sqlite_errorcode", 0) & 0xFF not in _PASSING
        ):
            raise DamagedError(str(error)) from None
        raise
    return db


def _check(db: sqlite3.Connection, path: Path) -> None:
    """Make the tables of a new file; check whether an old one is sound."""
    version, application = (
        db.execute(f"PRAGMA {name}").fetchone()[0] for name in ("user_version", "application_id")
    )
    schema = dict(db.execute("SELECT name, sql FROM sqlite_master WHERE type = 'table'").fetchall())
    ours = {table: f"CREATE TABLE {table} ({columns}) STRICT" for table, columns in TABLES.items()}
    if not (version or application or schema):
        db.executescript(
            f"BEGIN; {'; '.join(ours.values())}; PRAGMA user_version = {STATE_VERSION}; "
            f"PRAGMA application_id = {_APPLICATION + STATE_VERSION}; COMMIT"
        )
    elif version > STATE_VERSION and application == _APPLICATION + version:
        raise ConfigError(
            f"{path} was written by a newer p2pnode; install that version or choose another "
            "--data-dir"
        )
    elif schema != ours:
        raise DamagedError("it has other tables")
    elif (damage := db.execute("PRAGMA quick_check(1)").fetchone()[0]) != "ok":
        raise DamagedError(str(damage).replace("\n", " "))


def _replace(path: Path, why: str) -> str:
    """Replace a damaged database by a new one with the readable rows of `TAKEN_OVER`.

    Return a text for people.
    """
    lost: list[str] = []
    legible = [(table, row) for table in TAKEN_OVER for row in _legible(path, table, lost)]
    aside = durable.quarantine_path(path)
    new = durable.temporary_of(path)
    for suffix in ("", "-wal"):
        if _beside(path, suffix).exists() and not _beside(aside, suffix).exists():
            durable.link(_beside(path, suffix), _beside(aside, suffix))
    for suffix in ("", "-journal", "-wal", "-shm"):
        durable.unlink(_beside(new, suffix))
    with closing(_connect(new)) as db, db:
        for table, row in legible:
            # It isn't a valid row of this table.
            with suppress(sqlite3.IntegrityError, sqlite3.OperationalError):
                insert(db, table, *row)
    for suffix in ("-wal", "-shm"):  # first: the old log must never meet the new database
        durable.unlink(_beside(path, suffix))
    durable.sync_directory(path.parent)
    durable.rename(new, path)
    durable.sync_directory(path.parent)
    gone = (
        f"; lost in part: {', '.join(lost)} (bans still hold, and members tell them again)"
        if lost
        else ""
    )
    return (
        f"{STATE_FILE} was damaged ({why}) and put aside as {aside.name}; the ledger and "
        f"addresses come back from peers{gone}"
    )


def _beside(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


def _legible(path: Path, table: str, lost: list[str]) -> Iterator[Row]:
    """Yield the rows of one table in a damaged database, up to the damage; add the table to `lost`
    if there is any.
    """
    try:
        with closing(sqlite3.connect(path, timeout=BUSY_S_MAX)) as db:
            yield from db.execute(f"SELECT * FROM {table}")  # noqa: S608 - a table of ours
    except (sqlite3.Error, OverflowError, MemoryError):
        lost.append(table)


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


log = logging.getLogger(__name__)

RECORDS_MAX = 8192  # of the members: several times the valid ones
PEERS_MAX = 256  # remembered between runs: as many as a core's table of contacts


class Store:
    """Open data directory of one node. Raises ConfigError when it can't be used."""

    def __init__(self, directory: Path) -> None:
        prepare_directory(directory)
        self.directory = directory
        self._told = 0  # warnings that were logged
        self.warnings: list[str] = []  # about the state that was found, for people
        with ExitStack() as opened:
            opened.callback(Lock(directory).release)
            try:
                self.seed = load_seed(directory)
                fresh = not (directory / STATE_FILE).exists()
                self._db = opened.enter_context(closing(open_state(directory, self.warnings)))
                self.checkpoints = Checkpoints(directory, self.warnings)
            except OSError as error:
                raise ConfigError(
                    f"{directory} can't be used ({error}); free the disk or choose another "
                    "--data-dir"
                ) from None
            self._opened = opened.pop_all()
        self.ledger = LedgerStore(self._db, directory)
        if fresh and self.checkpoints.newest:
            self.warnings.append(
                f"{STATE_FILE} is lost, and with it remembered peers, bans and the ledger"
            )

    # --- peers and notes --------------------------------------------------------------------------

    def peers(self) -> tuple[Contact, ...]:
        """Return the peers known from earlier runs, the last reached first."""
        found = rows(self._db, "peers", "ORDER BY reached DESC, seen DESC, peer")
        return tuple(
            Contact(PeerId(peer), tuple(json.loads(addresses))) for peer, addresses, *_ in found
        )

    def remember(
        self, contacts: Iterable[Contact], links: Mapping[PeerId, str] | None = None
    ) -> None:
        """Save the addresses of peers, the latest `PEERS_MAX` of them. Raises sqlite3.Error.

        `links`: the connected peers and their addresses.
        """
        now = time.time()
        links = links or {}
        # Of the last link: address, via, time.
        before = {peer: how for peer, _, _, *how in rows(self._db, "peers")}
        with self._db:
            for contact in contacts:
                if not contact.addresses:
                    continue
                how = before.get(contact.peer, ["", "", 0.0])
                if address := links.get(contact.peer):
                    how = [address, "relayed" if CIRCUIT in address else "direct", now]
                insert(self._db, "peers", contact.peer, json.dumps(contact.addresses), now, *how)
            self._db.execute(
                "DELETE FROM peers WHERE peer NOT IN (SELECT peer FROM peers ORDER BY reached "
                "DESC, seen DESC, peer LIMIT ?)",
                (PEERS_MAX,),
            )

    def records(self) -> list[tuple[RecordKind, SignedRecord]]:
        """Return the records of the members."""
        return [
            (RecordKind(kind), SignedRecord(body, signature))
            for signature, kind, body in rows(self._db, "records")
        ]

    def allowed(self) -> frozenset[PeerId]:
        """Return the peers that a person let in here by peer id."""
        return frozenset(peer for peer, _ in rows(self._db, "allowed"))

    def keep(self, change: AccessChange) -> None:
        """Make a change of access durable, except for keys. Raises sqlite3.Error."""
        with self._db:
            if change.allowed is not None:
                insert(self._db, "allowed", change.allowed, time.time())
            if change.disallowed is not None:
                self._db.execute("DELETE FROM allowed WHERE peer = ?", (change.disallowed,))
            if (told := change.record) is not None:
                insert(self._db, "records", told.record.signature, int(told.kind), told.record.body)

    def prune_records(self, kept: Callable[[], frozenset[bytes]]) -> None:
        """Forget records when there are more than `RECORDS_MAX`.

        `kept`: the signatures of the others. Raises sqlite3.Error.
        """
        ((count,),) = self._db.execute("SELECT count(*) FROM records").fetchall()
        if count > RECORDS_MAX:
            good = kept()
            with self._db:
                every = [
                    row
                    for row in self._db.execute("SELECT signature FROM records")
                    if row[0] not in good
                ]
                self._db.executemany("DELETE FROM records WHERE signature = ?", every)

    def note(self, key: str) -> str | None:
        """Return the text under `key`, kept between runs; None if there is none."""
        return next((value for _, value in rows(self._db, "notes", "WHERE key = ?", (key,))), None)

    def put_note(self, key: str, value: str) -> None:
        """Save a short text under `key`. Raises sqlite3.Error."""
        with self._db:
            insert(self._db, "notes", key, value)

    def log_warnings(self) -> None:
        """Log the warnings, each once."""
        for warning in self.warnings[self._told :]:
            log.warning("%s", warning)
        self._told = len(self.warnings)

    # --- the end ----------------------------------------------------------------------------------

    def close(self) -> None:
        """Close everything and release the directory. May be called twice."""
        self._opened.close()
