"""The lossless `plain` encoding: raw tensors, one after the other.

The layout is little-endian buffers in schema order, each padded to 8 bytes. That is the safetensors
format, with the schema in place of its JSON header. Lengths and values are never trusted.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pnode.protocols.encoding.streamed import check_source, pieces, source_of
from p2pnode.protocols.encoding.tensors import (
    Buffer,
    Model,
    ModelError,
    Schema,
    State,
    TensorSpec,
    check_names,
    raw_bytes,
)

ALIGNMENT = 8  # Bytes. This is the widest element, so every tensor can be used in place.

assert torch.ones(1, dtype=torch.int16, device="cpu").view(torch.uint8)[0] == 1, (
    "models are sent as little-endian buffers, but this machine is big-endian"
)


@dataclass(frozen=True, slots=True)
class Plain:
    """Sends each tensor's raw bytes. A model on the CPU is encoded without copying."""

    name = "plain"

    def encode(self, schema: Schema, model: Model) -> Iterator[Buffer]:
        """See `Encoding.encode`."""
        check_names(schema, model)
        for spec in schema.tensors:
            source = source_of(model, spec.name)
            check_source(spec, source)
            yield from map(raw_bytes, pieces(source))
            yield bytes(-spec.size % ALIGNMENT)

    def decode(self, schema: Schema, data: Buffer) -> State:
        """See `Encoding.decode`.

        The tensors are views of a writable buffer, and keep it alive. A read-only buffer is copied,
        because torch has no read-only tensors.
        """
        view = memoryview(data).cast("B")
        size = self.size_max(schema)
        if len(view) != size:
            raise ModelError(f"got {len(view)} bytes, but a model of this schema takes {size}")
        model = {}
        offset = 0
        for spec in schema.tensors:
            model[spec.name] = _tensor(spec, view[offset : offset + spec.size])
            offset += _padded(spec.size)
        return model

    def size_max(self, schema: Schema) -> int:
        """Return the size that every model has."""
        return sum(_padded(spec.size) for spec in schema.tensors)


def _tensor(spec: TensorSpec, piece: memoryview) -> Tensor:
    if not spec.size:
        return torch.empty(spec.shape, dtype=spec.dtype, device="cpu")
    raw = torch.frombuffer(bytearray(piece) if piece.readonly else piece, dtype=torch.uint8)
    if raw.data_ptr() % spec.dtype.itemsize:
        # A view into the middle of another buffer: vector instructions may need it aligned.
        raw = raw.clone()
    if spec.dtype == torch.bool and int(raw.max()) > 1:
        raise ModelError(f"'{spec.name}' holds bools other than 0 and 1", tensor=spec.name)
    return raw.view(spec.dtype).reshape(spec.shape)


def _padded(size: int) -> int:
    return -(-size // ALIGNMENT) * ALIGNMENT
