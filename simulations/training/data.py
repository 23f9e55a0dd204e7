"""Prepare the training data of simulated nodes.

A Dataset is read once into tensors, which is faster than reading it in every epoch. A Dataset that
augments, pads or has unreadable samples is left as it is. No value of the data is modified.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, Subset

from p2pnode.errors import ConfigError, ErrorCode, first_line
from p2pnode.learning.forward import map_tensors
from p2pnode.tasks.samples import SampleError, Samples, leaves
from p2pnode.tasks.task import Task

if TYPE_CHECKING:
    from p2pnode.tasks.task import Data


Pairs = tuple[Tensor, Tensor]  # Inputs and targets.

CPU = torch.device("cpu")
REREAD_SAMPLES = 64  # Samples that are read twice, to see whether a Dataset is deterministic.
SHARED_BYTES_MIN = 1 << 20  # A smaller array may be a Dataset's own state.


class SharedArrays:
    """Keeps one copy of a data set that each node's task loads again, as torchvision's do."""

    def __init__(self) -> None:
        self._first: dict[tuple[object, ...], Any] = {}

    def share(self, data: Any, *, name: str = "", parents: tuple[int, ...] = ()) -> Any:
        """Return `data`, with each large array in it replaced by an equal, earlier one.

        A Dataset is changed in place. `name` and `parents` describe the way to a nested value.
        """
        inner = partial(self.share, parents=(*parents, id(data)))
        if isinstance(data, ConcatDataset):
            inner(tuple(data.datasets), name=name)
        elif isinstance(data, Dataset) and id(data) not in parents:
            vars(data).update(
                {key: inner(each, name=name + key) for key, each in vars(data).items()}
            )
        elif type(data) is tuple:
            return tuple(inner(each, name=f"{name}{index}") for index, each in enumerate(data))
        return self._first_equal(name, data)

    def _first_equal(self, name: str, value: Any) -> Any:
        is_dense = type(value) is Tensor and value.layout is torch.strided
        is_array = is_dense or (type(value) is np.ndarray and value.dtype != object)
        if not is_array or value.nbytes < SHARED_BYTES_MIN:
            return value
        first = self._first.setdefault((name, value.shape, str(value.dtype)), value)
        return first if first is value or (first == value).all() else value


def select_samples(task: Task, field: str, choose: Callable[[int], Sequence[int]] = range) -> Data:
    """Return some of a task's `train_data` or `test_data`, as tensors if possible.

    `choose` takes the total number of samples and returns the indices to keep.
    """
    data = getattr(task, field)
    samples = Samples.of(task, field, CPU)
    indices = choose(len(samples))
    if isinstance(data, tuple):
        return data if len(indices) == len(samples) else cast("Data", samples.take(indices)[:2])
    if task.collate is None:
        try:
            batch = samples.take(indices)
            step = max(1, len(indices) // REREAD_SAMPLES)
            reread = samples.take(indices[::step])
            if not samples.unreadable and _equal(
                map_tensors(batch[:2], lambda value: value[::step]), reread[:2]
            ):
                return batch[0], batch[1]
        except SampleError:
            pass  # The samples can't be collated into one batch.
    return Subset(data, indices)


def is_plain(data: Data) -> bool:
    """Return True if `data` is a pair of tensors."""
    return isinstance(data, tuple) and isinstance(data[0], Tensor) and isinstance(data[1], Tensor)


def require_tensors(data: Data, key: str) -> Pairs:
    """Return `data` as a pair of tensors.

    Raises:
        ConfigError: The data has another form, so the scenario key `key` can't be applied.
    """
    if not is_plain(data):
        raise ConfigError(
            f"{key} needs data in the form of an input tensor and a target tensor",
            "remove it for this task",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject=key,
        )
    return cast("Pairs", data)


def join_data(shards: Sequence[Data]) -> Data:
    """Return the samples of all shards. Raises `ConfigError` if their forms differ."""
    datasets = [shard for shard in shards if isinstance(shard, Subset)]
    if len(datasets) == len(shards):
        return ConcatDataset(datasets)
    try:
        columns = zip(*(_tensors_of(shard) for shard in shards), strict=True)
        joined = iter([torch.cat(column) for column in columns])
    except (RuntimeError, ValueError) as error:
        raise ConfigError(
            f"the nodes' data cannot be pooled ({first_line(error)})",
            "leave that baseline out",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="baseline",
        ) from None
    return cast("Data", map_tensors(shards[0], lambda _: next(joined)))


def _tensors_of(data: Data) -> list[Tensor]:
    return [leaf for leaf in leaves(data) if isinstance(leaf, Tensor)]


def _equal(first: Any, second: Any) -> bool:
    """Return True if two batches have the same tensors."""
    pairs = zip(leaves(first), leaves(second), strict=True)
    return all(
        isinstance(a, Tensor) and isinstance(b, Tensor) and torch.equal(a, b) for a, b in pairs
    )
