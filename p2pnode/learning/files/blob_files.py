"""Write and map blobs: the files, named after their digests, that peers fetch.

A blob appears under its name only when it is complete, and is never held in memory as a whole.
"""

import mmap
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from torch import nn

from p2pnode.learning.files.model_files import load_state
from p2pnode.paths import is_file
from p2pnode.protocols.encoding.base import Encoding
from p2pnode.protocols.encoding.tensors import Buffer, Model, Schema
from p2pnode.protocols.merging.base import ModelReader
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, Tree, TreeBuilder


def write_blob(directory: Path, pieces: Iterable[Buffer]) -> Tree:
    """Write a blob into `directory` and return its Merkle tree. Raises OSError.

    The file is not synced, because it only has to outlive this process.
    """
    # Each directory has one writer, so this overwrites what a killed writer left behind.
    temporary = directory / ".trainer.tmp"
    builder = TreeBuilder()
    try:
        with temporary.open("wb") as file:
            for piece in pieces:
                builder.update(piece)
                file.write(piece)
        tree = builder.finish()
        temporary.replace(directory / tree.digest.hex())
    except OSError:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)  # A partial file takes up room on a full disk.
        raise
    return tree


def hash_blob(pieces: Iterable[Buffer]) -> tuple[Tree, int]:
    """Return the Merkle tree and the size of a blob, without writing it."""
    builder = TreeBuilder()
    for piece in pieces:
        builder.update(piece)
    return builder.finish(), builder.size


def read_blob(path: Path) -> Iterator[bytes]:
    """Yield the bytes of a file in pieces. Raises OSError."""
    with path.open("rb", buffering=0) as file:
        while piece := file.read(CHUNK_BYTES):
            yield piece


def map_blob(path: Path) -> memoryview:
    """Map a blob copy-on-write, so that no change reaches the file.

    Raises:
        OSError: The file is missing.
        ValueError: The file is empty.
    """
    with path.open("rb") as file:
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))


class OfferedModel:
    """The model that peers can fetch, as a blob in the directory `blobs`.

    Args:
        known: Merkle tree of a blob that already holds `model`. Otherwise a new one is written.

    Raises:
        OSError: The blob could not be written.
    """

    def __init__(
        self,
        schema: Schema,
        encoding: Encoding,
        blobs: Path,
        model: Model,
        known: Tree | None = None,
    ) -> None:
        self.schema = schema
        self.encoding = encoding
        self.directory = blobs
        self.write(model, known)

    def write(self, model: Model, known: Tree | None = None) -> None:
        """Replace the offered model. If this raises OSError, the previous model stays."""
        tree = known or write_blob(self.directory, self.encoding.encode(self.schema, model))
        path = self.directory / tree.digest.hex()
        self.tree = tree
        self._path = path
        self.size = path.stat().st_size

    def reader(self) -> ModelReader:
        """Return a function that decodes the current model, even after its file is deleted."""
        blob = map_blob(self._path)
        return lambda: self.encoding.decode(self.schema, blob)

    def read_received(self, digest: Digest) -> Model:
        """Decode a peer's blob.

        Raises:
            FileNotFoundError: The blob is gone.
            ValueError: It is empty, or does not hold a model of this schema.
        """
        return self.encoding.decode(self.schema, map_blob(self.directory / digest.hex()))


class StoredModel(OfferedModel):
    """Initial weights that are already on disk. Peers only compare their digest.

    No blob is written.
    """

    def write(self, model: Model, known: Tree | None = None) -> None:
        self.tree, self.size = hash_blob(self.encoding.encode(self.schema, model))
        self._model = model

    def reader(self) -> ModelReader:
        return lambda: self._model


def load_blob(
    model: nn.Module, schema: Schema, encoding: Encoding, last: tuple[Path, int] | None
) -> Tree | None:
    """Load a previous process's last blob and return its tree, or None if it is gone or damaged."""
    if last is None:
        return None
    path, _ = last
    if not is_file(path) or not path.stat().st_size:
        return None
    data = map_blob(path)
    tree = Tree.of(data)
    if tree.digest.hex() != path.name:
        return None
    load_state(model, encoding.decode(schema, data))
    return tree
