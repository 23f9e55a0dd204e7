"""Open `state.db`, the node's SQLite database, and recover from damage to it.

A damaged database never keeps a node from starting. It is quarantined and replaced by an empty one.
Peers send the ledger and their addresses again, and membership records are salvaged if they are
readable. Even if they are not, a banned peer stays out: it lacks the swarm's newest key, and keys
are stored in `swarm.key`.

Every commit is durable when it returns (write-ahead log, `synchronous=FULL`). All calls block.

Source: the SQLite documentation on WAL, on `quick_check` and on how databases get corrupted. In
particular, a log must only ever be paired with the database that it belongs to.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError
from p2pnode.storage import durable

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
# From a damaged file: peers don't have all of these.
SALVAGED_TABLES = ("records", "allowed", "notes")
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
    """Replace a damaged database by a new one with the readable rows of `SALVAGED_TABLES`.

    Return a text for people.
    """
    lost: list[str] = []
    legible = [(table, row) for table in SALVAGED_TABLES for row in _legible(path, table, lost)]
    aside = durable.quarantine_path(path)
    new = durable.temporary_path(path)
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
