"""Example of a model encoding: compresses the plain encoding losslessly.

Received bytes are untrusted, so decompression stops at the size of a model.

1. Copy this file to `protocols/encoding/deflated.py`.
2. Add it to `ENCODINGS` in `protocols/encoding/__init__.py`:

    "deflated": "p2pnode.protocols.encoding.deflated:Deflated",

3. Run its contract test: `python -m pytest tests/protocols/encoding -k deflated`
4. Compare bytes and accuracy: `p2pnode simulate gossip --compare encoding=plain,bf16,deflated`
5. Use it: `encoding = "deflated"` in the `config.toml` of all nodes. Nodes with different encodings
   refuse each other.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

from p2pnode.protocols.encoding.plain import Plain
from p2pnode.protocols.encoding.tensors import Buffer, Model, ModelError, Schema


@dataclass(frozen=True, slots=True)
class Deflated:
    """Plain bytes through zlib."""

    name: ClassVar[str] = "deflated"
    error: ClassVar[float] = 0.0

    def encode(self, schema: Schema, model: Model) -> Iterator[Buffer]:
        """See `Encoding.encode`."""
        compressor = zlib.compressobj(level=1)
        for piece in Plain().encode(schema, model):
            yield compressor.compress(piece)
        yield compressor.flush()

    def decode(self, schema: Schema, data: Buffer) -> Model:
        """See `Encoding.decode`."""
        decompressor = zlib.decompressobj()
        try:
            # Allow one extra byte, so that oversized data is detected.
            plain = decompressor.decompress(data, Plain().size_max(schema) + 1)
        except zlib.error as error:
            raise ModelError(f"invalid deflated data: {error}") from None
        if not decompressor.eof or decompressor.unused_data:
            raise ModelError("the deflated data is truncated, or larger than one model")
        return Plain().decode(schema, plain)

    def size_max(self, schema: Schema) -> int:
        """Return the worst-case size: 5 more bytes per 16 KB (RFC 1951), plus zlib's frame."""
        size = Plain().size_max(schema)
        return size + size // 1000 + 64
