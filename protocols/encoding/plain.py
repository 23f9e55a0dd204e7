"""Encoding `plain`: tensors one after the other, as they lie in memory. It takes most bytes and loses no precision.

Owns the layout: little-endian buffers in schema order, each padded to 8 bytes. That is safetensors without its JSON header
(huggingface/safetensors, format), which the schema replaces. Must never trust a length or a value it is given.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import (
    Buffer,
    Model,
    ModelError,
    Schema,
    State,
    TensorSpec,
    check_form,
    check_names,
    raw_bytes,
)
from p2pnode.protocols.records import frozen

ALIGNMENT = 8  # bytes; the widest element, so that every tensor can be used where it lies

assert torch.ones(1, dtype=torch.int16).view(torch.uint8)[0] == 1, "models travel as little-endian buffers; this machine isn't"


@frozen
class Plain:
    """Encoding of each tensor as its own bytes. A model in host memory isn't copied."""

    name = "plain"
    error = 0.0

    def encode(self, schema: Schema, model: Model) -> Iterator[Buffer]:
        """See `Encoding.encode`."""
        check_names(schema, model)
        for spec in schema.tensors:
            value = model[spec.name]
            check_form(spec, value)
            yield raw_bytes(value)
            yield padding(spec)

    def decode(self, schema: Schema, data: Buffer) -> State:
        """See `Encoding.decode`. Bools are 0 or 1.

        Of a writable buffer (a bytearray, a private mapping) the tensors are views, which keep it alive. A read-only buffer is
        copied, since torch has no read-only tensors.
        """
        view = memoryview(data).cast("B")
        size = self.size_max(schema)
        if len(view) != size:
            raise ModelError(f"{len(view)} bytes aren't a model of this schema, which takes {size}")
        model, at = {}, 0
        for spec in schema.tensors:
            model[spec.name] = _tensor(spec, view[at : at + spec.size])
            at += _padded(spec.size)
        return model

    def size_max(self, schema: Schema) -> int:
        """Return the size that every model has."""
        return sum(_padded(spec.size) for spec in schema.tensors)


def _tensor(spec: TensorSpec, piece: memoryview) -> Tensor:
    if not spec.size:
        return torch.empty(spec.shape, dtype=spec.dtype)
    raw = torch.frombuffer(bytearray(piece) if piece.readonly else piece, dtype=torch.uint8)
    if raw.data_ptr() % spec.dtype.itemsize:
        raw = raw.clone()  # a view into the middle of another buffer: vector instructions may need it aligned
    if spec.dtype == torch.bool and int(raw.max()) > 1:
        raise ModelError(f"'{spec.name}' holds bools other than 0 and 1")
    return raw.view(spec.dtype).reshape(spec.shape)


def padding(spec: TensorSpec) -> bytes:
    """Return the zeros that follow the bytes of a tensor."""
    return bytes(_padded(spec.size) - spec.size)


def _padded(size: int) -> int:
    return -(-size // ALIGNMENT) * ALIGNMENT
