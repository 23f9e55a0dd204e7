"""x"""

from __future__ import annotations

import mmap
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from torch import nn

from p2pnode.protocols.encoding.base import Encoding
from p2pnode.protocols.encoding.tensors import (
    Buffer,
    Model,
    Schema,
)
from p2pnode.protocols.merging.base import ModelReader
from p2pnode.protocols.wire.merkle import Tree
from p2pnode.training.model_files import load_state


def write_blob(directory: Path, pieces: Iterable[Buffer]) -> Tree:
    """Write a blob into `directory` under its digest, and return its Merkle tree. Raises OSError.

    Not synced: it need only outlive this process. Its hashes are computed from a mapping of the
    file, so a model is never held in memory a second time.
    """
    # One writer a directory; a file left by a killed writer is overwritten.
    temporary = directory / ".trainer.tmp"
    try:
        with temporary.open("wb") as file:
            file.writelines(pieces)
        tree = Tree.of(map_blob(temporary))
        temporary.replace(directory / tree.digest.hex())
    except OSError:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)  # half a model takes up room on a full disk
        raise
    return tree


def map_blob(path: Path) -> memoryview:
    """Map a blob's bytes, which are read on access.

    The mapping is private: no change reaches the file.

    Raises OSError when there is no file, ValueError when it is empty.
    """
    with path.open("rb") as file:
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))


class OfferedModel:
    """Model that peers get: a blob in `blobs`, replaced as a whole.

    `known`: the blob that has this model already, if any.
    """

    def __init__(
        self,
        schema: Schema,
        encoding: Encoding,
        blobs: Path,
        model: Model,
        known: Tree | None = None,
    ) -> None:
        """Write `model` unless `known` has it. Raises OSError."""
        self._schema = schema
        self._encoding = encoding
        self.directory = blobs
        self.write(model, known)

    def write(self, model: Model, known: Tree | None = None) -> None:
        """Replace the offered model by `model`. Raises OSError; then the earlier one stays."""
        tree = known or write_blob(self.directory, self._encoding.encode(self._schema, model))
        path = self.directory / tree.digest.hex()
        self.tree = tree
        self._path = path
        self.size = path.stat().st_size

    def reader(self) -> ModelReader:
        """Return a function that decodes the present model.

        It works after the file is gone: the mapping stays.
        """
        blob = map_blob(self._path)
        return lambda: self._encoding.decode(self._schema, blob)


def load_blob(
    model: nn.Module, schema: Schema, encoding: Encoding, at: tuple[Path, int] | None
) -> Tree | None:
    """Load the model that an earlier process handed over, if its file is there and undamaged;
    return the file's tree, or None.
    """
    if at is None or not at[0].is_file() or not at[0].stat().st_size:
        return None
    data = map_blob(at[0])
    tree = Tree.of(data)
    if tree.digest.hex() != at[0].name:
        return None
    load_state(model, encoding.decode(schema, data))
    return tree
