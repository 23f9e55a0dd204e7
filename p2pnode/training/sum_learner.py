"""Sum of a model's entries in the training process: entries in and out, ledger checkpoints for
peers, a checkpoint of our own.

Owns where the sum is kept. Each ledger mode has a subclass, which makes entries. Must never load a
number from a file before all of the file was checked, or let an entry above a cut into its
ledger checkpoint. Ledger checkpoints of peers come from strangers.

The parent's database decides which ledger checkpoint counts: each has a name of its own, and a
ledger checkpoint stays until the next but one is made. A checkpoint is this process's own and only
saves time: if it doesn't fit the state to restore, it isn't used.

A sum file is safetensors with a header that follows from the model and the number of prefix hashes
alone: the same state gives the same bytes and so the same digest (the library's own writer puts
metadata in random order, and wants all in memory). Tensors: the sum of each parameter as int32 (all
as int64 where one needs that), `scope` (names the ledger) and `cut` (prefix hashes of 80 bytes:
log, count as u64 big-endian, chain; by author), both uint8. A stranger's file is refused unless it
is, byte for byte, what this module would have written for its numbers.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from threading import Event
from typing import Any

import numpy as np

from p2pnode.errors import ConfigError, DiskError
from p2pnode.protocols.ledger.log_table import join_counts
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.storage.durable import rename, sync_directory, sync_file, unlink
from p2pnode.storage.store import LEDGER_CHECKPOINT_PREFIX, ledger_checkpoint_path
from p2pnode.training.blob_files import map_blob, write_blob
from p2pnode.training.messages import (
    Adopt,
    Adopted,
    Applied,
    Apply,
    Compact,
    Compacted,
    Fingerprint,
    Fingerprinted,
    Request,
    RestoreResult,
    RestoreSum,
    TrainedLocally,
    TrainLocally,
)
from p2pnode.training.sum_file import SumFile, SumFileError, SumLayout, read_sum, write_sum

CHECKPOINT_FILE = "sum.safetensors"


# Of applying entries: the most that is lost when a node is stopped while it catches up (guess).
CHECKPOINT_WORK_S = 120.0
NEW_FILE = f"{LEDGER_CHECKPOINT_PREFIX}new.safetensors"  # until its digest is known


SummedModel = SpsaModel | SparseModel


class SumLearner:
    """Learner of a model that is a sum of entries.

    `blobs`: for peers to fetch; ledger checkpoints and the checkpoint lie beside it.

    `scope`: 16 bytes that name the sum's ledger. `beat`: called after each entry that is made or
    added.
    """

    def __init__(
        self, model: SummedModel, scope: bytes, blobs: Path, beat: Callable[[], None] = lambda: None
    ) -> None:
        self._summed = model
        self.directory = blobs.parent
        self.blobs = blobs
        self._beat = beat
        model.beat = beat
        self.layout = SumLayout(
            {name: tuple(value.shape) for name, value in model.live.items()}, scope
        )
        self.saved: dict[str, Any] | None = None  # the result of `position` in an earlier process
        self._unsaved_s = 0.0
        self._new = self.directory / NEW_FILE
        self._checkpoint = self.directory / CHECKPOINT_FILE

    @property
    def digest(self) -> bytes:
        """Digest of 16 bytes, the same where recipe and sum are the same."""
        return self._summed.digest

    def answer(self, request: Request[Any]) -> Any:
        """Return the result that `request` declares, for all requests about entries but
        `TrainLocally`.
        """
        match request:
            case Apply(add, retract):
                self.apply(add, retract)
                return Applied()
            case Fingerprint():
                return Fingerprinted(self.digest)
            case RestoreSum(ledger_checkpoint, ends):
                return self.restore(ledger_checkpoint, dict(ends))
            case Compact(vector, tail):
                return self.compact(vector, tail)
            case Adopt(digest):
                return self.adopt(digest, self.blobs / digest.hex())
        raise AssertionError(f"{type(request).__name__} has no answer here")

    def probe(
        self, job: TrainLocally, rng: np.random.Generator, interrupt: Event
    ) -> TrainedLocally:
        """Make the entries that `job` asks for, or fewer, each added to the sum at once."""
        raise NotImplementedError

    def use_log(self, log: bytes) -> None:
        """Make entries for this log from now on; empty: for the same as before."""
        if log:
            self._summed.log = LogId(log)

    def position(self) -> dict[str, Any] | None:
        """Return the state that a checkpoint needs beside the sum."""
        return self.saved

    def _show(self) -> None:
        """Update the parameters after entries have changed the sum."""
        self._summed.materialize()

    def apply(self, add: Sequence[EntryRange], retract: Sequence[EntryRange]) -> None:
        """Take entries back, then add others.

        Skips those already out of the sum, or in it. Raises ValueError for a gap.
        """
        began = time.perf_counter()
        if self._summed.retract(*retract) + self._summed.add(*add):
            self._show()
        self._unsaved_s += time.perf_counter() - began
        if self._unsaved_s > CHECKPOINT_WORK_S:
            with suppress(DiskError):  # the next save reports it; this one only spares work
                self.checkpoint()

    # --- files ------------------------------------------------------------------------------------

    def checkpoint(self) -> None:
        """Save the present sum, so that a restart needn't apply all entries again.

        Raises DiskError.
        """
        self._unsaved_s = 0.0
        checksum = self._checksum()  # in the place of chains, which only the core knows
        prefixes = [
            PrefixHash(author, count, checksum) for author, count in self._summed.counts.items()
        ]
        with _writing(self.directory):
            write_sum(self._checkpoint, self.layout, prefixes, self._summed.sums.narrow())

    def _checksum(self) -> bytes:
        """Return a checksum of the sum and of the counts of its entries: it reveals a flipped bit
        in either.
        """
        counts = (
            author + count.to_bytes(8, "big")
            for author, count in sorted(self._summed.counts.items())
        )
        return sha256(self._summed.digest + b"".join(counts)).digest()

    def restore(self, ledger_checkpoint: Digest | None, ends: Mapping[LogId, int]) -> RestoreResult:
        """Begin from `ledger_checkpoint`, or from the checkpoint if that fits it and reaches no
        further than `ends`.

        `ends`: how far the entries of each author go that will be applied afterwards. Raises
        ConfigError.
        """
        warnings: list[str] = []
        kept, made = (None, None) if ledger_checkpoint is None else self._open(ledger_checkpoint)
        self._load(kept)
        saved = self._open_checkpoint(dict(self._summed.counts), ends, warnings)
        if saved is not None:
            self._load(saved)
            if any(prefix.chain != self._checksum() for prefix in saved.prefixes):
                warnings.append(f"{self._checkpoint} is damaged: entries are applied again")
                self._load(kept)
        self._summed.materialize()
        return RestoreResult(made, tuple(warnings))

    def compact(self, vector: Sequence[PrefixHash], tail: Sequence[EntryRange]) -> Compacted:
        """Make a ledger checkpoint of the sum as of `vector`: without `tail`, which is all above
        it.

        Raises DiskError, with nothing changed.

        The tail is taken out of the sum and put back, both exactly, so there is no second sum. The
        parameters stay.
        """
        vector = [prefix for prefix in vector if prefix.count]
        self._summed.add(*tail)  # no work, except in a process that was started meanwhile
        self._summed.retract(*tail)
        try:
            below = {prefix.log: prefix.count for prefix in vector}
            assert join_counts(self._summed.counts, below) == below, "the tail is all above the cut"
            with _writing(self.directory):
                write_sum(self._new, self.layout, vector, self._summed.sums.narrow())
                made = _described(self._new)
                self._name_new(made.digest)
                self._share_as_blob(made.digest)
            self._summed.counts = below
            return made
        finally:
            self._summed.add(*tail)

    def adopt(self, digest: Digest, path: Path) -> Adopted:
        """Replace the sum by a peer's ledger checkpoint, whose bytes have that digest.

        Raises DiskError, with nothing changed.
        """
        try:
            file = read_sum(path, self.layout)
        except (OSError, SumFileError) as error:
            return Adopted((), str(error))
        with _writing(self.directory):
            try:
                shutil.copyfile(path, self._new)
                sync_file(self._new)
                # It may have entries that the ledger checkpoint's author never had.
                unlink(self._checkpoint)
                self._name_new(digest)
            finally:
                unlink(self._new)  # half a file takes up room on a full disk
        self._load(file)
        self._summed.materialize()
        return Adopted(file.prefixes, "")

    def _open(self, digest: Digest) -> tuple[SumFile, Compacted]:
        """Open our own ledger checkpoint of that digest, and offer it to peers as a blob."""
        path = ledger_checkpoint_path(self.directory, digest)
        try:
            file = read_sum(path, self.layout)
            made = _described(path)
            if made.digest != digest:
                raise SumFileError("it is damaged")
            self._share_as_blob(digest)
        except (OSError, SumFileError) as error:
            raise ConfigError(
                f"the ledger checkpoint {path} can't be used ({error}); put a copy of it back, or "
                "begin again with a new data directory."
            ) from None
        return file, made

    def _open_checkpoint(
        self, least: Mapping[LogId, int], ends: Mapping[LogId, int], warnings: list[str]
    ) -> SumFile | None:
        """Return the checkpoint if it has all of the ledger checkpoint and nothing that is no
        longer in the ledger; else None.
        """
        path = self._checkpoint
        try:
            file = read_sum(path, self.layout)
        except FileNotFoundError:
            return None
        except (OSError, SumFileError) as error:
            warnings.append(f"{path} isn't used ({error}): entries are applied again")
            return None
        counts = {prefix.log: prefix.count for prefix in file.prefixes}
        if not counts or any(counts.get(author, 0) < count for author, count in least.items()):
            return None  # older than the ledger checkpoint
        if any(
            count > max(ends.get(author, 0), least.get(author, 0))
            for author, count in counts.items()
        ):
            warnings.append(
                f"{path} holds entries that this node no longer knows: entries are applied again"
            )
            with suppress(OSError):
                unlink(path)  # once other entries stand at those steps, it would look like ours
            return None
        return file

    def _load(self, file: SumFile | None) -> None:
        """Make the sum that of `file`; an empty one for None."""
        self._summed.sums.load(None if file is None else file.values)
        self._summed.counts = (
            {} if file is None else {prefix.log: prefix.count for prefix in file.prefixes}
        )

    def _name_new(self, digest: Digest) -> None:
        """Give the new ledger checkpoint its final name. Raises OSError."""
        rename(self._new, ledger_checkpoint_path(self.directory, digest))
        sync_directory(self.directory)

    def _share_as_blob(self, digest: Digest) -> None:
        """Make a ledger checkpoint a blob too. Raises OSError."""
        path = ledger_checkpoint_path(self.directory, digest)
        blob = self.blobs / digest.hex()
        if blob.exists():
            return
        try:
            os.link(path, blob)
        except OSError:  # another file system, or one without links
            write_blob(self.blobs, [map_blob(path)])


def _described(ledger_checkpoint: Path) -> Compacted:
    """Return digest, size and leaves of a ledger checkpoint."""
    data = map_blob(ledger_checkpoint)
    tree = Tree.of(data)
    return Compacted(tree.digest, len(data), leaves=tree.levels[0])


@contextmanager
def _writing(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DiskError(
            f"the sum can't be kept in {directory}: {error}; make room there."
        ) from None
