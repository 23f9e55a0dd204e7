"""Checkpoints on disk.

Owns the directory `checkpoints`. The training process writes the files. A checkpoint counts once
there is a note beside it; until then the one before it does. The newest two are kept. Never takes a
file for sound whose size and SHA-256 aren't those in its note, and deletes none: an unreadable file
is put aside.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass
from hashlib import file_digest
from pathlib import Path

from p2pnode.storage import durable
from p2pnode.storage.checksums import add_checksum, remove_checksum
from p2pnode.storage.safetensors import extract, read_header

DIRECTORY = "checkpoints"
KEPT = 2  # the newest, and the one before it in case the newest is unreadable
DIRECTORY_MODE = 0o700
_SUFFIX = ".safetensors"
_NOTE = ".note"
_DIGITS = 8


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """Content of a note.

    `sequence`, `age`, `steps`: as in `ModelState`; `schema`: digest in hex; `created`: wall clock,
    seconds.

    `memory`: of the core, as `p2pnode.protocols.api.saved_state.packed` has it.
    """

    number: int
    sha256: bytes
    size: int
    sequence: int
    age: int
    steps: int
    schema: str
    created: float
    memory: bytes = b""


class Checkpoints:
    """Checkpoints of one data directory. `warnings`: for people. Calls block on the disk."""

    def __init__(self, directory: Path, warnings: list[str]) -> None:
        """Find the newest sound checkpoint. Raises OSError."""
        self.directory = directory / DIRECTORY
        self._remarks = warnings
        self._unreadable = 0
        if not self.directory.exists():
            durable.make_directory(self.directory, DIRECTORY_MODE)
            durable.sync_directory(directory)
        self._number = max(map(_number, self.directory.iterdir()), default=0)
        self.newest = next(self._sound(), None)
        if self._unreadable:
            last = self.newest
            now = (
                f"goes on from checkpoint {last.number} (after {last.steps:,} steps)"
                if last
                else "starts again: none can be read"
            )
            warnings.append(f"learning {now}")
        with suppress(OSError):
            self._tidy()

    @property
    def newest_path(self) -> Path | None:
        """Path of the checkpoint to go on from; None when there is none."""
        return self.path(self.newest.number) if self.newest else None

    def path(self, number: int) -> Path:
        """Return the path of checkpoint `number`."""
        return file_of(self.directory, number)

    def next(self) -> tuple[int, Path]:
        """Return a new number, and the path for its file."""
        self._number += 1
        return self._number, self.path(self._number)

    def commit(self, checkpoint: Checkpoint) -> None:
        """Commit a checkpoint whose file is durable, then remove older ones.

        Raises OSError when it doesn't count.
        """
        facts = {
            **asdict(checkpoint),
            "sha256": checkpoint.sha256.hex(),
            "memory": checkpoint.memory.hex(),
        }
        try:
            durable.write_atomically(
                self._note(checkpoint.number), add_checksum(DIRECTORY, json.dumps(facts))
            )
        except OSError:
            with suppress(OSError):  # else it takes up the room that the disk lacks
                durable.unlink(self._note(checkpoint.number))
                durable.unlink(self.path(checkpoint.number))
            raise
        self.newest = checkpoint
        with suppress(OSError):  # leftover files do no harm; the next commit tries again
            self._tidy()

    # --- inside -----------------------------------------------------------------------------------

    def _note(self, number: int) -> Path:
        return self.path(number).with_suffix(_NOTE)

    def _sound(self) -> Iterator[Checkpoint]:
        """Yield the checkpoints whose files are undamaged, the newest first; put the others
        aside.
        """
        for one in list_checkpoints(self.directory, self._remarks):
            number = one.number
            path = self.path(one.number)
            why = _damage(path, one)
            if why is None:
                yield one
                continue
            said = f"checkpoint {number} (after {one.steps:,} steps) is unreadable: {why}"
            if path.exists():
                aside = durable.quarantine_path(path)
                durable.rename(path, aside)
                said += f"; it was put aside as {aside.name}"
            self._remarks.append(said)
            self._unreadable += 1
            with suppress(OSError):
                durable.unlink(self._note(number))

    def _tidy(self) -> None:
        """Remove the files of checkpoints that don't count any more, or never did."""
        counting = sorted(map(_number, self.directory.glob(f"*{_NOTE}")))[-KEPT:]
        counting += [self.newest.number] if self.newest else []
        keep = {
            path.name for number in counting for path in (self.path(number), self._note(number))
        }
        for path in self.directory.iterdir():
            if path.name not in keep and ".unreadable-" not in path.name:
                durable.unlink(path)


def file_of(directory: Path, number: int) -> Path:
    """Return the path of checkpoint `number` in the directory of checkpoints."""
    return directory / f"{number:0{_DIGITS}d}{_SUFFIX}"


def list_checkpoints(directory: Path, warnings: list[str]) -> list[Checkpoint]:
    """Return the notes in the directory of checkpoints, the newest first; also while no daemon
    runs.
    """
    found = []
    for path in directory.glob(f"*{_NOTE}"):
        try:
            facts = json.loads(remove_checksum(DIRECTORY, path.read_bytes()))
            hashed = bytes.fromhex(facts.pop("sha256"))
            memory = bytes.fromhex(facts.pop("memory"))
            found.append(Checkpoint(sha256=hashed, memory=memory, **facts))
        except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
            warnings.append(
                f"{path.name} of the checkpoints is damaged ({error}); that checkpoint isn't used"
            )
    return sorted(found, key=lambda one: -one.number)


def export(directory: Path, out: Path) -> int:
    """Write the last merged model of a stopped node as safetensors, and return its bytes.

    `directory`: the data directory.

    Raises FileNotFoundError when there is no sound checkpoint, ValueError, OSError when `out` can't
    be written.
    """
    for one in list_checkpoints(directory / DIRECTORY, []):
        path = file_of(directory / DIRECTORY, one.number)
        if _damage(path, one) is None:
            told = {
                "sequence": one.sequence,
                "age": one.age,
                "steps": one.steps,
                "schema": one.schema,
            }
            partial = {
                name: text for name, text in read_header(path).metadata.items() if name == "partial"
            }
            return extract(
                path,
                ("merged.", "model."),
                out,
                {**{name: str(value) for name, value in told.items()}, **partial},
            )
    raise FileNotFoundError(f"{directory} has no checkpoint that can be read")


def _number(path: Path) -> int:
    name = path.name.lstrip(".")[:_DIGITS]
    return int(name) if name.isdecimal() else 0


def _damage(path: Path, one: Checkpoint) -> str | None:
    """Return how a file differs from the one that was written; None if it doesn't."""
    try:
        with path.open("rb") as file:
            if (size := path.stat().st_size) != one.size:
                return f"it has {size:,} bytes instead of {one.size:,}"
            return (
                None
                if file_digest(file, "sha256").digest() == one.sha256
                else "its SHA-256 is another"
            )
    except OSError as error:
        return str(error.strerror)
