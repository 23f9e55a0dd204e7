"""The interface of model encodings."""

from collections.abc import Iterable
from typing import Protocol

from p2pnode.protocols.encoding.tensors import Buffer, Model, Schema


class Encoding(Protocol):
    """An encoding of models. All nodes of a swarm use the same one.

    A lossy encoding affects only the copy that peers receive.
    """

    @property
    def name(self) -> str:
        """The name that users configure."""

    def encode(self, schema: Schema, model: Model) -> Iterable[Buffer]:
        """Yield a model's bytes in pieces, so that no second full copy is in memory.

        Equal models give equal bytes. Values are not checked; call `tensors.check` first.

        Raises:
            ModelError: A name, shape or dtype doesn't match the schema.
        """

    def decode(self, schema: Schema, data: Buffer) -> Model:
        """Decode untrusted bytes into a model with the schema's names, shapes and dtypes.

        Values may still be wrong or non-finite; the merge checks them. Modifying the model never
        writes to a read-only buffer.

        Raises:
            ModelError: `encode` could not have produced `data` for this schema.
        """

    def size_max(self, schema: Schema) -> int:
        """Return the largest encoded size for this schema. Larger offers are never fetched."""
