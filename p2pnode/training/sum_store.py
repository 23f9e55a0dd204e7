"""Maintain the sum of a model's ledger entries, and keep it on disk.

There are two kinds of files, both in the format of `sum_file.py`:

* A **ledger checkpoint** holds the sum up to a version vector, and is shared with peers. Each has
  its own name, and the node's database decides which one is current. A peer's checkpoint is
  untrusted, so it is checked completely before a value is loaded.
* The **cache** holds the current sum. It only saves time at the next start, and is ignored if it
  does not match the ledger.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, DiskError, ErrorCode
from p2pnode.protocols.ledger.joined_logs import join_counts
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.storage.durable import rename, sync_directory, sync_file, unlink
from p2pnode.storage.ledger_store import LEDGER_CHECKPOINT_PREFIX, ledger_checkpoint_path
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
)
from p2pnode.training.sparse_rounds import SparseRounds
from p2pnode.training.sum_file import SumFile, SumFileError, SumLayout, read_sum, write_sum

CACHE_FILE = "sum.safetensors"
NEW_FILE = f"{LEDGER_CHECKPOINT_PREFIX}new.safetensors"  # Renamed once its digest is known.
# The most work that is lost if a node is stopped while it catches up. Not tuned.
MAX_UNCACHED_S = 120.0


class SumStore:
    """Applies entries to a model's sum, and writes and reads that sum.

    Args:
        model: The model and its sum.
        scope: 16 bytes that identify the ledger.
        blobs: Directory from which peers fetch. The sum's files go into its parent.
        beat: Called after each entry that is made or added.
    """

    def __init__(
        self,
        model: SpsaModel | SparseModel,
        *,
        scope: bytes,
        blobs: Path,
        beat: Callable[[], None] = lambda: None,
    ) -> None:
        model.beat = beat
        self.model = model
        self.layout = SumLayout(
            {name: tuple(value.shape) for name, value in model.live.items()}, scope
        )
        self._blobs = blobs
        self._directory = blobs.parent
        self._new_path = self._directory / NEW_FILE
        self._cache_path = self._directory / CACHE_FILE
        self._uncached_s = 0.0

    def answer(self, request: Request[Any]) -> Any:
        """Carry out any `EntryRequest` except `TrainLocally`, and return its result."""
        match request:
            case Apply(add, retract):
                self.apply(add, retract)
                return Applied()
            case Fingerprint():
                return Fingerprinted(self.model.digest)
            case RestoreSum(ledger_checkpoint, ends):
                return self.restore(ledger_checkpoint, dict(ends))
            case Compact(vector, tail):
                return self.compact(vector, tail)
            case Adopt(digest):
                return self.adopt(digest, self._blobs / digest.hex())
        raise AssertionError(f"unexpected request {type(request).__name__}")

    def apply(self, add: Sequence[EntryRange], retract: Sequence[EntryRange]) -> None:
        """Roll back some entries, then add others. Both are idempotent.

        Raises:
            ValueError: This would leave a gap in a log.
        """
        started = time.perf_counter()
        if self.model.retract(*retract) + self.model.add(*add):
            self._update_parameters()
        self._uncached_s += time.perf_counter() - started
        if self._uncached_s > MAX_UNCACHED_S:
            with suppress(DiskError):  # The next checkpoint reports it.
                self.write_cache()

    def write_cache(self) -> None:
        """Save the sum, so that a restart need not apply all entries again. Raises DiskError."""
        self._uncached_s = 0.0
        checksum = self._checksum()  # Takes the place of the hash chains, which only the core has.
        prefixes = [PrefixHash(log, count, checksum) for log, count in self.model.counts.items()]
        with _writing(self._directory):
            write_sum(self._cache_path, self.layout, prefixes, self.model.sums.narrow())

    def restore(self, ledger_checkpoint: Digest | None, ends: Mapping[LogId, int]) -> RestoreResult:
        """Load a ledger checkpoint, or the cache if it lies between that checkpoint and `ends`.

        Args:
            ledger_checkpoint: Digest of this node's checkpoint, or None to start from zero.
            ends: The number of entries of each log after all following `apply` calls.

        Raises:
            ConfigError: The ledger checkpoint is missing or damaged.
        """
        base = None
        description = None
        if ledger_checkpoint is not None:
            base, description = self._open_ledger_checkpoint(ledger_checkpoint)
        self._load(base)
        warnings: list[str] = []
        cache = self._open_cache(dict(self.model.counts), ends, warnings)
        if cache is not None:
            self._load(cache)
            if any(prefix.chain != self._checksum() for prefix in cache.prefixes):
                warnings.append(f"{self._cache_path} is damaged: entries are applied again")
                self._load(base)
        self.model.materialize()
        return RestoreResult(description, tuple(warnings))

    def compact(self, vector: Sequence[PrefixHash], tail: Sequence[EntryRange]) -> Compacted:
        """Write a ledger checkpoint at `vector`. `tail` must hold all entries beyond it.

        The tail is subtracted from the sum and added back, both exactly, so no second sum is
        needed. The parameters do not change.

        Raises:
            DiskError: The file could not be written. Nothing has changed.
        """
        vector = [prefix for prefix in vector if prefix.count]
        self.model.add(*tail)  # Only a process that was restarted meanwhile lacks these entries.
        self.model.retract(*tail)
        try:
            counts = _counts(vector)
            assert join_counts(self.model.counts, counts) == counts, "the tail is incomplete"
            with _writing(self._directory):
                write_sum(self._new_path, self.layout, vector, self.model.sums.narrow())
                description = _describe(self._new_path)
                self._rename_new(description.digest)
                self._share_as_blob(description.digest)
            self.model.counts = counts
            return description
        finally:
            self.model.add(*tail)

    def adopt(self, digest: Digest, path: Path) -> Adopted:
        """Replace the sum by a peer's ledger checkpoint, whose bytes have that digest.

        Raises:
            DiskError: The file could not be copied. Nothing has changed.
        """
        try:
            file = read_sum(path, self.layout)
        except (OSError, SumFileError) as error:
            return Adopted((), str(error))
        with _writing(self._directory):
            try:
                shutil.copyfile(path, self._new_path)
                sync_file(self._new_path)
                unlink(self._cache_path)  # It may have entries that the peer never had.
                self._rename_new(digest)
            finally:
                unlink(self._new_path)  # A partial file takes up room on a full disk.
        self._load(file)
        self.model.materialize()
        return Adopted(file.prefixes, "")

    def _update_parameters(self) -> None:
        self.model.materialize()

    def _checksum(self) -> bytes:
        """Return a hash that reveals a flipped bit in the sum or in the counts of its entries."""
        counts = sorted(self.model.counts.items())
        packed_counts = b"".join(log + count.to_bytes(8, "big") for log, count in counts)
        return sha256(self.model.digest + packed_counts).digest()

    def _open_ledger_checkpoint(self, digest: Digest) -> tuple[SumFile, Compacted]:
        """Open one of this node's ledger checkpoints, and offer it to peers."""
        path = ledger_checkpoint_path(self._directory, digest)
        try:
            file = read_sum(path, self.layout)
            description = _describe(path)
            if description.digest != digest:
                raise SumFileError("it is damaged")
            self._share_as_blob(digest)
        except (OSError, SumFileError) as error:
            raise ConfigError(
                f"the ledger checkpoint {path} can't be used ({error}); restore it from a backup, "
                "or start again with a new data directory.",
                code=ErrorCode.UNUSABLE_LEDGER_CHECKPOINT,
                subject=str(path),
            ) from None
        return file, description

    def _open_cache(
        self, starts: Mapping[LogId, int], ends: Mapping[LogId, int], warnings: list[str]
    ) -> SumFile | None:
        """Return the cache if its count for each log lies between `starts` and `ends`."""
        path = self._cache_path
        try:
            file = read_sum(path, self.layout)
        except FileNotFoundError:
            return None
        except (OSError, SumFileError) as error:
            warnings.append(f"{path} isn't used ({error}): entries are applied again")
            return None
        counts = _counts(file.prefixes)
        if not counts or any(counts.get(log, 0) < count for log, count in starts.items()):
            return None  # It is older than the ledger checkpoint.
        if any(count > max(ends.get(log, 0), starts.get(log, 0)) for log, count in counts.items()):
            warnings.append(
                f"{path} holds entries that this node no longer knows: entries are applied again"
            )
            with suppress(OSError):
                unlink(path)  # Once other entries fill those positions, it would look valid.
            return None
        return file

    def _load(self, file: SumFile | None) -> None:
        """Replace the sum by that of `file`, or by zero."""
        self.model.sums.load(None if file is None else file.values)
        self.model.counts = {} if file is None else _counts(file.prefixes)

    def _rename_new(self, digest: Digest) -> None:
        rename(self._new_path, ledger_checkpoint_path(self._directory, digest))
        sync_directory(self._directory)

    def _share_as_blob(self, digest: Digest) -> None:
        path = ledger_checkpoint_path(self._directory, digest)
        blob = self._blobs / digest.hex()
        if blob.exists():
            return
        try:
            os.link(path, blob)
        except OSError:  # The file system differs, or has no hard links.
            write_blob(self._blobs, [map_blob(path)])


class SparseSumStore(SumStore):
    """A `SumStore` that preserves the unpublished progress of the local model."""

    def __init__(
        self,
        rounds: SparseRounds,
        *,
        scope: bytes,
        blobs: Path,
        beat: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(rounds.model, scope=scope, blobs=blobs, beat=beat)
        self._rounds = rounds

    def restore(self, ledger_checkpoint: Digest | None, ends: Mapping[LogId, int]) -> RestoreResult:
        local_parameters = self._rounds.model.local.clone()
        result = super().restore(ledger_checkpoint, ends)
        self._rounds.resume(local_parameters, ends)
        return result

    def adopt(self, digest: Digest, path: Path) -> Adopted:
        with self._rounds.model.replacing_sum():
            return super().adopt(digest, path)

    def _update_parameters(self) -> None:
        """Do nothing: each entry moves the local model as it is added."""


def _counts(prefixes: Sequence[PrefixHash]) -> dict[LogId, int]:
    return {prefix.log: prefix.count for prefix in prefixes}


def _describe(ledger_checkpoint: Path) -> Compacted:
    data = map_blob(ledger_checkpoint)
    tree = Tree.of(data)
    return Compacted(tree.digest, len(data), leaves=tree.levels[0])


@contextmanager
def _writing(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DiskError(
            f"the sum can't be written to {directory}: {error}; make room there.",
            subject=str(directory),
        ) from None
