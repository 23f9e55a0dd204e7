"""Convert the argument of `Swarm.mean` to a list of floats, and the result back."""

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from numbers import Real
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.errors import ConfigError, ErrorCode

VALUES_MAX = 100_000  # Takes about a minute. Models travel as updates.


class MeanValues:
    """A number, an array, a tensor, or a mapping of those by name.

    Attributes:
        layout: The names and shapes, as text.
        flat: All values, in the order of their names.

    Raises:
        ConfigError: `value` is something else, or too large.
    """

    def __init__(self, value: Any) -> None:
        self._is_mapping = isinstance(value, Mapping)
        self._originals: dict[Any, Any] = dict(value) if self._is_mapping else {"": value}
        names = sorted(self._originals, key=str)
        self._arrays = {name: _to_array(self._originals[name]) for name in names}
        if sum(array.size for array in self._arrays.values()) > VALUES_MAX:
            raise _invalid("value", f"at most {VALUES_MAX:,} numbers")
        self.layout = repr([(str(name), array.shape) for name, array in self._arrays.items()])
        self.flat: list[float] = [
            x for array in self._arrays.values() for x in array.ravel().tolist()
        ]

    def restore(self, flat: Sequence[float]) -> Any:
        """Return other values in the form of the original. Integers become floats."""
        values = iter(flat)
        restored = {name: self._restore_one(name, values) for name in self._arrays}
        return (
            {name: restored[name] for name in self._originals} if self._is_mapping else restored[""]
        )

    def _restore_one(self, name: Any, values: Iterator[float]) -> Any:
        original = self._originals[name]
        array = self._arrays[name]
        result = np.array(list(islice(values, array.size))).reshape(array.shape)
        if isinstance(original, Tensor):
            dtype = original.dtype if original.is_floating_point() else torch.float32
            return torch.from_numpy(result).to(dtype).to(original.device)
        return result if isinstance(original, np.ndarray) else result.tolist()


def check_weight(weight: Any) -> float:
    """Return the weight of a call as a float, or raise `ConfigError`."""
    if isinstance(weight, Tensor) and weight.numel() == 1:
        weight = weight.item()
    if not isinstance(weight, Real) or not 0 <= float(weight) < math.inf:
        raise _invalid("weight", f"a finite number that is not negative, got {weight!r:.40}")
    return float(weight)


def _to_array(value: Any) -> NDArray[np.float64]:
    try:
        array = np.asarray(value.tolist() if isinstance(value, Tensor) else value)
    except ValueError:  # Rows of different lengths.
        array = np.asarray(None)
    if array.dtype.kind not in "biuf":
        raise _invalid("value", f"a number, an array, or a dict of those, got {value!r:.40}")
    return array.astype(np.float64)


def _invalid(subject: str, expected: str) -> ConfigError:
    return ConfigError(
        f"invalid {subject} in mean(): expected {expected}",
        code=ErrorCode.INVALID_VALUE,
        subject=subject,
    )
