"""The runs in a data directory. Each has a directory with its weights, ledger and checkpoints.

The node's identity, the swarm's keys and members, the privacy budget and buffered samples are
outside of these directories, and so hold for all runs. Reading needs no lock.
"""

import re
import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import StrEnum, auto
from hashlib import file_digest
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.formats import DATA_DIRECTORY
from p2pnode.paths import exists, list_directory
from p2pnode.protocols.wire.messages import NO_ROLLBACK, RollbackOrder, RunKind
from p2pnode.storage import checkpoints, dated_models, documents, durable
from p2pnode.storage.database import LEDGER_FILE, STATE_FILE, read_version
from p2pnode.storage.directory import (
    INITIAL_WEIGHTS_FILE,
    METADATA_FILE,
    ROLLBACK_FILE,
    RUN_FILE,
    RUNS,
)
from p2pnode.storage.exports import check_suffix
from p2pnode.storage.ledger_store import LEDGER_CHECKPOINT_PREFIX
from p2pnode.storage.metadata import header_with, stored_metadata

if TYPE_CHECKING:
    from p2pnode.protocols.rounds.planned.status import Contribution

BLOBS = "blobs"
# Besides the current run, this many interrupted or missed runs keep their ledgers.
INTERRUPTED_RUNS_MAX = 3
TRAIN_AGAIN_HINT = (
    "to train again, pass another name as run=, or continue_finished=True to go on from its model"
)
START_OVER_HINT = "to start over, stop the scripts at all sites, and then start all at step 0"
FROM_CHECKPOINT_HINT = (
    "for a new run from the checkpoint, load only its weights and start at step 0, at all sites"
)
# In earlier versions of the data directory, a user gave up a run by removing its record.
_NEEDS_RECORD_SINCE = 4
_SLUG_LENGTH_MAX = 40
_NUMBER = re.compile(r"[0-9]+")


class RunState(StrEnum):
    """With whom a member has trained in a run."""

    JOINING = auto()  # It has not begun, so the next start deletes the run's directory.
    ALONE = auto()  # No other member has taken part so far.
    SHARED = auto()  # It has had a link to another member of the run.


class RunEnd(StrEnum):
    """How a run has ended at this member.

    Only the member's own user can make it leave, and that binds nobody else. A planned run ends for
    all when a quorum agrees on its model, and an open-ended run when the swarm's creator ends it.
    """

    NONE = auto()  # It goes on, or was interrupted.
    LEFT = auto()  # This member has closed it, and the others may train on.
    AGREED = auto()  # It has ended for all, but this member has yet to save the final model.
    FORGONE = auto()  # It has ended for all, and this member has closed it without that model.
    FINAL = auto()  # It has ended for all, and this member has the final model.


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """One training of one model, as this member has recorded it.

    Attributes:
        directory: Holds the run's files.
        name: The name that the user gave it, or an empty string.
        id: Identifies the run among the members. A run that is repeated has another id.
        swarm_id: Identifies the swarm. Empty if that is open.
        state: Whether other members have taken part.
        kind: Whether its members have plans. That can't change once it is shared.
        end: How it has ended, if it has.
        plan: This member's number of steps in a planned run, or else 0.
        earlier_plans: The other plans that it has had in this run, from the first on.
        partners: The keys of the members with which it has kept pace.
        abandoned: The ids of the earlier attempts, which all members have given up for this run.
        is_successor: True if this member has come with the checkpoint of another machine.
        final_steps: This member's steps when it finished.
        has_missing: True if another member has missed the end, and may yet ask for the model.
        is_archived: True once its ledger was dropped. Its final model remains.
        order: The run that this member has entered last has the highest value.
        schema: The digest of the model and the mode, which linked members have in common.
        initial_digest: The hash of the file of the initial weights.
    """

    directory: Path
    name: str
    id: bytes
    swarm_id: bytes = field(default=b"", repr=False)
    state: RunState = RunState.JOINING
    kind: RunKind = RunKind.UNKNOWN
    end: RunEnd = RunEnd.NONE
    plan: int = 0
    earlier_plans: tuple[int, ...] = ()
    partners: tuple[bytes, ...] = field(default=(), repr=False)
    abandoned: tuple[bytes, ...] = field(default=(), repr=False)
    is_successor: bool = False
    final_steps: int = 0
    has_missing: bool = False
    is_archived: bool = False
    order: int = 0
    schema: bytes = field(default=b"", repr=False)
    initial_digest: bytes = field(default=b"", repr=False)

    @property
    def label(self) -> str:
        """The name, or else one such as "unnamed-3", which is valid only on this machine."""
        return self.name or f"unnamed-{_number_of(self.directory)}"

    @property
    def is_finished(self) -> bool:
        """True if this member has ended it regularly, and False after an interruption."""
        return self.end in (RunEnd.LEFT, RunEnd.FORGONE, RunEnd.FINAL)

    @property
    def has_ended_for_all(self) -> bool:
        """True if this member knows that nobody trains on in it."""
        return self.end not in (RunEnd.NONE, RunEnd.LEFT)

    @property
    def is_over(self) -> bool:
        """True if this member has finished it for good. One can return to an open-ended run."""
        return self.is_finished and (self.has_ended_for_all or self.kind is RunKind.PLANNED)

    @property
    def is_closed(self) -> bool:
        """True if it takes no further updates. Continuing it starts a new run from its model."""
        return self.is_archived or self.is_over

    @property
    def keeps_name(self) -> bool:
        """True if it is finished and has a result, which its name gives instead of a new run."""
        has_result = self.end is RunEnd.FINAL or self.final_steps > 0
        return bool(self.name) and self.is_finished and has_result

    def export(self, path: str | Path) -> None:
        """Write the model that the node served at the run's last checkpoint, as safetensors.

        Args:
            path: The file to write.

        Raises:
            ConfigError: `path` has the suffix of another format, or the run has a
                `SubspaceAdapter`, which only `p2pnode export` can merge.
            OSError: The run's last checkpoint is missing or damaged, or `path` can't be written.
        """
        check_suffix(Path(path))
        checkpoints.export(self.directory, last_checkpoint(self), Path(path))


def last_checkpoint(run: Run) -> checkpoints.Checkpoint:
    """Return a run's last checkpoint, after verifying it. An older one never stands in for it.

    Raises:
        DamagedCheckpointError: It is damaged, or older than the end of a finished run.
        FileNotFoundError: The run has no checkpoint.
    """
    checkpoint = checkpoints.find_last(run.directory)
    steps = checkpoint.steps if checkpoint else 0
    if run.is_finished and steps < run.final_steps:
        raise checkpoints.DamagedCheckpointError(
            f"the final model in {run.directory} is missing: the run has ended at step "
            f"{run.final_steps:,}, but is saved only up to step {steps:,}"
        )
    if checkpoint is None:
        raise FileNotFoundError(f"{run.directory} has no checkpoint")
    return checkpoint


def hash_weights(run: Run) -> bytes:
    """Return the SHA-256 of a run's initial weights, or nothing if it has none."""
    with suppress(FileNotFoundError), (run.directory / INITIAL_WEIGHTS_FILE).open("rb") as file:
        return file_digest(file, "sha256").digest()
    return b""


def has_intact_weights(run: Run) -> bool:
    """Return False if a run has other initial weights than it has recorded. Raises `OSError`."""
    return not run.initial_digest or hash_weights(run) in (b"", run.initial_digest)


def read_runs(data_dir: Path) -> list[Run]:
    """Return the runs that have begun, in the order in which they were last entered.

    Raises:
        ConfigError: The record of a run is damaged, or the directory is from a newer p2pnode.
    """
    DATA_DIRECTORY.check(read_version(data_dir / STATE_FILE), data_dir / STATE_FILE)
    return [run for run in _read_all(data_dir) if run.state is not RunState.JOINING]


def read_run(directory: Path) -> Run:
    """Return the run in `directory`. Raises `ConfigError`."""
    path = directory / RUN_FILE
    try:
        document = documents.RUN.read(path)
        # The directory is not stored, because the data directory may be moved.
        return msgspec.convert(document, Run, dec_hook=lambda kind, value: directory)
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise ConfigError(
            f"{path} can't be read ({error})",
            "restore it",
            f"move {directory} away to give up that run",
            code=ErrorCode.UNREADABLE_FILE,
            subject=str(path),
        ) from None


def _read_all(data_dir: Path) -> list[Run]:
    runs = (read_run(path) for path in list_directory(data_dir / RUNS) if _is_run(path))
    return sorted(runs, key=lambda run: run.order)


def _is_run(directory: Path) -> bool:
    """A run that has saved a model must not vanish with its record."""
    if exists(directory / RUN_FILE):
        return True
    if read_version(directory / LEDGER_FILE) < _NEEDS_RECORD_SINCE:
        return False
    return bool(checkpoints.list_checkpoints(directory))


def find_run(runs: Sequence[Run], name: str | None) -> Run | None:
    """Return the latest run with this name or label, or with None the latest of all."""
    return next((run for run in reversed(runs) if name in (None, run.name, run.label)), None)


def left_runs(runs: Sequence[Run], *, continued: Run | None) -> list[Run]:
    """Return the runs that a member does not enter again, oldest first."""
    latest = {run.id: run for run in runs}  # A member may have returned to an archived run.
    return [run for run in latest.values() if run.is_over or (run.is_finished and run != continued)]


def data_directory_of(directory: Path) -> Path:
    """Return the data directory of a run's `directory`. A trainer without a node has only one."""
    return directory.parent.parent if directory.parent.name == RUNS else directory


def create_run(data_dir: Path, *, name: str, run_id: bytes, swarm_id: bytes) -> Run:
    """Create a run's directory, in place of any run that never began. Raises `OSError`."""
    parent = data_dir / RUNS
    if not exists(parent):
        durable.create_directory(parent)
    for run in _read_all(data_dir):
        if run.state is RunState.JOINING:
            shutil.rmtree(run.directory)
    number = 1 + max(map(_number_of, parent.iterdir()), default=0)
    slug = re.sub(r"[^A-Za-z0-9.=]+", "-", name)[:_SLUG_LENGTH_MAX]  # A peer may choose the name.
    directory = parent / f"{number:04d}-{slug or 'unnamed'}"
    durable.create_directory(directory)
    run = Run(directory=directory, name=name, id=run_id, swarm_id=swarm_id)
    save_run(run)
    return run


def save_run(run: Run) -> None:
    """Write a run's record atomically. Raises `OSError`."""
    document = msgspec.to_builtins(run, enc_hook=lambda directory: None)
    documents.RUN.write(run.directory / RUN_FILE, document)


def mark_finished(
    run: Run, *, steps: int, final_members: Sequence[Contribution] | None = None
) -> None:
    """Record that this member has ended a run regularly. Raises `OSError` or `ConfigError`.

    `final_members` are those of the final model, or None if this member has not stayed for that.
    """
    run = read_run(run.directory)
    end = RunEnd.FINAL
    if final_members is None:
        end = RunEnd.FORGONE if run.has_ended_for_all else RunEnd.LEFT
    has_missing = any(member.is_missing for member in final_members or ())
    save_run(replace(run, end=end, final_steps=steps, has_missing=has_missing))


def read_rollback(run: Run) -> RollbackOrder:
    """Return the order that has replaced a run, or else the one that began it, or `NO_ROLLBACK`.

    Raises:
        ConfigError: The order is damaged.
    """
    path = run.directory / ROLLBACK_FILE
    try:
        return msgspec.convert(documents.ROLLBACK.read(path), RollbackOrder)
    except FileNotFoundError:
        return NO_ROLLBACK
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise ConfigError(
            f"{path} can't be read ({error})",
            "remove it, and start again",
            code=ErrorCode.UNREADABLE_FILE,
            subject=str(path),
        ) from None


def save_rollback(run: Run, order: RollbackOrder) -> None:
    """Write the order that begins or replaces a run. Raises `OSError`."""
    documents.ROLLBACK.write(run.directory / ROLLBACK_FILE, msgspec.to_builtins(order))


def archive_old_runs(data_dir: Path) -> list[Run]:
    """Reduce the runs before the latest to their final models, except a few interrupted runs.

    Returns:
        The runs that this call has archived.

    Raises:
        OSError: A file can't be written or removed.
    """
    old = [run for run in read_runs(data_dir)[:-1] if not run.is_archived]
    kept = [run for run in old if run.has_missing or not run.is_finished][-INTERRUPTED_RUNS_MAX:]
    archived = [replace(run, is_archived=True) for run in old if run not in kept and _is_saved(run)]
    for run in archived:
        save_run(run)  # First, so that a run is never resumed with half of its files.
    for run in read_runs(data_dir):  # An earlier call may have been interrupted.
        if run.is_archived and exists(run.directory / LEDGER_FILE):
            _reduce_to_final_model(run.directory)
    return archived


def _is_saved(run: Run) -> bool:
    """Return False if only the ledger has the run's last steps, as after a full disk or damage."""
    try:
        last_checkpoint(run)
    except OSError as error:
        return isinstance(error, FileNotFoundError)  # The run had nothing to save.
    return True


def _reduce_to_final_model(directory: Path) -> None:
    """The ledger's database is removed last, so it marks a run that still needs this."""
    checkpoints.Checkpoints(directory, warnings=[]).keep_only_newest()
    durable.sync_directory(directory / checkpoints.DIRECTORY)
    if (metadata := stored_metadata(directory)) is not None and metadata.encoded:
        durable.write_atomically(directory / METADATA_FILE, header_with(metadata))
    shutil.rmtree(directory / BLOBS, ignore_errors=True)
    if not exists(directory / ROLLBACK_FILE):  # Otherwise the operator may yet need another.
        shutil.rmtree(directory / dated_models.DIRECTORY, ignore_errors=True)
    for pattern in (INITIAL_WEIGHTS_FILE, f"{LEDGER_FILE}?*", f"{LEDGER_CHECKPOINT_PREFIX}*"):
        for path in directory.glob(pattern):
            durable.unlink(path)
    durable.unlink(directory / LEDGER_FILE)


def _number_of(directory: Path) -> int:
    found = _NUMBER.match(directory.name)
    return int(found[0]) if found else 0
