"""Blockwise quantization (Dettmers et al. 2022, arXiv 2110.02861): the `int8` encoding.

Each value is sent as scale · q, where q is the nearest integer from -`LARGEST` to `LARGEST`, and
the scale is the block's largest magnitude divided by `LARGEST`. Small tensors, float64 tensors and
integers are sent unchanged. Only the copies that peers receive are quantized.
"""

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

BLOCK_SIZE = 256  # Values per scale. The scales add 1/64 to the size.
LARGEST = 127
MIN_QUANTIZED_NUMEL = 1024  # Smaller tensors aren't worth quantizing.
BLOCKS_PER_PASS = 4096  # All intermediate values then fit in the CPU's cache.
SCALES = "\x00scales"  # No module's name contains a null byte.


class Int8:
    """One byte per value: a quarter of the size of float32."""

    name = "int8"

    def encode(self, schema: Schema, model: Model) -> Iterator[Buffer]:
        """See `Encoding.encode`."""
        check_forms(schema, model)
        encoded_schema = self._encoded_schema(schema)
        scales = State()
        specs = {spec.name: spec for spec in encoded_schema.tensors}

        def make(name: str) -> Tensor:
            if name in scales:
                return scales.pop(name)  # Computed with its tensor's integers, which precede it.
            value = model[name].detach()
            if name + SCALES not in specs:
                return value
            numbers, scales[name + SCALES] = quantize(value.reshape(-1))
            return numbers.view(specs[name].shape)

        return Plain().encode(encoded_schema, LazyModel(specs, make))

    def decode(self, schema: Schema, data: Buffer) -> Model:
        """See `Encoding.decode`.

        A tensor gets its dtype on access, so a model that waits for its merge stays small.
        """
        encoded = Plain().decode(self._encoded_schema(schema), data)
        specs = {spec.name: spec for spec in schema.tensors}
        return LazyModel(specs, lambda name: self._dequantize(specs[name], encoded))

    def size_max(self, schema: Schema) -> int:
        """Return the size that every model has."""
        return Plain().size_max(self._encoded_schema(schema))

    def _encoded_schema(self, schema: Schema) -> Schema:
        specs: list[TensorSpec] = []
        for spec in schema.tensors:
            if _is_quantized(spec):
                specs.append(replace(spec, dtype=torch.int8))
                shape = (-(-spec.numel // BLOCK_SIZE),)
                specs.append(
                    replace(spec, name=spec.name + SCALES, shape=shape, dtype=torch.float32)
                )
            else:
                specs.append(spec)
        return Schema(tuple(specs))

    def _dequantize(self, spec: TensorSpec, encoded: Model) -> Tensor:
        value = encoded[spec.name]
        if not _is_quantized(spec):
            return value
        numbers = _in_blocks(value.reshape(-1))
        scales = encoded[spec.name + SCALES]
        result = torch.empty_like(numbers, dtype=spec.dtype)
        for first in range(0, len(result), BLOCKS_PER_PASS):
            rows = slice(first, first + BLOCKS_PER_PASS)
            part = result[rows]
            piece = (
                part
                if spec.dtype == torch.float32
                else torch.empty(part.shape, dtype=torch.float32, device="cpu")
            )
            # Copying a tensor onto itself is free.
            part.copy_(piece.copy_(numbers[rows]).mul_(scales[rows, None]))
        return result.view(-1)[: spec.numel].view(spec.shape)


def quantize(flat: Tensor) -> tuple[Tensor, Tensor]:
    """Return the int8 values of a flat tensor, and the scale of each block."""
    numbers = []
    scales = []
    for piece in torch.split(flat, BLOCK_SIZE * BLOCKS_PER_PASS):
        blocks = _in_blocks(piece.float())
        scale = blocks.abs().amax(1) / LARGEST
        steps = blocks / torch.where(scale > 0, scale, 1.0)[:, None]
        rounded = steps.round_().nan_to_num_(0.0)  # The scale reveals non-finite values.
        numbers.append(rounded.clamp_(-LARGEST, LARGEST).to(torch.int8))
        scales.append(scale)
    return torch.cat(numbers).view(-1)[: len(flat)], torch.cat(scales)


def _in_blocks(flat: Tensor) -> Tensor:
    """Reshape a flat tensor to (blocks, values), padded with zeros."""
    missing = -len(flat) % BLOCK_SIZE
    return (pad(flat, (0, missing)) if missing else flat).view(-1, BLOCK_SIZE)


def _is_quantized(spec: TensorSpec) -> bool:
    return (
        spec.dtype in (torch.float32, torch.bfloat16, torch.float16)
        and spec.numel >= MIN_QUANTIZED_NUMEL
    )
