"""Simulates a power cut after any disk operation, by logging writes and rebuilding the directory.

Operations come from `p2pnode.storage.durable` and from SQLite (`sqlite_steps`). Writes, syncs,
truncations and deletions are logged and then performed. The model is harsher than most disks. A
name is durable only after its directory is synced; until then, any prefix of the directory's
changes may survive. Each 512-byte sector of unsynced data survives or is lost independently.

The model follows ALICE (Pillai et al., OSDI 2014) and TigerBeetle's storage faults.
"""

import contextlib
import errno
import os
import random
import sqlite3
import stat
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import pytest

from p2pnode.storage import durable
from tests.support.sqlite_steps import sqlite_logged

SECTOR = 512
Fate = Literal["dropped", "torn", "kept"]
FATES: tuple[Fate, ...] = ("dropped", "torn", "kept")


@dataclass(frozen=True)
class Step:
    """A change to the disk, or an `ack` that something is durable."""

    kind: Literal[
        "create",
        "write",
        "truncate",
        "sync",
        "sync directory",
        "rename",
        "link",
        "unlink",
        "directory",
        "ack",
    ]
    path: str
    other: str = ""
    offset: int = 0
    data: bytes = b""
    told: Any = None


# --- the disk -------------------------------------------------------------------------------------


@dataclass(eq=False)
class Inode:
    synced: bytes = b""
    pending: list[Step] = field(default_factory=list)

    def found(self, fate: Fate, rng: random.Random) -> bytes:
        """Return the content after a power cut."""
        data = bytearray(self.synced)
        for step in self.pending:
            if step.kind == "truncate":
                if fate == "kept" or (fate == "torn" and rng.random() < 0.5):
                    data = data[: step.offset].ljust(step.offset, b"\0")
                continue
            end = step.offset + len(step.data)
            for first in range(step.offset - step.offset % SECTOR, end, SECTOR):
                if fate == "kept" or (fate == "torn" and rng.random() < 0.5):
                    start = max(first, step.offset)
                    stop = min(first + SECTOR, end)
                    data = data.ljust(stop, b"\0")
                    data[start:stop] = step.data[start - step.offset : stop - step.offset]
        return bytes(data)


class Disk:
    """The cached and the durable state of a disk."""

    def __init__(self, base: str, begin: dict[str, bytes | None]) -> None:
        self.base = base
        # None: a directory.
        self.names = {path: None if data is None else Inode(data) for path, data in begin.items()}
        self.lasting: dict[str, Inode | None] = dict(self.names)
        # The unsynced name changes of each directory.
        self.pending: dict[str, list[Step]] = {}
        self._made: dict[int, Inode | None] = {}  # what a pending step has put under a name

    def take(self, step: Step) -> None:
        """Apply a step."""
        match step.kind:
            case "write" | "truncate":
                self._inode(step.path).pending.append(step)
            case "sync":
                inode = self._inode(step.path)
                inode.synced = inode.found("kept", random.Random(0))
                inode.pending = []
            case "sync directory":
                for write in self.pending.pop(step.path, []):
                    self._rename(self.lasting, write)
            case "create" | "directory":
                self._made[id(step)] = Inode() if step.kind == "create" else None
                self._change(step, step.path)
            case "rename":
                self._made[id(step)] = self.names[step.path]
                self._change(step, step.other)
            case "link":
                self._made[id(step)] = self.names[step.path]
                self._change(step, step.other)
            case "unlink":
                self._change(step, step.path)

    def _inode(self, path: str) -> Inode:
        inode = self.names[path]
        assert inode is not None, f"{path} is a directory"
        return inode

    def _change(self, step: Step, target: str) -> None:
        self._rename(self.names, step)
        self.pending.setdefault(os.path.dirname(target), []).append(step)

    def _rename(self, names: dict[str, Inode | None], step: Step) -> None:
        match step.kind:
            case "unlink":
                names.pop(step.path, None)
            case "rename":
                names.pop(step.path, None)
                names[step.other] = self._made[id(step)]
            case "link":
                names[step.other] = self._made[id(step)]
            case _:
                names[step.path] = self._made[id(step)]

    def cut(self, fate: Fate, rng: random.Random) -> dict[str, bytes | None]:
        """Return paths and contents after a power cut at this point. None marks a directory."""
        names = dict(self.lasting)
        for steps in self.pending.values():
            count = {"dropped": 0, "kept": len(steps), "torn": rng.randint(0, len(steps))}[fate]
            for step in steps[:count]:
                self._rename(names, step)
        directories = {self.base, *(path for path, inode in names.items() if inode is None)}
        found: dict[int, bytes] = {}
        for inode in names.values():
            if inode is not None and id(inode) not in found:
                found[id(inode)] = inode.found(fate, rng)
        return {
            path: None if inode is None else found[id(inode)]
            for path, inode in names.items()
            if os.path.dirname(path) in directories
        }


def laid_out(found: dict[str, bytes | None], base: str, target: Path) -> None:
    """Recreate in `target` what survived of the directory `base`."""
    target.mkdir(mode=0o700)
    for path, data in sorted(found.items()):
        place = target / os.path.relpath(path, base)
        if data is None:
            place.mkdir(mode=0o700, exist_ok=True)
        else:
            place.parent.mkdir(mode=0o700, exist_ok=True)
            fd = os.open(place, os.O_WRONLY | os.O_CREAT, 0o600)
            os.write(fd, data)
            os.close(fd)


# --- the log --------------------------------------------------------------------------------------


class Log:
    """Steps below `base`, in order."""

    def __init__(self, base: Path, failing: range = range(0)) -> None:
        self.base = str(base)
        self.steps: list[Step] = []
        self.tried = 0  # number of attempted steps
        self._failing = failing

    def refuses(self, path: Path | str) -> bool:
        """Return whether the next step fails, as on a full or temporarily broken disk."""
        if not str(path).startswith(self.base):
            return False
        self.tried += 1
        return self.tried - 1 in self._failing

    def add(
        self,
        kind: Any,
        path: Path | str,
        other: Path | str = "",
        offset: int = 0,
        data: bytes = b"",
    ) -> None:
        """Record a step if it is below `base`."""
        if str(path).startswith(self.base):
            self.steps.append(Step(kind, str(path), str(other), offset, data))

    def ack(self, what: str, told: Any) -> None:
        """Record that `what` was acknowledged as durable."""
        self.steps.append(Step("ack", what, told=told))


@contextlib.contextmanager
def logged(base: Path, failing: range = range(0)) -> Iterator[Log]:
    """Log what `p2pnode.storage.durable` and SQLite do below `base`.

    Skips the test where SQLite can't be reached.

    `failing`: numbers of the steps that the disk refuses.
    """
    log = Log(base, failing)
    with pytest.MonkeyPatch.context() as patch, sqlite_logged(log):
        _log_durable(log, patch)
        yield log


def _log_durable(log: Log, patch: pytest.MonkeyPatch) -> None:
    original = {
        name: getattr(durable, name)
        for name in ("open_file", "put", "sync", "rename", "link", "unlink", "make_directory")
    }

    def allow(path: Path | str, code: int = errno.ENOSPC) -> None:
        if log.refuses(path):
            raise OSError(code, os.strerror(code))

    def open_file(path: Path, flags: int) -> int:
        allow(path)
        if flags & os.O_CREAT and not path.exists():
            log.add("create", path)
        elif flags & os.O_TRUNC:
            log.add("truncate", path)
        return int(original["open_file"](path, flags))

    def put(fd: int, data: durable.Buffer, offset: int) -> None:
        path = os.readlink(f"/proc/self/fd/{fd}")
        allow(path)
        log.add("write", path, "", offset, bytes(memoryview(data).cast("B")))
        original["put"](fd, data, offset)

    def sync(fd: int) -> None:
        path = os.readlink(f"/proc/self/fd/{fd}")
        allow(path, errno.EIO)
        original["sync"](fd)
        directory = stat.S_ISDIR(os.fstat(fd).st_mode)
        log.add("sync directory" if directory else "sync", path)

    def rename(source: Path, target: Path) -> None:
        allow(target)
        original["rename"](source, target)
        log.add("rename", source, target)

    def link(source: Path, target: Path) -> None:
        allow(target)
        original["link"](source, target)
        log.add("link", source, target)

    def unlink(path: Path) -> None:
        if path.exists():
            allow(path, errno.EIO)
            log.add("unlink", path)
        original["unlink"](path)

    def make_directory(directory: Path, mode: int) -> None:
        allow(directory)
        original["make_directory"](directory, mode)
        log.add("directory", directory)

    for name, replacement in (
        ("open_file", open_file),
        ("put", put),
        ("sync", sync),
        ("rename", rename),
        ("link", link),
        ("unlink", unlink),
        ("make_directory", make_directory),
    ):
        patch.setattr(durable, name, replacement)


def reaches_sqlite(directory: Path) -> int:
    """Count SQLite's steps for a small database. Zero means that the wrapper doesn't work."""
    with (
        logged(directory) as log,
        contextlib.closing(sqlite3.connect(directory / "small.db")) as db,
    ):
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("CREATE TABLE t (x)")
        db.commit()
    return len(log.steps)
