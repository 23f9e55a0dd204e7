"""The shared model's weights in the memory of the program that embeds a node."""

from __future__ import annotations

import asyncio
import warnings
from typing import TYPE_CHECKING

from p2pnode.errors import NotRunning

if TYPE_CHECKING:
    from torch import Tensor


class Weights(dict[str, "Tensor"]):
    """A copy of the shared model's `state_dict`, on the CPU. Pass it to `load_state_dict`.

    Attributes:
        version: Grows whenever the model changes. It starts at 1 with each start of the node, and
            is unrelated to the versions of other nodes.
    """

    def __init__(self, tensors: dict[str, Tensor], version: int) -> None:
        super().__init__(tensors)
        self.version = version


def decode_weights(data: bytes, version: int) -> Weights:
    """Return the weights in safetensors bytes. Only this imports torch into the node's process."""
    from safetensors.torch import load

    return Weights(load(data), version)


def warn_of_unmeasured_statistics(weights: Weights) -> None:
    """Warn if peers have trained the model, but its running statistics are still the initial ones.

    This is a Python warning, because most programs that embed a node don't show its log.
    """
    means = [value for name, value in weights.items() if name.split(".")[-1] == "running_mean"]
    if weights.version > 1 and means and not any(mean.any() for mean in means):
        warnings.warn(
            "these weights will predict badly: the node has too few samples to measure "
            "BatchNorm's running statistics, which are local; add 10 samples, or use GroupNorm or "
            "LayerNorm on all members",
            RuntimeWarning,
            stacklevel=1,  # One location, so Python shows it once.
        )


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
