"""Keep the newest two checkpoints in the `checkpoints` directory.

The training process writes the model file. A checkpoint counts only once a note with the file's
size and SHA-256 has been committed next to it. Until then, the previous checkpoint counts. A file
that doesn't match its note is never used and never deleted: it is quarantined.
"""

import errno
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from hashlib import file_digest
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.formats import CHECKPOINT
from p2pnode.paths import exists, list_directory
from p2pnode.storage import documents, durable
from p2pnode.storage.exports import PARTIAL_KEY, SAVED_AT_KEY, SERVED_MODEL_KEY, WRAPPED_KEY
from p2pnode.storage.metadata import has_adapter
from p2pnode.storage.safetensors import extract, read_header
from p2pnode.storage.upgrade import KEPT_SUFFIX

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
_FORM_KEY = "form"
_FORM = "p2pnode checkpoint "  # The version follows.
FORM_METADATA = {_FORM_KEY: f"{_FORM}{CHECKPOINT.version}"}


class DamagedCheckpointError(OSError):
    """A run's last checkpoint can't be used, although an older one may be intact."""

    def __init__(self, message: str) -> None:
        super().__init__(errno.EBADMSG, message)

    def __str__(self) -> str:
        return str(self.strerror)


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
        if not exists(self.directory):
            durable.create_directory(self.directory)
        self._number = max(map(_number, self.directory.iterdir()), default=0)
        num_warnings = len(warnings)
        self.newest = self._newest_intact()
        if len(warnings) > num_warnings:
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

    def salvage_memory(self) -> bytes:
        """Return the core's state from the newest readable note of a quarantined checkpoint."""
        for path in sorted(list_directory(self.directory, f"*{_NOTE}.*"), reverse=True):
            with suppress(OSError, ValueError, KeyError):
                return bytes.fromhex(documents.CHECKPOINT_NOTE.read(path)["memory"])
        return b""

    def _write_note(self, checkpoint: Checkpoint) -> None:
        note = {
            **asdict(checkpoint),
            "sha256": checkpoint.sha256.hex(),
            "memory": checkpoint.memory.hex(),
        }
        documents.CHECKPOINT_NOTE.write(self._note_path(checkpoint.number), note)

    def keep_only_newest(self) -> None:
        """Remove the fallback, because no further checkpoint will be written. Raises `OSError`."""
        self._remove_old(kept=1)

    def _describe_fallback(self) -> str:
        if self.newest is None:
            return "no checkpoint is readable, so the local training starts over"
        number = self.newest.number
        return f"training resumes from checkpoint {number} (after {self.newest.steps:,} steps)"

    def _note_path(self, number: int) -> Path:
        return self.path(number).with_suffix(_NOTE)

    def _newest_intact(self) -> Checkpoint | None:
        """Return the newest intact checkpoint, and quarantine damaged ones on the way."""
        for number in _committed_numbers(self.directory):
            try:
                return _verify(self.directory, number)
            except DamagedCheckpointError as error:
                self._warnings.append(f"{error}{self._quarantine(number)}")
        return None

    def _quarantine(self, number: int) -> str:
        """Set a checkpoint aside, and return a clause that says where its model is."""
        clause = ""
        if exists(path := self.path(number)):
            quarantined = durable.quarantine_path(path)
            durable.rename(path, quarantined)
            clause = f"; its model was quarantined as {quarantined.name}"
        note = self._note_path(number)
        with suppress(OSError):
            durable.rename(note, durable.quarantine_path(note))
        return clause

    def _remove_old(self, kept: int = KEPT) -> None:
        """Remove the files of old checkpoints and of those that were never committed."""
        numbers = _committed_numbers(self.directory)[:kept]
        numbers += [self.newest.number] if self.newest else []
        keep = {
            path.name for number in numbers for path in (self.path(number), self._note_path(number))
        }
        for path in self.directory.iterdir():
            is_set_aside = durable.is_quarantined(path) or path.suffix == KEPT_SUFFIX
            if path.name not in keep and not is_set_aside:
                durable.unlink(path)


def _model_path(directory: Path, number: int) -> Path:
    return directory / f"{number:0{_DIGITS}d}{_SUFFIX}"


def _committed_numbers(directory: Path) -> list[int]:
    """Return the numbers of the checkpoints that have a note, newest first."""
    return sorted(map(_number, list_directory(directory, f"*{_NOTE}")), reverse=True)


def _read_note(directory: Path, number: int) -> Checkpoint:
    """Raises `DamagedCheckpointError`, or `NewerVersionError`."""
    path = _model_path(directory, number).with_suffix(_NOTE)
    try:
        note = documents.CHECKPOINT_NOTE.read(path)
        note |= {name: bytes.fromhex(note[name]) for name in ("sha256", "memory")}
        return Checkpoint(**{field.name: note[field.name] for field in fields(Checkpoint)})
    except (OSError, ValueError, TypeError, KeyError) as error:
        message = f"the checkpoint record {path.name} is damaged ({error})"
        raise DamagedCheckpointError(message) from None


def _verify(directory: Path, number: int) -> Checkpoint:
    """Return a checkpoint whose file matches its note. Raises as `_read_note` does."""
    checkpoint = _read_note(directory, number)
    if damage := _find_damage(_model_path(directory, number), checkpoint):
        name = f"checkpoint {number} (after {checkpoint.steps:,} steps)"
        raise DamagedCheckpointError(f"{name} is unreadable: {damage}")
    return checkpoint


def list_checkpoints(run_directory: Path) -> list[Checkpoint]:
    """Return a run's readable notes, newest first. This needs no lock, and verifies no model."""
    directory = run_directory / DIRECTORY
    checkpoints = []
    for number in _committed_numbers(directory):
        with suppress(DamagedCheckpointError):
            checkpoints.append(_read_note(directory, number))
    return checkpoints


def find_last(run_directory: Path) -> Checkpoint | None:
    """Return the checkpoint that a run has committed last, if any, after verifying it.

    Raises:
        DamagedCheckpointError: It is damaged, or a start has quarantined it.
    """
    directory = run_directory / DIRECTORY
    last = max(_committed_numbers(directory), default=0)
    for path in filter(durable.is_quarantined, list_directory(directory)):
        if _number(path) > last:
            raise DamagedCheckpointError(f"checkpoint {_number(path)} is damaged and quarantined")
    return _verify(directory, last) if last else None


def find_newest_intact(run_directory: Path) -> Checkpoint | None:
    """Return a run's newest checkpoint that is not damaged, if any. This changes no file."""
    directory = run_directory / DIRECTORY
    for number in _committed_numbers(directory):
        with suppress(DamagedCheckpointError):
            return _verify(directory, number)
    return None


def checkpoint_path(run_directory: Path, checkpoint: Checkpoint) -> Path:
    """Return the path of a checkpoint's model file."""
    return _model_path(run_directory / DIRECTORY, checkpoint.number)


def check_form(metadata: Mapping[str, str], path: Path) -> None:
    """Raise `ValueError` unless this is the metadata of a checkpoint, or `NewerVersionError`."""
    form = metadata.get(_FORM_KEY, "")
    version = form.removeprefix(_FORM)
    if not (form.startswith(_FORM) and version.isdecimal()):
        raise ValueError("it is not a checkpoint")
    CHECKPOINT.check(int(version), path)


def export(
    directory: Path, checkpoint: Checkpoint, out: Path, *, keeps_adapter: bool = False
) -> int:
    """Write the model that a node served at a checkpoint, and return its size in bytes.

    Args:
        directory: The run's directory.
        checkpoint: A verified checkpoint of that run.
        out: The file to write.
        keeps_adapter: True if the caller merges the run's `SubspaceAdapter`, which needs torch.

    Raises:
        ConfigError: The run has an adapter that the caller doesn't merge, or the file is newer
            than this p2pnode.
        ValueError: The checkpoint contains no model.
        OSError: `out` can't be written.
    """
    if has_adapter(directory) and not keeps_adapter:
        raise ConfigError(
            "the run's checkpoint holds an adapter that has not been merged",
            "stop the node, and run `p2pnode export`",
            code=ErrorCode.MISPLACED_CALL,
        )
    path = checkpoint_path(directory, checkpoint)
    saved = read_header(path).metadata
    check_form(saved, path)
    metadata = {
        "sequence": str(checkpoint.sequence),
        "age": str(checkpoint.age),
        "steps": str(checkpoint.steps),
        "schema": checkpoint.schema,
        SAVED_AT_KEY: repr(checkpoint.created),
    }
    metadata |= {key: saved[key] for key in _EXPORTED_METADATA if key in saved}
    return extract(path, ("merged.", "model."), out, metadata)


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
