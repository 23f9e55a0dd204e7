"""Encode a model's gradient in eight bits, and average the members' encoded gradients.

`protocols.api.gradients` describes the bytes. Four bits would round small gradients to zero.

Source: Dettmers 2016, "8-bit approximations for parallelism in deep learning", arXiv 1511.04561.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from p2pnode.protocols.api.gradients import (
    BLOCK_BYTES,
    BLOCK_SIZE,
    NO_GRADIENT,
    SCALE_BYTES,
    Gradient,
)
from p2pnode.protocols.encoding.blockwise import quantize
from p2pnode.protocols.encoding.tensors import State


class GradientCode:
    """The layout of one model's gradients.

    Args:
        shapes: Of the shared parameters, by name.

    Attributes:
        size: The bytes of a gradient.
    """

    def __init__(self, shapes: Mapping[str, torch.Size]) -> None:
        self._shapes = {name: shapes[name] for name in sorted(shapes) if shapes[name].numel()}
        blocks = [-(-shape.numel() // BLOCK_SIZE) for shape in self._shapes.values()]
        *first_blocks, self._blocks = accumulate(blocks, initial=0)
        self._first_blocks = dict(zip(self._shapes, first_blocks, strict=True))
        self.size = self._blocks * BLOCK_BYTES

    def encode(self, gradients: State, device: torch.device, *, loss_scale: float = 1.0) -> bytes:
        """Return the bytes of some parameters' gradients, divided by `loss_scale`.

        A value that is not finite makes the scale of its block so. This waits for the GPU.
        """
        flat = torch.zeros(self._blocks * BLOCK_SIZE, dtype=torch.float32, device=device)
        for name in self._shapes.keys() & gradients.keys():
            self._view(flat, name).copy_(gradients[name])
        values, scales = quantize(flat)  # Its blocks have the same size.
        scales = (scales / loss_scale).cpu()
        scales[[self._first_blocks[name] for name in self._shapes.keys() - gradients.keys()]] = (
            NO_GRADIENT
        )
        return scales.numpy().astype("<f4").tobytes() + values.cpu().numpy().tobytes()

    def mean(
        self, gradients: Sequence[Gradient], device: torch.device, *, loss_scale: float = 1.0
    ) -> State:
        """Return the mean of valid gradients, weighted by their samples, times `loss_scale`.

        A tensor that some members lack counts as zeros there. One that all lack is left out.
        """
        total = torch.zeros(self._blocks, BLOCK_SIZE, dtype=torch.float32, device=device)
        is_present = np.zeros(self._blocks, dtype=bool)
        samples = sum(gradient.samples for gradient in gradients)
        for gradient in gradients:
            scales = np.frombuffer(gradient.data, "<f4", count=self._blocks)
            values = np.frombuffer(gradient.data, np.int8, offset=self._blocks * SCALE_BYTES)
            is_present |= scales != NO_GRADIENT
            factors = torch.from_numpy(scales * np.float32(gradient.samples / samples))
            blocks = torch.from_numpy(values.copy()).view_as(total)
            total.addcmul_(blocks.to(device), factors.to(device)[:, None])
        flat = total.view(-1).mul_(loss_scale)
        present = (name for name, block in self._first_blocks.items() if is_present[block])
        return {name: self._view(flat, name) for name in present}

    def _view(self, flat: Tensor, name: str) -> Tensor:
        shape = self._shapes[name]
        first = self._first_blocks[name] * BLOCK_SIZE
        return flat[first : first + shape.numel()].view(shape)
