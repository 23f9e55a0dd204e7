"""Turn a task's data, in any supported form, into batches on a device.

The user's data is never modified. A `Dataset` is read only as far as a batch requires, because it
may be larger than memory or augment on every access. An unreadable sample does not stop training:
it is left out of its batch and recorded in `Samples.unreadable`.
"""

from __future__ import annotations  # Or `inspect.signature` fails on the type-only imports.

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset, default_collate

from p2pnode.errors import first_line, with_hints
from p2pnode.learning.forward import map_tensors
from p2pnode.user_code.errors import failure_location
from p2pnode.user_code.workers import START_METHOD

if TYPE_CHECKING:
    from p2pnode.tasks.task import Data, Task

# Data up to this size is kept on the device; larger data is copied batch by batch.
DEVICE_BYTES_MAX = 1 << 30
# If this fraction of a batch has the same shape, the remaining samples are treated as mistakes.
MIN_USUAL_SHAPE_FRACTION = 0.9
FAULTS_MAX = 100  # Number of faulty samples that are recorded.

Indices = Sequence[int] | NDArray[np.int64]
_IndexedSamples = list[tuple[int, Any]]  # Pairs of an index and its sample.


class SampleError(ValueError):
    """Samples cannot be combined into a batch. The message names the sample and the reason."""


class Batch(NamedTuple):
    """The model's inputs and the loss's targets for `size` samples."""

    inputs: Any
    targets: Any
    size: int


class _ReadResult(NamedTuple):
    """A batch that is still on the CPU, or the reason why there is none.

    Attributes:
        faults: What is wrong with each unreadable sample, by index.
    """

    pair: tuple[Any, Any] | None
    size: int
    faults: dict[int, str]
    reason: str = ""


class Samples:
    """Indexed pairs of inputs and targets, served as batches on a device.

    Args:
        data: A pair of tensors or of nested tensors, or a map-style `Dataset`.
        device: Where batches are placed.
        collate: Combines a list of samples into (inputs, targets). Defaults to `default_collate`.
        workers: Number of processes that prefetch from a `Dataset`.

    Attributes:
        unreadable: The samples that could not be read so far, with the reason for each.
        is_whole: True if the data is held in tensors, not in a `Dataset`.
    """

    def __init__(
        self,
        data: Data,
        device: torch.device,
        collate: Callable[[list[Any]], tuple[Any, Any]] | None = None,
        workers: int = 0,
    ) -> None:
        # The exact type only, because a subclass may augment.
        if type(data) is TensorDataset and len(data.tensors) == 2 and collate is None:
            data = (data.tensors[0], data.tensors[1])
        self.device = device
        self.workers = workers
        self.unreadable: dict[int, str] = {}
        self._left_out: dict[int, str] = {}
        self.is_whole = isinstance(data, tuple)
        self._data: Any = detached(data) if isinstance(data, tuple) else data
        if self.is_whole and sum(part.nbytes for part in tensors_in(data)) <= DEVICE_BYTES_MAX:
            self._data = moved(self._data, device)
        self._reader = _Reader(self._data, collate)

    @classmethod
    def of(cls, task: Task, field: str, device: torch.device) -> Samples:
        """Return a task's `train_data` or `test_data` as samples."""
        return cls(getattr(task, field), device, task.collate, task.workers)

    def __len__(self) -> int:
        """Return the current number of samples. A `Dataset` may grow."""
        return len(next(tensors_in(self._data[1])) if self.is_whole else self._data)

    def take(self, indices: Indices) -> Batch:
        """Return the samples at `indices` as one batch.

        Raises:
            SampleError: No sample is readable, or the samples cannot be combined.
        """
        if self.is_whole:
            at = _upload(torch.as_tensor(np.asarray(indices)), next(tensors_in(self._data)).device)
            return self._on_device(map_tensors(self._data, lambda value: value[at]), len(at))
        return self._accept(self._reader[indices])

    def first(self, count: int) -> Batch:
        """Return up to `count` samples from the start. See `take`."""
        return self.take(range(min(count, len(self))))

    def take_batches(self, indices: Sequence[int], size: int) -> list[Batch]:
        """Return the readable samples at `indices`, in batches of up to `size`.

        Raises:
            SampleError: No batch is readable.
        """
        groups = (indices[start : start + size] for start in range(0, len(indices), size))
        return list(self._readable(groups))

    def stream(self, order: Iterable[Indices]) -> Iterator[Batch]:
        """Yield the batches of `order`, prefetched by the workers if there are any."""
        if self.is_whole or not self.workers:
            yield from map(self.take, order)
        else:  # Each "sample" of the loader is a whole batch.
            loader: DataLoader[_ReadResult] = DataLoader(
                self._reader,  # type: ignore[arg-type]
                batch_size=None,
                sampler=order,
                num_workers=self.workers,
                multiprocessing_context=START_METHOD,
            )
            yield from map(self._accept, loader)

    @property
    def left_out(self) -> Mapping[int, str]:
        """The samples that `batches` and `kept` skip, with the reason for each."""
        return self._left_out

    def leave_out(self, reasons: Mapping[int, str]) -> None:
        """Add samples to `left_out`."""
        self._left_out.update(reasons)

    def keep_all(self) -> None:
        """Use the samples in `left_out` again."""
        self._left_out.clear()

    def record_unreadable(self, index: int, reason: str) -> None:
        """Add a sample to `unreadable`, unless that is full."""
        if len(self.unreadable) < FAULTS_MAX:
            self.unreadable.setdefault(index, reason)

    def kept(self, indices: Indices) -> list[int]:
        """Return the `indices` that are not in `left_out`."""
        return [index for index in map(int, indices) if index not in self._left_out]

    @property
    def trouble(self) -> str:
        """A message about the samples that are not used. Empty if there are none."""
        faults = {**self.unreadable, **self._left_out}
        if not faults:
            return ""
        index, reason = next(iter(faults.items()))
        message = f"sample {index} isn't used: it {reason}"
        if len(faults) > 1:
            message += f" (and {len(faults) - 1} more like it)"
        return message

    def _readable(self, order: Iterable[Indices]) -> Iterator[Batch]:
        """Yield the batches of `order`, skipping those without a readable sample.

        Raises:
            SampleError: No batch is readable.
        """
        any_readable = False
        last_error = SampleError("there are no samples")
        for indices in order:
            try:
                yield self.take(indices)
                any_readable = True
            except SampleError as error:
                last_error = error
        if not any_readable:
            raise last_error

    def batches(self, size: int) -> Iterator[Batch]:
        """Yield all samples in order, except those in `left_out`.

        Tensors are sliced, not copied.
        """
        count = len(self)
        spans = [range(first, min(first + size, count)) for first in range(0, count, size)]
        if not self.is_whole or self._left_out:
            yield from self._readable(filter(None, map(self.kept, spans)))
            return
        for span in spans:
            part = map_tensors(self._data, lambda value, at=span: value[at.start : at.stop])  # type: ignore[misc]
            yield self._on_device(part, len(span))

    def _accept(self, result: _ReadResult) -> Batch:
        for index, reason in result.faults.items():
            self.record_unreadable(index, reason)
        if result.pair is None:
            raise SampleError(result.reason)
        return self._on_device(result.pair, result.size)

    def _on_device(self, pair: tuple[Any, Any], size: int) -> Batch:
        return Batch(moved(pair[0], self.device), moved(pair[1], self.device), size)


class _Reader:
    """Reads and collates batches of a `Dataset`, in this process or in a worker."""

    def __init__(self, data: Any, collate: Callable[[list[Any]], tuple[Any, Any]] | None) -> None:
        self.data = data
        self._collate = collate

    def __getitem__(self, indices: Indices) -> _ReadResult:
        samples = _IndexedSamples()
        faults = dict[int, str]()
        for index in map(int, indices):
            try:
                samples.append((index, self.data[index]))
            except Exception as error:
                faults[index] = f"can't be read: failed {failure_location(error)}"
        if not samples:
            index, reason = next(iter(faults.items()))
            return _ReadResult(None, 0, faults, f"sample {index} {reason}")
        if self._collate is None:
            faults |= _find_shape_outliers(samples)
            samples = [(index, sample) for index, sample in samples if index not in faults]
        try:
            return _ReadResult(detached(self._collate_samples(samples)), len(samples), faults)
        except SampleError as error:
            # Return text: an exception from a worker would have the traceback as its message.
            return _ReadResult(None, 0, faults, str(error))

    def _collate_samples(self, indexed: _IndexedSamples) -> tuple[Any, Any]:
        samples = [sample for _, sample in indexed]
        if self._collate is not None:
            try:
                batch = self._collate(samples)
            except Exception as error:
                raise SampleError(f"collate failed {failure_location(error)}") from error
            return _as_pair(batch, "collate returns")
        _as_pair(samples[0], f"sample {indexed[0][0]} is")
        try:
            return _as_pair(default_collate(samples), "torch's default_collate returns")
        except (RuntimeError, TypeError, ValueError) as error:
            raise SampleError(
                _describe_shape_mismatch(indexed)
                or with_hints(
                    f"samples cannot be batched: {first_line(error)}",
                    "pass Task a collate function that combines a list of them",
                )
            ) from error


def _as_pair(value: Any, source: str) -> tuple[Any, Any]:
    if isinstance(value, tuple | list) and len(value) == 2:
        return value[0], value[1]
    form = type(value).__name__
    if isinstance(value, tuple | list):
        form += f" of {len(value)}"
    raise SampleError(
        with_hints(
            f"{source} {form}, not a pair (inputs, target)",
            "return pairs",
            "pass Task a collate function that builds them",
        )
    )


def _find_shape_outliers(samples: _IndexedSamples) -> dict[int, str]:
    """Describe the samples whose shape differs from that of nearly all others, by index."""
    shapes = [_shapes(sample) for _, sample in samples]
    [(usual, count)] = Counter(shapes).most_common(1)
    if count < MIN_USUAL_SHAPE_FRACTION * len(shapes):
        return {}
    return {
        index: f"has shapes {_format_shapes(shape)} where others have {_format_shapes(usual)}"
        for (index, _), shape in zip(samples, shapes, strict=True)
        if shape != usual
    }


def _shapes(sample: Any) -> tuple[tuple[int, ...], ...]:
    return tuple(tuple(np.shape(value)) for value in leaves(sample))


def _format_shapes(shapes: tuple[tuple[int, ...], ...]) -> str:
    return " and ".join(map(str, shapes))


def _describe_shape_mismatch(samples: _IndexedSamples) -> str:
    """Name two samples whose shapes differ, or return nothing if all shapes match."""
    for index, sample in samples:
        for first, shape in zip(_shapes(samples[0][1]), _shapes(sample), strict=False):
            if shape != first:
                return with_hints(
                    f"samples {samples[0][0]} and {index} have shapes {first} and {shape}, which "
                    "cannot be batched",
                    "pad them to the same length in the Dataset or in the task's collate function",
                )
    return ""


# Nested inputs and targets


def moved(value: Any, device: torch.device) -> Any:
    """Return `value` with every tensor in it on `device`."""
    if not isinstance(value, Tensor | tuple | list | dict) and hasattr(value, "to"):
        return value.to(device)  # Another library's batch.
    return map_tensors(value, lambda tensor: _upload(tensor, device))


def _upload(tensor: Tensor, device: torch.device) -> Tensor:
    # CUDA stages pageable memory before it returns, so the source may be freed or reused at once.
    return tensor.to(device, non_blocking=device.type == "cuda")


def detached(pair: tuple[Any, Any]) -> tuple[Any, Any]:
    """Detach `pair` from its autograd graph, through which a second backward pass would fail."""
    return map_tensors(pair[0], Tensor.detach), map_tensors(pair[1], Tensor.detach)


def leaves(value: Any) -> Iterator[Any]:
    """Yield the leaves of a nested structure of tuples, lists and dicts, in order."""
    if isinstance(value, dict | tuple | list):
        for part in value.values() if isinstance(value, dict) else value:
            yield from leaves(part)
    else:
        yield value


def tensors_in(value: Any) -> Iterator[Tensor]:
    """Return the tensors within `value`, in order."""
    return (leaf for leaf in leaves(value) if isinstance(leaf, Tensor))


# Sample order

Position = dict[str, Any]


class Shuffled:
    """An endless, resumable iterator over batches of indices, reshuffled for each epoch.

    The incomplete batch at the end of an epoch is dropped, because BatchNorm needs more than one
    sample.

    Args:
        count: Number of samples, or a function that is called at the start of each epoch.
        size: The batch size. A batch is smaller if there are fewer samples.
        rng: The source of the random order.
    """

    def __init__(self, count: int | Callable[[], int], size: int, rng: np.random.Generator) -> None:
        self._count_samples = count if callable(count) else lambda: count
        self._size_max = size
        self._rng = rng
        self._count = self._count_samples()  # In this epoch.
        self._epoch_rng_state: Position = {}
        self._order: NDArray[np.int64] | None = None
        self._offset = 0

    @property
    def _size(self) -> int:
        return min(self._size_max, self._count)

    @property
    def at_end(self) -> bool:
        """True if the next batch starts a new epoch."""
        return self._order is None or self._offset + self._size > self._count

    def __iter__(self) -> Shuffled:
        return self

    def __next__(self) -> NDArray[np.int64]:
        if self.at_end:
            self._count = max(1, self._count_samples())
            self._start_epoch()
        self._offset += self._size
        return self._order[self._offset - self._size : self._offset]  # type: ignore[index]

    def _start_epoch(self) -> None:
        self._epoch_rng_state = dict(self._rng.bit_generator.state)
        self._order = self._rng.permutation(self._count)
        self._offset = 0

    def position(self) -> Position:
        """Return the JSON-serializable position. Its `at` is None before the first epoch."""
        has_started = self._order is not None
        rng = self._epoch_rng_state if has_started else dict(self._rng.bit_generator.state)
        return {
            "count": self._count,
            "size": self._size,
            "rng": rng,
            "at": self._offset if has_started else None,
        }

    def go_to(self, position: Position) -> bool:
        """Resume from `position`. If samples were added, the current epoch continues without them.

        Returns:
            False if the batch size has changed or samples are missing.

        Raises:
            ValueError: `position` is malformed.
        """
        try:
            count = position["count"]
            at = position["at"]
            if (
                not isinstance(count, int)
                or not 0 < count <= self._count_samples()
                or position["size"] != min(self._size_max, count)
            ):
                return False
            self._rng.bit_generator.state = position["rng"]
            self._order = None
            if at is not None:
                if not (isinstance(at, int) and 0 <= at <= count):
                    raise ValueError(f"place {at!r} of {count}")
                self._count = count
                self._start_epoch()
                self._offset = at
        except (KeyError, TypeError) as error:
            raise ValueError(f"invalid sampler position: {error}") from None
        return True
