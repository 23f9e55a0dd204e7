"""Answer the ledger's jobs that need files: keep a node's sum on disk, and read its peers' sums.

A **ledger checkpoint** holds a sum and its version vector, in the format of `sum_file.py`. Each has
its own name, and the node's database decides which one is current. A peer's checkpoint is
untrusted, so it is checked completely before a value is loaded.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, DiskError, ErrorCode
from p2pnode.protocols.encoding.streamed import copy_into
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.storage.durable import rename, sync_directory
from p2pnode.storage.ledger_store import LEDGER_CHECKPOINT_PREFIX, ledger_checkpoint_path
from p2pnode.training.blob_files import hash_blob, read_blob, write_blob
from p2pnode.training.ledger_rounds import LedgerRounds, counts_of
from p2pnode.training.messages import (
    Adopt,
    Adopted,
    Applied,
    Apply,
    Fingerprint,
    Fingerprinted,
    Inspect,
    Inspected,
    Request,
    RestoreResult,
    RestoreSum,
    SaveSum,
    SumSaved,
    Verdict,
)
from p2pnode.training.sum_file import SumFile, SumFileError, SumLayout, read_sum, write_sum

NEW_FILE = f"{LEDGER_CHECKPOINT_PREFIX}new.safetensors"  # Renamed once its digest is known.


class SumStore:
    """Connects `LedgerRounds` to the files of ledger checkpoints.

    Args:
        rounds: Holds the model and its sum.
        scope: 16 bytes that identify the ledger.
        blobs: Directory from which peers fetch. The sum's files go into its parent.
        beat: Called after each entry that is made or added.
    """

    def __init__(
        self,
        rounds: LedgerRounds,
        *,
        scope: bytes,
        blobs: Path,
        beat: Callable[[], None] = lambda: None,
    ) -> None:
        self.rounds = rounds
        self.model = rounds.model
        self.model.beat = beat
        self.layout = SumLayout(
            {name: tuple(shape) for name, shape in self.model.shapes.items()}, scope
        )
        self._blobs = blobs
        self._directory = blobs.parent

    def answer(self, request: Request[Any]) -> Any:
        """Carry out any `EntryRequest` except `TrainLocally`, and return its result."""
        match request:
            case Apply(add, retract, forget, branches):
                self.rounds.note_branches(branches)
                self.rounds.apply(add, retract, forget)
                return Applied()
            case Fingerprint():
                return Fingerprinted(self.model.digest)
            case RestoreSum(ledger_checkpoint, ends, discard_progress):
                return self.restore(
                    ledger_checkpoint, dict(ends), discard_progress=discard_progress
                )
            case SaveSum(vector):
                return self.save(vector)
            case Inspect(digest):
                return self.inspect(digest)
            case Adopt(digest, keep, probation_rounds):
                return self.adopt(digest, keep=keep, probation_rounds=probation_rounds)
        raise AssertionError(f"unexpected request {type(request).__name__}")

    def restore(
        self,
        ledger_checkpoint: Digest | None,
        ends: Mapping[LogId, int],
        *,
        discard_progress: bool = False,
    ) -> RestoreResult:
        """Load one of this node's ledger checkpoints, or a sum of zero. See `RestoreSum`.

        Raises:
            ConfigError: The ledger checkpoint is missing or damaged.
        """
        counts: dict[LogId, int] = {}
        values = None
        description = None
        if ledger_checkpoint is not None:
            file, description = self._open_ledger_checkpoint(ledger_checkpoint)
            counts = counts_of(file.prefixes)
            values = file.values
            sums = self.model.sums.values
            # `roll_back` still needs the previous sum.
            if not discard_progress and values.dtype == sums.dtype:
                values = copy_into(sums, file.source)
        if discard_progress:
            self.rounds.roll_back(counts, values)
        else:
            self.rounds.restore(counts, values, ends)
        return RestoreResult(description)

    def save(self, vector: Sequence[PrefixHash]) -> SumSaved:
        """Write the current sum as a ledger checkpoint, and offer it to peers. See `SaveSum`.

        Raises:
            DiskError: The file could not be written.
        """
        vector = [prefix for prefix in vector if prefix.count]
        self.rounds.set_vector(vector)
        new_path = self._directory / NEW_FILE
        try:
            tree = write_sum(new_path, self.layout, vector, self.model.sums.narrow())
            description = SumSaved(tree.digest, new_path.stat().st_size, leaves=tree.levels[0])
            rename(new_path, ledger_checkpoint_path(self._directory, description.digest))
            sync_directory(self._directory)
            self._share_as_blob(description.digest)
        except OSError as error:
            raise DiskError(
                f"the sum can't be written to {self._directory}: {error}; free disk space.",
                subject=str(self._directory),
            ) from None
        return description

    def inspect(self, digest: Digest) -> Inspected:
        """Validate and evaluate a peer's ledger checkpoint, which is the blob `digest`."""
        try:
            file = read_sum(self._blobs / digest.hex(), self.layout)
        except (OSError, SumFileError) as error:
            return Inspected((), Verdict.BAD, str(error))
        verdict, reason = self.rounds.inspect(file.values)
        return Inspected(file.prefixes, verdict, reason)

    def adopt(self, digest: Digest, *, keep: float = 0.0, probation_rounds: int = 0) -> Adopted:
        """Replace the sum with that of an inspected blob. See `Adopt`."""
        try:
            file = read_sum(self._blobs / digest.hex(), self.layout)
        except (OSError, SumFileError) as error:
            return Adopted(str(error))
        counts = counts_of(file.prefixes)
        self.rounds.adopt(counts, file.values, keep=keep, probation_rounds=probation_rounds)
        return Adopted()

    def _open_ledger_checkpoint(self, digest: Digest) -> tuple[SumFile, SumSaved]:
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
                f"the ledger checkpoint {path} can't be used ({error}); restart the node, which "
                "then fetches the shared model from its peers.",
                code=ErrorCode.UNUSABLE_LEDGER_CHECKPOINT,
                subject=str(path),
            ) from None
        return file, description

    def _share_as_blob(self, digest: Digest) -> None:
        path = ledger_checkpoint_path(self._directory, digest)
        blob = self._blobs / digest.hex()
        if blob.exists():
            return
        try:
            os.link(path, blob)
        except OSError:  # The file system differs, or has no hard links.
            write_blob(self._blobs, read_blob(path))


def _describe(ledger_checkpoint: Path) -> SumSaved:
    tree, size = hash_blob(read_blob(ledger_checkpoint))
    return SumSaved(tree.digest, size, leaves=tree.levels[0])
