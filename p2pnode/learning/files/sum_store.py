"""Keep a node's sum on disk, and read its peers' sums.

A **ledger checkpoint** holds a sum and its version vector, in the format of `sum_file.py`. Each has
its own name, and the node's database decides which one is current. A peer's checkpoint is
untrusted, so it is checked completely before a value is loaded.
"""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol

import torch
from torch import Tensor

from p2pnode.errors import ConfigError, DiskError, ErrorCode
from p2pnode.learning.files.blob_files import OfferedModel, hash_blob, read_blob, write_blob
from p2pnode.learning.files.sum_file import (
    SumFile,
    SumFileError,
    SumLayout,
    compatibility_digest,
    ledger_scope,
    read_sum,
    write_sum,
)
from p2pnode.paths import exists
from p2pnode.protocols.api.jobs import SumSaved
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.storage.durable import rename, sync_directory
from p2pnode.storage.ledger_store import LEDGER_CHECKPOINT_PREFIX, ledger_checkpoint_path

NEW_FILE = f"{LEDGER_CHECKPOINT_PREFIX}new.safetensors"  # Renamed once its digest is known.


class SumStore(Protocol):
    """Holds ledger checkpoints. A node uses `SumFiles`, and the simulator its virtual disk.

    Attributes:
        compatibility: Equal on all nodes whose ledger entries mean the same.
    """

    compatibility: bytes

    def save(self, vector: Sequence[PrefixHash], values: Tensor) -> SumSaved:
        """Write a ledger checkpoint, and offer it to peers. Raises DiskError."""

    def open_own(self, digest: Digest) -> tuple[SumFile, SumSaved]:
        """Open a checkpoint from `save`, and offer it to peers.

        Raises:
            ConfigError: It is missing or damaged.
        """

    def open_fetched(self, digest: Digest) -> SumFile:
        """Open a peer's checkpoint, which is a blob. Raises SumFileError."""


class SumFiles:
    """The `SumStore` in a node's data directory.

    Args:
        shapes: The parameters in the sum.
        initial: The initial weights. The files go into the parent of their blob directory.
        code: Identifies the meaning of entries.
        swarm: The swarm's digest.
    """

    def __init__(
        self, shapes: Mapping[str, torch.Size], initial: OfferedModel, *, code: bytes, swarm: bytes
    ) -> None:
        self.compatibility = compatibility_digest(initial.schema, code, shapes, initial.tree.digest)
        scope = ledger_scope(swarm, self.compatibility)
        self.layout = SumLayout({name: tuple(shape) for name, shape in shapes.items()}, scope)
        self._blobs = initial.directory
        self._directory = initial.directory.parent

    def save(self, vector: Sequence[PrefixHash], values: Tensor) -> SumSaved:
        new_path = self._directory / NEW_FILE
        try:
            tree = write_sum(new_path, self.layout, vector, values)
            description = SumSaved(tree.digest, new_path.stat().st_size, leaves=tree.levels[0])
            rename(new_path, ledger_checkpoint_path(self._directory, description.digest))
            sync_directory(self._directory)
            self._share_as_blob(description.digest)
        except OSError as error:
            raise DiskError(
                f"the sum can't be written to {self._directory}: {error}",
                "free disk space",
                subject=str(self._directory),
            ) from None
        return description

    def open_fetched(self, digest: Digest) -> SumFile:
        try:
            return read_sum(self._blobs / digest.hex(), self.layout)
        except OSError as error:
            raise SumFileError(str(error)) from None

    def open_own(self, digest: Digest) -> tuple[SumFile, SumSaved]:
        path = ledger_checkpoint_path(self._directory, digest)
        try:
            file = read_sum(path, self.layout)
            description = _describe(path)
            if description.digest != digest:
                raise SumFileError("it is damaged")
            self._share_as_blob(digest)
        except (OSError, SumFileError) as error:
            raise ConfigError(
                f"the ledger checkpoint {path} can't be used ({error})",
                "restart the node, which then fetches the shared model from its peers",
                code=ErrorCode.DAMAGED_FILE,
                subject=str(path),
            ) from None
        return file, description

    def _share_as_blob(self, digest: Digest) -> None:
        path = ledger_checkpoint_path(self._directory, digest)
        blob = self._blobs / digest.hex()
        if exists(blob):
            return
        try:
            os.link(path, blob)
        except OSError:  # The file system differs, or has no hard links.
            write_blob(self._blobs, read_blob(path))


def _describe(ledger_checkpoint: Path) -> SumSaved:
    tree, size = hash_blob(read_blob(ledger_checkpoint))
    return SumSaved(tree.digest, size, leaves=tree.levels[0])
