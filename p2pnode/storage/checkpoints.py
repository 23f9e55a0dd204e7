"""Keep the newest two checkpoints in the `checkpoints` directory.

The training process writes the model file. A checkpoint counts only once a note with the file's
size and SHA-256 has been committed next to it. Until then, the previous checkpoint counts. A file
that doesn't match its note is never used and never deleted: it is quarantined.
"""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from hashlib import file_digest
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.paths import exists, list_directory
from p2pnode.storage import durable
from p2pnode.storage.checksums import add_checksum, remove_checksum
from p2pnode.storage.exports import PARTIAL_KEY, SAVED_AT_KEY, SERVED_MODEL_KEY, WRAPPED_KEY
from p2pnode.storage.metadata import has_adapter
from p2pnode.storage.safetensors import extract, read_header

DIRECTORY = "checkpoints"
KEPT = 2  # The second is the fallback if the newest is damaged.
_SUFFIX = ".safetensors"
_NOTE = ".note"
_EXPORTED_METADATA = (
    PARTIAL_KEY,
    WRAPPED_KEY,
    "run",
    "members",
    "aggregated",
    "digest",
    SERVED_MODEL_KEY,
)
_DIGITS = 8


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The content of a checkpoint's note.

    Attributes:
        sha256: Hash of the model file.
        size: Size of the model file in bytes.
        sequence: As in `ModelState`, like `age` and `steps`.
        schema: The schema digest in hexadecimal.
        created: Unix seconds.
        memory: The core's encoded `SavedState`.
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
    """The checkpoints of one run. All calls block on the disk.

    Args:
        directory: The run's directory.
        warnings: Receives a message for each damaged checkpoint.

    Attributes:
        newest: The newest intact checkpoint, or None.
    """

    def __init__(self, directory: Path, warnings: list[str]) -> None:
        self.directory = directory / DIRECTORY
        self._warnings = warnings
        self._num_damaged = 0
        if not exists(self.directory):
            durable.create_directory(self.directory)
        self._number = max(map(_number, self.directory.iterdir()), default=0)
        self.newest = self._newest_intact()
        if self._num_damaged:
            warnings.append(self._describe_fallback())
        with suppress(OSError):
            self._remove_old()

    @property
    def newest_path(self) -> Path | None:
        """The model file to resume from, or None."""
        return self.path(self.newest.number) if self.newest else None

    def path(self, number: int) -> Path:
        return _model_path(self.directory, number)

    def next(self) -> tuple[int, Path]:
        """Return a new number, and the path for its file."""
        self._number += 1
        return self._number, self.path(self._number)

    def commit(self, checkpoint: Checkpoint) -> None:
        """Commit a checkpoint whose file is durable, and then remove older ones.

        Raises:
            OSError: The checkpoint doesn't count.
        """
        try:
            self._write_note(checkpoint)
        except OSError:
            with suppress(OSError):  # Free the space on a disk that may be full.
                durable.unlink(self._note_path(checkpoint.number))
                durable.unlink(self.path(checkpoint.number))
            raise
        self.newest = checkpoint
        with suppress(OSError):  # Leftover files are harmless. The next commit retries.
            self._remove_old()

    def replace_memory(self, memory: bytes) -> None:
        """Replace the core's state in the newest checkpoint. Raises `OSError`."""
        assert self.newest is not None
        checkpoint = replace(self.newest, memory=memory)
        self._write_note(checkpoint)
        self.newest = checkpoint

    def _write_note(self, checkpoint: Checkpoint) -> None:
        note = {
            **asdict(checkpoint),
            "sha256": checkpoint.sha256.hex(),
            "memory": checkpoint.memory.hex(),
        }
        path = self._note_path(checkpoint.number)
        durable.write_atomically(path, add_checksum(DIRECTORY, json.dumps(note)))

    def keep_only_newest(self) -> None:
        """Remove the fallback, because no further checkpoint will be written. Raises `OSError`."""
        self._remove_old(kept=1)

    def _describe_fallback(self) -> str:
        if self.newest is None:
            return "no checkpoint is readable, so training starts over"
        number = self.newest.number
        return f"training resumes from checkpoint {number} (after {self.newest.steps:,} steps)"

    def _note_path(self, number: int) -> Path:
        return self.path(number).with_suffix(_NOTE)

    def _newest_intact(self) -> Checkpoint | None:
        """Return the newest intact checkpoint, and quarantine damaged ones on the way."""
        for checkpoint in list_checkpoints(self.directory, self._warnings):
            number = checkpoint.number
            path = self.path(checkpoint.number)
            damage = _find_damage(path, checkpoint)
            if damage is None:
                return checkpoint
            warning = (
                f"checkpoint {number} (after {checkpoint.steps:,} steps) is unreadable: {damage}"
            )
            if exists(path):
                quarantined = durable.quarantine_path(path)
                durable.rename(path, quarantined)
                warning += f"; it was quarantined as {quarantined.name}"
            self._warnings.append(warning)
            self._num_damaged += 1
            with suppress(OSError):
                durable.unlink(self._note_path(number))
        return None

    def _remove_old(self, kept: int = KEPT) -> None:
        """Remove the files of old checkpoints and of those that were never committed."""
        numbers = sorted(map(_number, list_directory(self.directory, f"*{_NOTE}")))[-kept:]
        numbers += [self.newest.number] if self.newest else []
        keep = {
            path.name for number in numbers for path in (self.path(number), self._note_path(number))
        }
        for path in self.directory.iterdir():
            if path.name not in keep and ".unreadable-" not in path.name:
                durable.unlink(path)


def _model_path(directory: Path, number: int) -> Path:
    return directory / f"{number:0{_DIGITS}d}{_SUFFIX}"


def list_checkpoints(directory: Path, warnings: list[str]) -> list[Checkpoint]:
    """Read the notes in a `checkpoints` directory, newest first. This needs no lock."""
    checkpoints = []
    for path in list_directory(directory, f"*{_NOTE}"):
        try:
            note = json.loads(remove_checksum(DIRECTORY, path.read_bytes()))
            sha256 = bytes.fromhex(note.pop("sha256"))
            memory = bytes.fromhex(note.pop("memory"))
            checkpoints.append(Checkpoint(sha256=sha256, memory=memory, **note))
        except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
            warnings.append(
                f"the checkpoint record {path.name} is damaged ({error}); skipping that checkpoint"
            )
    return sorted(checkpoints, key=lambda checkpoint: -checkpoint.number)


def export(directory: Path, out: Path, *, keeps_adapter: bool = False) -> int:
    """Write the model that a node served at its last checkpoint, and return its size in bytes.

    Args:
        directory: The run's directory.
        out: The file to write.
        keeps_adapter: True if the caller merges the run's `SubspaceAdapter`, which needs torch.

    Raises:
        ConfigError: The run has an adapter that the caller doesn't merge.
        FileNotFoundError: There is no intact checkpoint.
        ValueError: The checkpoint contains no model.
        OSError: `out` can't be written.
    """
    if has_adapter(directory) and not keeps_adapter:
        raise ConfigError(
            "the run's checkpoint holds an adapter that has not been merged",
            "stop the node, and run `p2pnode export`",
            code=ErrorCode.MISPLACED_CALL,
        )
    for checkpoint in list_checkpoints(directory / DIRECTORY, []):
        path = _model_path(directory / DIRECTORY, checkpoint.number)
        if _find_damage(path, checkpoint) is not None:
            continue
        metadata = {
            "sequence": str(checkpoint.sequence),
            "age": str(checkpoint.age),
            "steps": str(checkpoint.steps),
            "schema": checkpoint.schema,
            SAVED_AT_KEY: repr(checkpoint.created),
        }
        saved = read_header(path).metadata
        metadata |= {key: saved[key] for key in _EXPORTED_METADATA if key in saved}
        return extract(path, ("merged.", "model."), out, metadata)
    raise FileNotFoundError(f"{directory} has no readable checkpoint")


def _number(path: Path) -> int:
    name = path.name.lstrip(".")[:_DIGITS]
    return int(name) if name.isdecimal() else 0


def _find_damage(path: Path, checkpoint: Checkpoint) -> str | None:
    """Return how a file differs from the one that was written; None if it doesn't."""
    try:
        with path.open("rb") as file:
            if (size := path.stat().st_size) != checkpoint.size:
                return f"it has {size:,} bytes instead of {checkpoint.size:,}"
            if file_digest(file, "sha256").digest() != checkpoint.sha256:
                return "its SHA-256 is wrong"
    except OSError as error:
        return str(error.strerror)
    return None
