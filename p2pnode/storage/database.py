"""Open the SQLite databases of a node and of a run, and recover from damage to them.

A damaged database never keeps a node from starting. It is quarantined and replaced by an empty one.
Membership records and ledger entries are salvaged if they are readable, and peers send the rest
again. A banned peer stays out in any case: it lacks the newest key, which is in `swarm.key`.

Every commit is durable when it returns (write-ahead log, `synchronous=FULL`). All calls block.

A database is opened exclusively. Its log then needs no shared memory, which a network file system
can't provide. Where there are no locks either, only the data directory's `Lock` protects it.

Source: the SQLite documentation on WAL, on `integrity_check` and on how databases get corrupted.
In particular, a log must only ever be paired with the database that it belongs to.
"""

import fcntl
import os
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.formats import DATA_DIRECTORY
from p2pnode.paths import exists
from p2pnode.storage import durable

STATE_FILE = "state.db"
LEDGER_FILE = "ledger.db"  # In a run's directory.
BUSY_S_MAX = 5.0  # In case a user has the database open in another tool.
# The version is added to this, so that a flipped bit isn't mistaken for another version.
_APPLICATION_ID = 0x70327000

_PEER = "peer BLOB PRIMARY KEY CHECK (length(peer) = 32)"
# `integrity_check` also verifies the CHECK constraints.
_STATE_TABLES: Mapping[str, str] = {
    "peers": (
        f"{_PEER}, addresses TEXT NOT NULL CHECK (json_valid(addresses)), seen REAL NOT NULL, "
        "address TEXT NOT NULL, via TEXT NOT NULL, reached REAL NOT NULL"
    ),
    "notes": "key TEXT PRIMARY KEY, value TEXT NOT NULL",
    # Membership records.
    "records": (
        "signature BLOB PRIMARY KEY, kind INTEGER NOT NULL CHECK (kind IN (1, 2, 3)), body BLOB "
        "NOT NULL"
    ),
}
_LEDGER_TABLES: Mapping[str, str] = {
    # The version vector is one value: with half of it, a ledger would apply entries twice.
    "ledger": (
        "id INTEGER PRIMARY KEY CHECK (id = 1), scope BLOB NOT NULL, checkpoint BLOB, "
        "size INTEGER, vector BLOB NOT NULL, bases BLOB NOT NULL"
    ),
    # Not WITHOUT ROWID: in SQLite 3.40, the check reports such a table as damaged if its key
    # isn't its first columns (tested)
    "batches": (
        "log BLOB NOT NULL, first INTEGER NOT NULL, count INTEGER NOT NULL, payload BLOB NOT NULL, "
        "signature BLOB NOT NULL, path BLOB NOT NULL, PRIMARY KEY (log, first)"
    ),
}
TABLES = {STATE_FILE: _STATE_TABLES, LEDGER_FILE: _LEDGER_TABLES}
# A member may have no peer that can resend these. Records and batches are verified when loaded.
SALVAGED_TABLES = ("records", "notes", "batches")
# Errors caused by the disk or by another process. They don't mean that the file is damaged.
_TRANSIENT_ERRORS = {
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
    """The database's content is not what was written."""


def insert(db: sqlite3.Connection, table: str, *values: Any) -> None:
    """Insert a row, or replace the row with the same key."""
    db.execute(f"INSERT OR REPLACE INTO {table} VALUES ({', '.join('?' * len(values))})", values)  # noqa: S608 - a table of ours


def rows(
    db: sqlite3.Connection, table: str, clauses: str = "", parameters: Sequence[Any] = ()
) -> list[Row]:
    """Return the rows of `table`.

    `clauses` may add clauses such as WHERE, with parameters in `parameters`.
    """
    return db.execute(f"SELECT * FROM {table} {clauses}", parameters).fetchall()  # noqa: S608 - a table of ours


def open_database(path: Path, warnings: list[str]) -> sqlite3.Connection:
    """Open, create or upgrade a `STATE_FILE` or a `LEDGER_FILE`, and add damage to `warnings`.

    Raises:
        ConfigError: The file can't be opened, or a newer p2pnode has written it.
    """
    tables = TABLES[path.name]
    try:
        try:
            return _connect(path, tables)
        except DamagedError as error:
            warnings.append(_replace(path, str(error)))
        return _connect(path, tables)
    except (OSError, sqlite3.Error) as error:
        raise ConfigError(
            f"{path} can't be opened ({error})",
            "free disk space or choose another data directory",
            code=ErrorCode.UNUSABLE_DATA_DIR,
            subject=str(path),
        ) from None


def read_version(path: Path) -> int:
    """Return a database's version, or 0 if it is missing or damaged. It may be in use."""
    uri = f"{path.absolute().as_uri()}?mode=ro&immutable=1"
    with suppress(sqlite3.Error, UnicodeDecodeError), closing(sqlite3.connect(uri, uri=True)) as db:
        return _version_of(db)
    return 0


def _version_of(db: sqlite3.Connection) -> int:
    version: int = db.execute("PRAGMA user_version").fetchone()[0]
    application = db.execute("PRAGMA application_id").fetchone()[0]
    return version if application == _APPLICATION_ID + version else 0


def _open_exclusively(path: Path) -> sqlite3.Connection:
    uri = path.absolute().as_uri() + ("" if _has_locks(path) else "?vfs=unix-none")
    db = sqlite3.connect(uri, uri=True, timeout=BUSY_S_MAX, check_same_thread=False)
    db.execute("PRAGMA locking_mode = EXCLUSIVE")
    return db


def _has_locks(path: Path) -> bool:
    """Return False if the file system refuses the locks that SQLite takes. Creates the file."""
    fd = durable.open_file(path, os.O_RDWR | os.O_CREAT)
    try:
        fcntl.lockf(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError | PermissionError)  # Another process has one.
    finally:
        os.close(fd)
    return True


def _connect(path: Path, tables: Mapping[str, str]) -> sqlite3.Connection:
    """Open the database, or raise `DamagedError`."""
    db = _open_exclusively(path)
    try:
        with suppress(OSError):  # Without permissions on files, the directory protects it.
            path.chmod(durable.FILE_MODE)
        db.execute("PRAGMA synchronous = FULL")
        db.execute("PRAGMA fullfsync = ON")  # For macOS.
        _initialize_or_check(db, path, tables)
        db.execute("PRAGMA journal_mode = WAL")
        # Some builds overwrite deleted pages with zeros, which would double the ledger's writes.
        db.execute("PRAGMA secure_delete = FAST")
    except BaseException as error:
        db.close()
        if _indicates_damage(error):
            raise DamagedError(str(error)) from None
        raise
    return db


def _indicates_damage(error: BaseException) -> bool:
    if isinstance(error, sqlite3.Error):
        primary_code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        return primary_code not in _TRANSIENT_ERRORS
    return isinstance(error, OverflowError | MemoryError | UnicodeDecodeError)


def _initialize_or_check(db: sqlite3.Connection, path: Path, tables: Mapping[str, str]) -> None:
    """Create the tables of a new database, or check the integrity of an existing one."""
    version = _version_of(db)
    DATA_DIRECTORY.check(version, path)
    schema = dict(db.execute("SELECT name, sql FROM sqlite_master WHERE type = 'table'").fetchall())
    expected = {
        table: f"CREATE TABLE {table} ({columns}) STRICT" for table, columns in tables.items()
    }
    if not (version or schema):
        _commit_version(db, *expected.values())
    elif schema != expected:
        raise DamagedError("it has unexpected tables")
    elif (damage := db.execute("PRAGMA integrity_check(1)").fetchone()[0]) != "ok":
        raise DamagedError(str(damage).replace("\n", " "))
    elif version < DATA_DIRECTORY.version:  # All versions so far have the same tables.
        _commit_version(db)


def _commit_version(db: sqlite3.Connection, *statements: str) -> None:
    """Run `statements`, and mark the database as current, in one transaction."""
    version = DATA_DIRECTORY.version
    marks = f"PRAGMA user_version = {version}; PRAGMA application_id = {_APPLICATION_ID + version}"
    db.executescript("; ".join(["BEGIN", *statements, marks, "COMMIT"]))
    db.execute("PRAGMA wal_checkpoint")  # `read_version` doesn't see the log.


def _replace(path: Path, damage: str) -> str:
    """Replace a damaged database, salvage what is readable, and return a warning for the user."""
    tables = TABLES[path.name]
    lost: list[str] = []
    salvaged = [
        (table, row)
        for table in SALVAGED_TABLES
        if table in tables
        for row in _readable_rows(path, table, lost)
    ]
    quarantined = durable.quarantine_path(path)
    new = durable.temporary_path(path)
    for suffix in ("", "-wal"):
        if exists(_with_suffix(path, suffix)) and not exists(_with_suffix(quarantined, suffix)):
            durable.link(_with_suffix(path, suffix), _with_suffix(quarantined, suffix))
    for suffix in ("", "-journal", "-wal", "-shm"):
        durable.unlink(_with_suffix(new, suffix))
    with closing(_connect(new, tables)) as db, db:
        for table, row in salvaged:
            # Skip rows that violate the table's constraints.
            with suppress(sqlite3.IntegrityError, sqlite3.OperationalError):
                insert(db, table, *row)
    # Before the rename: the old log would corrupt the new database.
    for suffix in ("-wal", "-shm"):
        durable.unlink(_with_suffix(path, suffix))
    durable.sync_directory(path.parent)
    durable.rename(new, path)
    durable.sync_directory(path.parent)
    losses = f" (partly lost: {', '.join(lost)})" if lost else ""
    return f"{path.name} was damaged ({damage}) and quarantined as {quarantined.name}{losses}"


def _with_suffix(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


def _readable_rows(path: Path, table: str, lost: list[str]) -> Iterator[Row]:
    """Yield a table's rows up to the first damage. If there is any, add the table to `lost`."""
    try:
        with closing(_open_exclusively(path)) as db:
            yield from db.execute(f"SELECT * FROM {table}")  # noqa: S608 - a table of ours
    except sqlite3.Error, OverflowError, MemoryError:
        lost.append(table)
