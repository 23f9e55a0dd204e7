"""Encode a model's gradient as low-rank factors in eight bits, and average the members' gradients.

A matrix travels as two thin factors, unless those are no smaller. What they miss is added to its
next gradient (error feedback). Each member finds its own factors, so receivers keep no state, and
one exchange suffices. `protocols.api.gradients` describes the bytes.

Sources: Vogels et al. 2019, "PowerSGD", arXiv 1905.13727; Dettmers 2016, "8-bit approximations for
parallelism in deep learning", arXiv 1511.04561.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.protocols.api.gradients import (
    BLOCK_BYTES,
    BLOCK_SIZE,
    NO_GRADIENT,
    SCALE_BYTES,
    SCALE_MAX,
    Gradient,
)
from p2pnode.protocols.encoding.blockwise import quantize
from p2pnode.protocols.encoding.tensors import State

RANK = 4  # A lower rank costs accuracy.
POWER_ITERATIONS = 2
# Only the mean is clipped, so the error of a gradient this much larger than usual would dominate
# many later steps. It is dropped.
SPIKE_FACTOR = 30.0
# A product of hostile factors is then no larger than the values of a whole tensor can be.
FACTOR_MAX = math.sqrt(127 * SCALE_MAX / RANK)


class GradientCode:
    """The layout of one model's gradients, and what this member's factors have missed so far.

    Args:
        shapes: Of the shared parameters, by name.

    Attributes:
        size: The bytes of a gradient.
    """

    def __init__(self, shapes: Mapping[str, torch.Size]) -> None:
        self._shapes = {name: shapes[name] for name in sorted(shapes) if shapes[name].numel()}
        self._sizes = {name: _sent_values(shape) for name, shape in self._shapes.items()}
        *first_blocks, self._blocks = accumulate(map(_blocks, self._sizes.values()), initial=0)
        self._first_blocks = dict(zip(self._shapes, first_blocks, strict=True))
        self._errors: State = {}
        self._usual_size = 0.0  # A slowly decaying peak of the gradients' largest values.
        self._generator = torch.Generator().manual_seed(0)  # The script's own is left alone.
        self.size = self._blocks * BLOCK_BYTES

    def encode(self, gradients: State, device: torch.device, *, loss_scale: float = 1.0) -> bytes:
        """Return the bytes of some parameters' gradients, divided by `loss_scale`.

        A gradient that has overflowed gets invalid bytes, and leaves the error as it is. This waits
        for the GPU.
        """
        present = [name for name in self._shapes if name in gradients]
        largest = nn.utils.get_total_norm([gradients[name] for name in present], math.inf)
        size = float(largest) / loss_scale
        if not size <= SCALE_MAX:
            return np.full(self._blocks, np.nan, "<f4").tobytes().ljust(self.size, b"\0")
        is_spike = size > SPIKE_FACTOR * self._usual_size > 0
        self._usual_size = 2 * self._usual_size if is_spike else max(size, 0.9 * self._usual_size)
        flat = torch.zeros(self._blocks * BLOCK_SIZE, dtype=torch.float32, device=device)
        with torch.autocast(device.type, enabled=False):
            for name in present:
                sent = gradients[name].float() / loss_scale
                if self._is_factored(name):
                    sent = self._factor(name, sent.flatten(1))
                self._view(flat, name).copy_(sent.flatten())
        if is_spike:
            self.forget_errors()
        values, scales = quantize(flat)  # Its blocks have the same size.
        scales = scales.cpu()
        scales[[self._first_blocks[name] for name in self._shapes.keys() - present]] = NO_GRADIENT
        return scales.numpy().astype("<f4").tobytes() + values.cpu().numpy().tobytes()

    def forget_errors(self) -> None:
        """Drop what the factors have missed, because it belongs to steps that don't count."""
        self._errors.clear()

    def mean(
        self, gradients: Sequence[Gradient], device: torch.device, *, loss_scale: float = 1.0
    ) -> State:
        """Return the mean of valid gradients, weighted by their samples, times `loss_scale`.

        A tensor that some members lack counts as zeros there. One that all lack is left out.
        """
        if not gradients:
            return {}
        members = torch.stack([self._decode(each.data, device) for each in gradients])
        is_present = np.any([self._scales(each.data) != NO_GRADIENT for each in gradients], axis=0)
        samples = sum(each.samples for each in gradients)
        shares = [loss_scale * each.samples / samples for each in gradients]
        weights = torch.tensor(shares, dtype=torch.float32, device=device)
        with torch.autocast(device.type, enabled=False):
            return {
                name: self._weighted_sum(name, self._view(members, name), weights)
                for name, block in self._first_blocks.items()
                if is_present[block]
            }

    def _factor(self, name: str, matrix: Tensor) -> Tensor:
        """Return `RANK` rows, each a left and a right vector. `matrix` becomes the new error."""
        if name in self._errors:
            matrix += self._errors[name]
        right = torch.randn(
            RANK, matrix.shape[1], generator=self._generator, dtype=torch.float32, device="cpu"
        ).to(matrix.device)
        for _ in range(POWER_ITERATIONS):
            left = torch.linalg.qr(matrix @ _with_unit_range(right).T).Q.T
            right = left @ matrix
        self._errors[name] = matrix.addmm_(left.T, right, alpha=-1)
        # The two vectors may share a block, so they get the same range.
        scale: Tensor = (
            left.abs().amax(1, keepdim=True) * right.abs().amax(1, keepdim=True)
        ).sqrt()
        return scale * torch.cat([_with_unit_range(left), _with_unit_range(right)], dim=1)

    def _weighted_sum(self, name: str, sent: Tensor, weights: Tensor) -> Tensor:
        """`sent` has a row for each member."""
        shape = self._shapes[name]
        if not self._is_factored(name):
            return (weights @ sent).view(shape)
        factors = sent.reshape(len(weights) * RANK, -1).clamp(-FACTOR_MAX, FACTOR_MAX)
        left = factors[:, : shape[0]].T * weights.repeat_interleave(RANK)
        return (left @ factors[:, shape[0] :]).view(shape)

    def _scales(self, data: bytes) -> np.ndarray:
        return np.frombuffer(data, "<f4", count=self._blocks)

    def _decode(self, data: bytes, device: torch.device) -> Tensor:
        values = np.frombuffer(data, np.int8, offset=self._blocks * SCALE_BYTES)
        blocks = torch.from_numpy(values.copy()).view(self._blocks, BLOCK_SIZE).to(device)
        scales = torch.from_numpy(self._scales(data).copy()).to(device)
        return (blocks * scales[:, None]).view(-1)

    def _is_factored(self, name: str) -> bool:
        return self._sizes[name] < self._shapes[name].numel()

    def _view(self, flat: Tensor, name: str) -> Tensor:
        first = self._first_blocks[name] * BLOCK_SIZE
        return flat[..., first : first + self._sizes[name]]


def _with_unit_range(rows: Tensor) -> Tensor:
    """Without this, repeated products would overflow or vanish."""
    return rows / rows.abs().amax(1, keepdim=True).clamp(min=torch.finfo(rows.dtype).tiny)


def _blocks(values: int) -> int:
    return -(-values // BLOCK_SIZE)


def _sent_values(shape: torch.Size) -> int:
    if len(shape) < 2:
        return shape.numel()
    factors = RANK * (shape[0] + shape[1:].numel())
    return factors if _blocks(factors) < _blocks(shape.numel()) else shape.numel()
