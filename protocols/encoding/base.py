"""Interface of model encodings: from a model to the bytes that travel, and back to a model at the
other end.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

from p2pnode.protocols.encoding.tensors import Buffer, Model, Schema


class Encoding(Protocol):
    """Encoding of models, the same on all nodes of a swarm.

    It changes only the copy that peers receive.
    """

    @property
    def name(self) -> str:
        """Return the name that users configure."""

    @property
    def error(self) -> float:
        """Return the largest error of a received element, as a share of the largest in its tensor.

        0: all are exact.
        """

    def encode(self, schema: Schema, model: Model) -> Iterable[Buffer]:
        """Yield the bytes of a model in pieces, so that a second whole one is never in memory.

        Equal models give equal bytes.

        Values aren't checked: `tensors.check` does that before. Raise ModelError when names, shapes
        or dtypes aren't the schema's.
        """

    def decode(self, schema: Schema, data: Buffer) -> Model:
        """Return the model in `data`, with the schema's names, shapes and dtypes.

        A stranger made these bytes: trust none.

        Raise ModelError for anything that `encode` doesn't make of such a schema. Values may still
        be wrong or not finite: the merge checks them. Changes of the model never reach a read-only
        buffer.
        """

    def size_max(self, schema: Schema) -> int:
        """Return the most bytes that `encode` makes of any model of the schema.

        Larger offers are refused before a fetch.
        """
