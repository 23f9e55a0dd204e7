"""Block-wise quantisation: a large tensor travels as a small whole number for each value, and a
scale for each block.

Owns the quantiser: value = scale * q, q a whole number from -`largest` to `largest`, scale =
largest magnitude of its block / `largest`, rounded to the nearest. Small tensors (biases,
normalisation layers), float64 and integers travel unchanged. A node's own model is never rounded,
only the received ones. Source: Dettmers et al. 2022, arXiv 2110.02861.

`int8`: large tensors travel as a byte for each value and a scale for each 256, a quarter of
float32's bytes.

`int4`: large tensors travel as half a byte for each value and a scale for each 64, a seventh of
float32's bytes.

Two values share a byte, the first in its lower half, each with 8 added.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import torch
from torch import Tensor
from torch.nn.functional import pad

from p2pnode.protocols.encoding.plain import Plain
from p2pnode.protocols.encoding.tensors import (
    Buffer,
    LazyModel,
    Model,
    Schema,
    State,
    TensorSpec,
    check_forms,
)

SMALL = 1024  # values; smaller tensors aren't worth a rounding
PIECE = 4096  # blocks rounded at a time, so that all intermediate values fit into a CPU's cache
SCALES = "\x00scales"  # no module's name has a zero in it


class Blockwise:
    """Encoding with one scale for each `block` values.

    A subclass defines how its whole numbers travel.
    """

    name: str
    error: float
    block: int
    largest: int

    def travelling(self, spec: TensorSpec) -> TensorSpec:
        """Return the tensor in which the whole numbers of `spec` travel."""
        return replace(spec, dtype=torch.int8)

    def pack(self, numbers: Tensor) -> Tensor:
        """Return whole numbers (int8, flat) as the values of that tensor."""
        return numbers

    def unpack(self, travelled: Tensor) -> Tensor:
        """Return the numbers given to `pack`, and perhaps one more; flat."""
        return travelled.reshape(-1)

    def encode(self, schema: Schema, model: Model) -> Iterator[Buffer]:
        """See `Encoding.encode`."""
        check_forms(schema, model)
        travelling = self._travelling(schema)
        scales = State()
        specs = {spec.name: spec for spec in travelling.tensors}

        def make(name: str) -> Tensor:
            if name in scales:
                return scales.pop(name)  # made with its tensor's numbers, which travel before it
            value = model[name].detach()
            if name + SCALES not in specs:
                return value
            numbers, scales[name + SCALES] = self._quantised(value.reshape(-1))
            return self.pack(numbers).view(specs[name].shape)

        return Plain().encode(travelling, LazyModel(specs, make))

    def decode(self, schema: Schema, data: Buffer) -> Model:
        """See `Encoding.decode`.

        A tensor gets its dtype on access, so a model that waits for its merge stays small.
        """
        travelled = Plain().decode(self._travelling(schema), data)
        specs = {spec.name: spec for spec in schema.tensors}
        return LazyModel(specs, lambda name: self._restored(specs[name], travelled))

    def size_max(self, schema: Schema) -> int:
        """Return the size that every model has."""
        return Plain().size_max(self._travelling(schema))

    def _travelling(self, schema: Schema) -> Schema:
        """Return the schema of the tensors that travel."""
        specs: list[TensorSpec] = []
        for spec in schema.tensors:
            if _is_quantised(spec):
                specs.append(self.travelling(spec))
                shape = (-(-spec.numel // self.block),)
                specs.append(
                    replace(spec, name=spec.name + SCALES, shape=shape, dtype=torch.float32)
                )
            else:
                specs.append(spec)
        return Schema(tuple(specs))

    def _quantised(self, flat: Tensor) -> tuple[Tensor, Tensor]:
        """Return the whole numbers (int8) of a flat tensor, and the scale of each block."""
        numbers = []
        scales = []
        for piece in torch.split(flat, self.block * PIECE):
            blocks = self._in_blocks(piece.float())
            scale = blocks.abs().amax(1) / self.largest
            steps = blocks / torch.where(scale > 0, scale, 1.0)[:, None]
            whole = steps.round_().nan_to_num_(0.0)  # the scale shows values that aren't finite
            numbers.append(whole.clamp_(-self.largest, self.largest).to(torch.int8))
            scales.append(scale)
        return torch.cat(numbers).view(-1)[: len(flat)], torch.cat(scales)

    def _restored(self, spec: TensorSpec, travelled: Model) -> Tensor:
        """Return a tensor of the model that `travelled`."""
        value = travelled[spec.name]
        if not _is_quantised(spec):
            return value
        numbers = self._in_blocks(self.unpack(value))
        scales = travelled[spec.name + SCALES]
        found = torch.empty_like(numbers, dtype=spec.dtype)
        for first in range(0, len(found), PIECE):
            part, whole, scale = (one[first : first + PIECE] for one in (found, numbers, scales))
            piece = (
                part
                if spec.dtype == torch.float32
                else torch.empty(part.shape, dtype=torch.float32)
            )
            # A tensor's copy to itself costs nothing.
            part.copy_(piece.copy_(whole).mul_(scale[:, None]))
        return found.view(-1)[: spec.numel].view(spec.shape)

    def _in_blocks(self, flat: Tensor) -> Tensor:
        """Return a flat tensor as (blocks, values), filled up with zeros."""
        missing = -len(flat) % self.block
        return (pad(flat, (0, missing)) if missing else flat).view(-1, self.block)


def _is_quantised(spec: TensorSpec) -> bool:
    return spec.dtype in (torch.float32, torch.bfloat16, torch.float16) and spec.numel >= SMALL


class Int8(Blockwise):
    """Encoding in a quarter of float32's bytes, and half of those of half precision."""

    name = "int8"
    error = 0.51 / 127 + 2**-9  # half a step, and the rounding of the scale and of bfloat16
    block = 256  # a sixty-fourth more bytes
    largest = 127


ZERO = 8


class Int4(Blockwise):
    """Encoding in a seventh of float32's bytes."""

    name = "int4"
    error = 0.51 / 7 + 2**-9  # as of int8
    block = 64  # an eighth more bytes: a large value costs fewer others their precision
    largest = 7

    def travelling(self, spec: TensorSpec) -> TensorSpec:
        """See `Blockwise.travelling`."""
        return replace(spec, dtype=torch.uint8, shape=(-(-spec.numel // 2),))

    def pack(self, numbers: Tensor) -> Tensor:
        """See `Blockwise.pack`."""
        pairs = (pad(numbers, (0, numbers.numel() % 2)) + ZERO).to(torch.uint8).view(-1, 2)
        return pairs[:, 0] | pairs[:, 1] << 4

    def unpack(self, travelled: Tensor) -> Tensor:
        """See `Blockwise.unpack`."""
        return torch.stack([travelled & 0xF, travelled >> 4], 1).view(-1).to(torch.int8) - ZERO
