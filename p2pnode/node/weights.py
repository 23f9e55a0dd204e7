"""Weights, inputs and outputs as NumPy arrays, for the program that embeds a node."""

from __future__ import annotations  # Or `inspect.signature` fails on the type-only imports.

import asyncio
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from safetensors.numpy import load, save

from p2pnode.errors import NotRunning, invalid_sample
from p2pnode.ipc.codec import PAYLOAD_BYTES_MAX
from p2pnode.ipc.messages import ARRAY_KEY
from p2pnode.node.persistence.sample_writer import as_array

if TYPE_CHECKING:
    from torch import Tensor


class Weights(dict[str, NDArray[Any]]):
    """A copy of the shared model's `state_dict`, as NumPy arrays. bfloat16 becomes float32.

    Attributes:
        version: Grows whenever the model changes. It starts at 1 with each start of the node, and
            is unrelated to the versions of other nodes.
    """

    def __init__(self, arrays: dict[str, NDArray[Any]], version: int) -> None:
        super().__init__(arrays)
        self.version = version

    def to_torch(self) -> dict[str, Tensor]:
        """Import torch, and convert the arrays.

        Returns:
            CPU tensors for `load_state_dict`. They share the arrays' memory.
        """
        import torch

        return {name: torch.from_numpy(array) for name, array in self.items()}


def decode_weights(data: bytes, version: int) -> Weights:
    """Decode the result of `ReadWeights`."""
    return Weights(load(data), version)


def encode_inputs(inputs: object) -> bytes:
    """Encode the argument of `Predict`, or raise `ConfigError`."""
    array = as_array("inputs", inputs)
    if not np.can_cast(array.dtype, np.float64):
        raise invalid_sample("inputs", f"expected real numbers, got dtype {array.dtype}")
    if not 0 < array.nbytes <= PAYLOAD_BYTES_MAX:
        raise invalid_sample("inputs", f"shape {array.shape} is empty or too large")
    return save({ARRAY_KEY: np.asarray(array, order="C")})


def decode_outputs(data: bytes) -> NDArray[Any]:
    """Decode the result of `Predict`."""
    return load(data)[ARRAY_KEY]


class ModelVersion:
    """Counts the changes of the shared model. `number` is 0 until the model has been restored."""

    def __init__(self) -> None:
        self.number = 0
        self._changed = asyncio.Event()
        self._is_closed = False

    def advance(self) -> None:
        """Record a change."""
        self.number += 1
        self._changed.set()
        self._changed = asyncio.Event()

    def close(self) -> None:
        """End all present and future waits, because the node is stopping."""
        self._is_closed = True
        self._changed.set()

    async def wait_beyond(self, number: int) -> None:
        """Wait for a higher version than `number`. Raises NotRunning if the node stops first."""
        while self.number <= number and not self._is_closed:
            await self._changed.wait()
        if self._is_closed:
            raise NotRunning("the node has stopped")
