"""Database damage is detected, and loses only data that peers can resend."""

import random
import sqlite3
from contextlib import closing
from pathlib import Path

from p2pnode.errors import ErrorCode
from p2pnode.storage.database import STATE_FILE, TABLES, insert, open_database, rows
from tests.support.errors import raises

PAGE_BYTES = 4096  # SQLite's default


def filled(directory: Path) -> Path:
    """A database with membership records and peers."""
    directory.mkdir()
    with closing(open_database(directory / STATE_FILE, [])) as db, db:
        for n in range(60):
            name = n.to_bytes(32, "big")
            insert(db, "peers", name, f'["/ip4/192.0.2.{n}/tcp/4001"]', 1.5 * n, "", "direct", 2.0)
            insert(db, "records", 2 * name, 1 + n % 2, b"somebody came, or was banned")
            insert(db, "notes", f"note {n}", "text")
    return directory / STATE_FILE


def content(directory: Path) -> dict[str, list[tuple[object, ...]]]:
    with closing(open_database(directory / STATE_FILE, [])) as db:
        return {table: sorted(rows(db, table), key=repr) for table in TABLES[STATE_FILE]}


def test_membership_survives_damage_to_other_tables(tmp_path: Path) -> None:
    path = filled(tmp_path / "node")
    before = content(path.parent)
    with closing(sqlite3.connect(path)) as db:
        [page] = db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'peers'").fetchone()
    data = bytearray(path.read_bytes())
    data[(page - 1) * PAGE_BYTES : page * PAGE_BYTES] = random.Random(page).randbytes(PAGE_BYTES)
    path.write_bytes(data)
    warnings: list[str] = []
    open_database(path, warnings).close()
    [warning] = warnings
    assert warning.startswith(f"{STATE_FILE} was damaged (")
    assert f"{STATE_FILE}.unreadable-1" in warning
    assert "lost" not in warning
    assert content(path.parent) == before | {"peers": []}
    assert (path.parent / f"{STATE_FILE}.unreadable-1").read_bytes() == data


def test_warning_names_unreadable_tables(tmp_path: Path) -> None:
    path = filled(tmp_path / "node")
    path.write_bytes(b"x" * PAGE_BYTES + path.read_bytes()[PAGE_BYTES:])
    warnings: list[str] = []
    open_database(path, warnings).close()
    assert "records, notes" in warnings[0]
    assert not any(content(path.parent).values())


def test_invalid_row_counts_as_damage(tmp_path: Path) -> None:
    path = filled(tmp_path / "node")
    with closing(sqlite3.connect(path)) as db, db:
        db.execute("PRAGMA ignore_check_constraints = ON")
        db.execute("UPDATE records SET kind = 9 WHERE signature = zeroblob(64)")
    warnings: list[str] = []
    open_database(path, warnings).close()
    assert "CHECK constraint failed in records" in warnings[0]
    assert len(content(path.parent)["records"]) == 59


def test_old_write_ahead_log_is_not_applied_to_new_database(tmp_path: Path) -> None:
    directory = tmp_path / "node"
    directory.mkdir()
    db = open_database(directory / STATE_FILE, [])
    with db:
        insert(db, "notes", "note", "text")
    copy = tmp_path / "copy"
    copy.mkdir()
    for suffix in ("", "-wal"):  # as a power cut would leave them
        (copy / f"{STATE_FILE}{suffix}").write_bytes(
            (directory / f"{STATE_FILE}{suffix}").read_bytes()
        )
    db.close()
    (copy / STATE_FILE).write_bytes(b"x" * PAGE_BYTES)
    warnings: list[str] = []
    open_database(copy / STATE_FILE, warnings).close()
    assert "was damaged" in warnings[0]
    assert content(copy)["notes"] == []
    assert f"{STATE_FILE}-wal" not in [entry.name for entry in copy.iterdir()]


def test_read_only_disk_raises_config_error(tmp_path: Path) -> None:
    (tmp_path / STATE_FILE).mkdir()
    with raises(ErrorCode.UNUSABLE_DATA_DIR) as caught:
        open_database(tmp_path / STATE_FILE, [])
    assert "state.db" in str(caught.value)
