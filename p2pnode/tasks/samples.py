"""Samples of a task as batches on a device, from data in any form.

Owns the access to samples and their order, which can be resumed at a position. Must never change
the user's data, nor read more of a Dataset than the batch needs (a Dataset may be larger than
memory, or augment at every access). A sample that can't be read ends nothing: it is left out of its
batch, and named in `unreadable`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset, default_collate

from p2pnode.errors import first_line
from p2pnode.tasks.user_errors import failure_location

if TYPE_CHECKING:
    from p2pnode.tasks.task import Data, Task

# Tensors up to this size are kept on the device; larger ones are copied batch by batch (guess).
DEVICE_BYTES_MAX = 1 << 30
# Of a batch's samples that have one shape: the others are mistakes, not the data's nature.
USUAL_SHARE_MIN = 0.9
FAULTS_MAX = 100  # samples whose fault is remembered

Indices = Sequence[int] | NDArray[np.int64]
Numbered = list[tuple[int, Any]]  # samples, each after its index


class SampleError(ValueError):
    """Fault of data that can't be made a batch; the text names the sample and the reason."""


class Batch(NamedTuple):
    """Batch of `size` samples: the model's inputs, and the targets for the loss."""

    inputs: Any
    targets: Any
    size: int


class _Read(NamedTuple):
    """Batch of a worker, still on the CPU; with the faults of unreadable samples by index, and why
    there is no batch.
    """

    pair: tuple[Any, Any] | None
    size: int
    faults: dict[int, str]
    why: str = ""


class Samples:
    """Pairs of inputs and targets, by index, as batches on `device`.

    `collate` makes a list of samples a pair (inputs, targets); None: torch's `default_collate`.
    `workers`: processes that read a Dataset ahead. `unreadable`: samples that couldn't be read so
    far, and why. `left_out`: samples that were found to be useless, and why: `batches` and `kept`
    skip them.
    """

    def __init__(
        self,
        data: Data,
        device: torch.device,
        collate: Callable[[list[Any]], tuple[Any, Any]] | None = None,
        workers: int = 0,
    ) -> None:
        # Not a subclass, which may augment.
        if type(data) is TensorDataset and len(data.tensors) == 2 and collate is None:
            data = (data.tensors[0], data.tensors[1])
        self.device = device
        self.workers = workers
        self.unreadable: dict[int, str] = {}
        self.left_out: dict[int, str] = {}
        self.is_whole = isinstance(data, tuple)  # tensors, not a Dataset
        self._data: Any = detached(data) if isinstance(data, tuple) else data
        if self.is_whole and sum(part.nbytes for part in tensors_in(data)) <= DEVICE_BYTES_MAX:
            self._data = moved(self._data, device)
        self._reader = _Reader(self._data, collate)  # of a Dataset

    @classmethod
    def of(cls, task: Task, field: str, device: torch.device) -> Samples:
        """Return a task's `train_data` or `test_data` as samples."""
        return cls(getattr(task, field), device, task.collate, task.workers)

    def __len__(self) -> int:
        """Return the present number of samples: a Dataset may grow."""
        return len(next(tensors_in(self._data[1])) if self.is_whole else self._data)

    def take(self, indices: Indices) -> Batch:
        """Return the samples at `indices` as one batch.

        Raises SampleError when none can be read, or they fit no batch.
        """
        if self.is_whole:
            at = torch.as_tensor(np.asarray(indices), device=next(tensors_in(self._data)).device)
            return self._on_device(map_tensors(self._data, lambda value: value[at]), len(at))
        return self._placed(self._reader[indices])

    def stream(self, order: Iterable[Indices]) -> Iterator[Batch]:
        """Yield the batches of `order`, read ahead by the workers if there are any."""
        if self.is_whole or not self.workers:
            yield from map(self.take, order)
        else:  # each "sample" of the loader is a whole batch
            loader: DataLoader[_Read] = DataLoader(
                self._reader,  # type: ignore[arg-type]
                batch_size=None,
                sampler=order,
                num_workers=self.workers,
            )
            yield from map(self._placed, loader)

    def kept(self, indices: Indices) -> list[int]:
        """Return those of `indices` that aren't left out."""
        return [index for index in map(int, indices) if index not in self.left_out]

    @property
    def trouble(self) -> str:
        """Report for people of samples that aren't used; empty if there are none."""
        faults = {**self.unreadable, **self.left_out}
        if not faults:
            return ""
        index, why = next(iter(faults.items()))
        return f"sample {index} isn't used: it {why}" + (
            f" (and {len(faults) - 1} more like it)" if len(faults) > 1 else ""
        )

    def readable(self, order: Iterable[Indices]) -> Iterator[Batch]:
        """Yield the batches of `order`, except those without a readable sample.

        Raises SampleError when no batch has one.
        """
        found = False
        why = SampleError("there are no samples")
        for indices in order:
            try:
                yield self.take(indices)
                found = True
            except SampleError as error:
                why = error
        if not found:
            raise why

    def batches(self, size: int) -> Iterator[Batch]:
        """Yield all samples once, in order, `size` at a time, except useless ones; tensors are
        sliced, not copied.
        """
        count = len(self)
        spans = [range(first, min(first + size, count)) for first in range(0, count, size)]
        if not self.is_whole or self.left_out:
            yield from self.readable(filter(None, map(self.kept, spans)))
            return
        for span in spans:
            part = map_tensors(self._data, lambda value, at=span: value[at.start : at.stop])  # type: ignore[misc]
            yield self._on_device(part, len(span))

    def _placed(self, read: _Read) -> Batch:
        for index, why in read.faults.items():
            if len(self.unreadable) < FAULTS_MAX:
                self.unreadable[index] = why
        if read.pair is None:
            raise SampleError(read.why)
        return self._on_device(read.pair, read.size)

    def _on_device(self, pair: tuple[Any, Any], size: int) -> Batch:
        return Batch(moved(pair[0], self.device), moved(pair[1], self.device), size)


class _Reader:
    """Reader of a Dataset's batches, here or in a worker process."""

    def __init__(self, data: Any, collate: Callable[[list[Any]], tuple[Any, Any]] | None) -> None:
        self.data = data
        self._collate = collate

    def __getitem__(self, indices: Indices) -> _Read:
        samples = Numbered()
        faults = dict[int, str]()
        for index in map(int, indices):
            try:
                samples.append((index, self.data[index]))
            except Exception as error:
                faults[index] = f"can't be read: failed {failure_location(error)}"
        if not samples:
            index, why = next(iter(faults.items()))
            return _Read(None, 0, faults, f"sample {index} {why}")
        if self._collate is None:
            faults |= _odd_ones(samples)
            samples = [(index, sample) for index, sample in samples if index not in faults]
        try:
            return _Read(detached(self._collated(samples)), len(samples), faults)
        except SampleError as error:
            # As text: an error raised in a worker arrives with the worker's traceback for a
            # message.
            return _Read(None, 0, faults, str(error))

    def _collated(self, numbered: Numbered) -> tuple[Any, Any]:
        samples = [sample for _, sample in numbered]
        if self._collate is not None:
            try:
                found = self._collate(samples)
            except Exception as error:
                raise SampleError(f"collate failed {failure_location(error)}") from error
            return _pair(found, "collate returns")
        _pair(samples[0], f"sample {numbered[0][0]} is")
        try:
            return _pair(default_collate(samples), "torch's default_collate returns")
        except (RuntimeError, TypeError, ValueError) as error:
            raise SampleError(
                _why_uneven(numbered) or f"samples fit no batch: {first_line(error)}"
            ) from error


def _pair(found: Any, what: str) -> tuple[Any, Any]:
    if isinstance(found, tuple | list) and len(found) == 2:
        return found[0], found[1]
    form = type(found).__name__ + (f" of {len(found)}" if isinstance(found, tuple | list) else "")
    raise SampleError(
        f"{what} {form}, not a pair (inputs, target); return pairs, or give Task a collate that "
        "makes them"
    )


def _odd_ones(samples: Numbered) -> dict[int, str]:
    """Return samples of another shape than nearly all others, with their faults.

    Empty where lengths just differ.
    """
    shapes = [_shapes(sample) for _, sample in samples]
    [(usual, count)] = Counter(shapes).most_common(1)
    if count < USUAL_SHARE_MIN * len(shapes):
        return {}
    return {
        index: f"has shapes {_listed(shape)} where others have {_listed(usual)}"
        for (index, _), shape in zip(samples, shapes, strict=True)
        if shape != usual
    }


def _shapes(sample: Any) -> tuple[tuple[int, ...], ...]:
    return tuple(tuple(np.shape(value)) for value in leaves(sample))


def _listed(shapes: tuple[tuple[int, ...], ...]) -> str:
    return " and ".join(map(str, shapes))


def _why_uneven(samples: Numbered) -> str:
    """Return which two samples can't be in one tensor; empty when their shapes aren't the
    reason.
    """
    for index, sample in samples:
        for first, shape in zip(_shapes(samples[0][1]), _shapes(sample), strict=False):
            if shape != first:
                return (
                    f"samples {samples[0][0]} and {index} have shapes {first} and {shape}, which "
                    "fit no batch; pad them to one length, in the Dataset or in a collate that "
                    "Task is given"
                )
    return ""


# --- inputs and targets of any structure ----------------------------------------------------------


def call_model(model: nn.Module | Callable[..., Any], inputs: Any) -> Any:
    """Return `model`'s outputs for a batch's inputs: a dict is passed by names, a tuple or list by
    position.
    """
    args, kwargs = arguments(inputs)
    return model(*args, **kwargs)


def arguments(inputs: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return `inputs` as positional and named arguments for a model.

    A list of texts is one argument.
    """
    if isinstance(inputs, Mapping):
        return (), dict(inputs)
    several = type(inputs) in (tuple, list) and not all(isinstance(part, str) for part in inputs)
    return (tuple(inputs), {}) if several else ((inputs,), {})


def moved(value: Any, device: torch.device) -> Any:
    """Return `value` with every tensor in it on `device`."""
    if not isinstance(value, tuple | list | dict) and hasattr(value, "to"):
        return value.to(device)  # a tensor, or another library's batch
    return map_tensors(value, lambda tensor: tensor.to(device))


def detached(pair: tuple[Any, Any]) -> tuple[Any, Any]:
    """Return `pair` without its autograd graph: a second step would go through the graph again, and
    fail.
    """
    return map_tensors(pair[0], Tensor.detach), map_tensors(pair[1], Tensor.detach)


def map_tensors(value: Any, change: Callable[[Tensor], Tensor]) -> Any:
    """Return `value`, a tensor or a structure of tuples, lists and dicts, with `change` applied to
    each tensor in it.
    """
    match value:
        case Tensor():
            return change(value)
        case dict():
            return {key: map_tensors(part, change) for key, part in value.items()}
        case tuple() if hasattr(value, "_fields"):
            return type(value)(*(map_tensors(part, change) for part in value))
        case tuple() | list():
            return type(value)(map_tensors(part, change) for part in value)
    return value


def leaves(value: Any) -> Iterator[Any]:
    """Yield the values within `value` that are neither tuple, list nor dict, in order."""
    if isinstance(value, dict | tuple | list):
        for part in value.values() if isinstance(value, dict) else value:
            yield from leaves(part)
    else:
        yield value


def tensors_in(value: Any) -> Iterator[Tensor]:
    """Return the tensors within `value`, in order."""
    return (leaf for leaf in leaves(value) if isinstance(leaf, Tensor))


# --- their order ----------------------------------------------------------------------------------

Position = dict[str, Any]  # position in an order of samples, as JSON types


class Shuffled:
    """Indices of batches without end, in epochs of fresh random order.

    Can be resumed at a position, in another process too.

    `count`: of samples; a function is called at each epoch. Each batch has min(size, count)
    indices. The incomplete batch at an epoch's end is left out, as BatchNorm needs more than one
    sample.
    """

    def __init__(self, count: int | Callable[[], int], size: int, rng: np.random.Generator) -> None:
        self._counted = count if callable(count) else lambda: count
        self._size_max = size
        self._rng = rng
        self._count = self._counted()  # in this epoch
        self._before: Position = {}  # the generator as it was before this epoch's order was drawn
        self._order: NDArray[np.int64] | None = None
        self._at = 0

    @property
    def _size(self) -> int:
        return min(self._size_max, self._count)

    @property
    def at_end(self) -> bool:
        """Return True if the next batch begins another epoch."""
        return self._order is None or self._at + self._size > self._count

    def __iter__(self) -> Shuffled:
        return self

    def __next__(self) -> NDArray[np.int64]:
        if self.at_end:
            self._count = max(1, self._counted())
            self._begin()
        self._at += self._size
        return self._order[self._at - self._size : self._at]  # type: ignore[index]

    def _begin(self) -> None:
        self._before = dict(self._rng.bit_generator.state)
        self._order = self._rng.permutation(self._count)
        self._at = 0

    def position(self) -> Position:
        """Return the position: the generator before this epoch, and the place in it (None: no epoch
        has begun).
        """
        begun = self._order is not None
        rng = self._before if begun else dict(self._rng.bit_generator.state)
        return {
            "count": self._count,
            "size": self._size,
            "rng": rng,
            "at": self._at if begun else None,
        }

    def go_to(self, position: Position) -> bool:
        """Go on from `position`.

        Return False if batches have another size now, or samples are missing. Raises ValueError.

        If there are more samples than then, the epoch goes on with those that it began with.
        """
        try:
            count = position["count"]
            at = position["at"]
            if (
                not isinstance(count, int)
                or not 0 < count <= self._counted()
                or position["size"] != min(self._size_max, count)
            ):
                return False
            self._rng.bit_generator.state = position["rng"]
            self._order = None
            if at is not None:
                if not (isinstance(at, int) and 0 <= at <= count):
                    raise ValueError(f"place {at!r} of {count}")
                self._count = count
                self._begin()
                self._at = at
        except (KeyError, TypeError) as error:
            raise ValueError(f"no position in an order of samples: {error}") from None
        return True
