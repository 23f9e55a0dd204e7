"""Finds and verifies the newest checkpoint in the data directory of a stopped daemon.

The directory is read by its documented format, without the daemon's code, and is never changed.
"""

import json
import shutil
import sqlite3
import struct
import tempfile
from contextlib import closing
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

RUN = "runs/0001-unnamed"  # These daemons never start a second run.
CHECKPOINTS = f"{RUN}/checkpoints"
BLOBS = f"{RUN}/blobs"
VECTOR_ROW = struct.Struct(">40sQ32s")  # Log, entry count and hash chain.


@dataclass(frozen=True, slots=True)
class Kept:
    """The durable state that a restart can rely on."""

    steps: int = 0
    age: int = 0


def kept(directory: Path) -> Kept:
    """Verify the newest checkpoint, and return its state."""
    notes = sorted((directory / CHECKPOINTS).glob("*.note"))
    if not notes:
        return Kept()
    note = json.loads(notes[-1].read_text("utf-8").splitlines()[0])
    path = notes[-1].with_suffix(".safetensors")
    data = path.read_bytes()
    assert (len(data), sha256(data).hexdigest()) == (note["size"], note["sha256"]), path
    return Kept(note["steps"], note["age"])


def summed_entries(directory: Path) -> int:
    """Return the number of entries in the ledger checkpoint, or 0 if there is none."""
    with tempfile.TemporaryDirectory() as scratch:  # Opening the database would recover its log.
        for path in (directory / RUN).glob("ledger.db*"):
            shutil.copy(path, scratch)
        with closing(sqlite3.connect(Path(scratch) / "ledger.db")) as db:
            vectors = db.execute("SELECT vector FROM ledger").fetchall()
    return sum(count for (vector,) in vectors for _, count, _ in VECTOR_ROW.iter_unpack(vector))


def put_aside(directory: Path) -> list[str]:
    """Return the files that the daemon set aside as unreadable."""
    return sorted(path.name for path in directory.rglob("*unreadable*"))


def left_over(directory: Path) -> list[str]:
    """Return files that a clean stop must remove: partial files, sockets and reserved space."""
    ends = (".tmp", ".sock", ".spare")
    return sorted(
        str(path.relative_to(directory))
        for path in directory.rglob("*")
        if path.name.endswith(ends)
    )
