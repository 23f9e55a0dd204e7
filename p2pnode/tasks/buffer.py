"""`SampleBuffer`: a task's data for samples that arrive while the node runs.

The buffer lives in the training process and mirrors the node's ring file. Until it is attached to
that file, it consists of copies of its example, so a task is validated and tried without samples.
"""

from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.api.setup import INPUTS_MIN
from p2pnode.storage.sample_ring import (
    ArrayFormat,
    RingFormat,
    prepare_ring,
    read_records,
    used_slots,
)
from p2pnode.tasks.task import Task

WRAPPERS_MAX = 4  # A buffer is found inside this many nested data sets.
TEST_EVERY = 5  # Of this many consecutive slots, one holds test data.
CAPACITY_MIN = 10
EXAMPLE_COPIES = 2  # Normalization layers need two samples.


class SampleBuffer:
    """The newest samples that a program has passed to `Node.add_sample`.

    Create it in the task function, and pass `train` and `test` to `Task`. The node may then start
    without samples. It trains once it has 32 or is full, and idles when the test loss has stopped
    falling. Once the model has converged, new samples wake it for at most a twentieth of the time.
    It also trains while another member does. The samples are kept in the data directory, and in the
    memory of the training process. The modes `sparse` and `models` support a buffer, without a
    privacy budget.

    Args:
        inputs: The inputs of one typical sample, without a batch dimension: a tensor, an array or
            a list of numbers. It defines the shape and the dtype, and is never learned from.
            Python floats become float32.
        target: Its target, such as 0 for a class index or [0.0] for one real number.
        capacity: The largest number of samples. Each further sample replaces the oldest.

    Attributes:
        train: Four fifths of the samples, for `Task.train_data`.
        test: The remaining fifth, for `Task.test_data`.

    Raises:
        ConfigError: The example is not numeric, or a number is out of range.

    Example:
        ```python
        def make_task(shard):
            samples = SampleBuffer(torch.zeros(4), 0, capacity=1000)
            return Task(nn.Linear(4, 2), samples.train, samples.test, cross_entropy, Adam)
        ```
    """

    def __init__(
        self,
        inputs: ArrayLike | Tensor,
        target: ArrayLike | Tensor,
        *,
        capacity: int = 10_000,
    ) -> None:
        if type(capacity) is not int or capacity < CAPACITY_MIN:
            raise ConfigError(
                f"SampleBuffer expects an integer of at least {CAPACITY_MIN} as capacity, "
                f"got {capacity!r}",
                code=ErrorCode.INVALID_VALUE,
                subject="capacity",
            )
        example = _example_array("inputs", inputs), _example_array("target", target)
        formats = (ArrayFormat(array.dtype.name, array.shape) for array in example)
        self.mirror = RingMirror(RingFormat(next(formats), next(formats), capacity), example)
        self.train: Dataset[tuple[Any, Any]] = BufferPart(self, is_test=False)
        self.test: Dataset[tuple[Any, Any]] = BufferPart(self, is_test=True)


class RingMirror:
    """A copy of a ring file in memory. It changes only in `attach` and `read`.

    Attributes:
        added: The number of samples that were ever added, which is the next sample's number.
        slots: The slots of the training data and of the test data. Their lengths never shrink.
    """

    def __init__(self, ring: RingFormat, example: tuple[NDArray[Any], NDArray[Any]]) -> None:
        self.ring = ring
        self.added = 0
        self.slots = (np.zeros(EXAMPLE_COPIES, np.int64),) * 2
        self._payloads = {0: example[0].tobytes() + example[1].tobytes()}
        self._path: Path | None = None

    def __len__(self) -> int:
        return len(self._payloads)

    def attach(self, path: Path) -> None:
        """Replace the example by the samples in `path`. See `prepare_ring` for the errors."""
        prepare_ring(path, self.ring)
        self._path = path
        self._payloads = {}
        self.slots = (np.zeros(0, np.int64),) * 2
        self._load(used_slots(path, self.ring))

    def read(self, added: int) -> None:
        """Catch up with a file to which `added` samples have been written."""
        self._load(range(max(self.added, added - self.ring.capacity), added))
        self.added = added

    def sample(self, slot: int) -> tuple[Tensor, Tensor]:
        """Return copies of the inputs and the target in `slot`."""
        payload = self._payloads[slot]
        split = self.ring.inputs.size
        return _tensor(payload[:split], self.ring.inputs), _tensor(
            payload[split:], self.ring.target
        )

    def _load(self, numbers: range) -> None:
        assert self._path is not None, "the mirror is attached"
        count = len(self)
        for number, payload in read_records(self._path, self.ring, numbers):
            self._payloads[number % self.ring.capacity] = payload
            self.added = max(self.added, number + 1)
        if len(self) > count:
            slots = np.fromiter(self._payloads, np.int64)
            is_test = _is_held_out(slots)
            # The scale of the inputs is compared before the first update.
            has_enough = len(slots) >= min(INPUTS_MIN, self.ring.capacity)
            if has_enough and 0 < is_test.sum() < len(slots) - 1:
                self.slots = (slots[~is_test], slots[is_test])


class BufferPart(Dataset[tuple[Any, Any]]):
    """The training data or the test data of `buffer`."""

    def __init__(self, buffer: SampleBuffer, *, is_test: bool) -> None:
        self.buffer = buffer
        self.is_test = is_test

    def __len__(self) -> int:
        return len(self.buffer.mirror.slots[self.is_test])

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        mirror = self.buffer.mirror
        return mirror.sample(int(mirror.slots[self.is_test][index]))


def buffer_of(task: Task) -> SampleBuffer | None:
    """Return the buffer of a task's training data, which other data sets may wrap.

    Raises:
        ConfigError: The task doesn't train on the `train` part of the buffer that it uses.
    """
    train = _find_part(task.train_data)
    test = _find_part(task.test_data)
    if train is None and test is None:
        return None
    if train is None or train.is_test or (test is not None and test.buffer is not train.buffer):
        raise ConfigError(
            "a task takes one SampleBuffer",
            "pass its train as train_data, and its test as test_data",
            code=ErrorCode.INVALID_TASK,
            subject="train_data",
        )
    return train.buffer


def _find_part(data: object, depth: int = WRAPPERS_MAX) -> BufferPart | None:
    if isinstance(data, BufferPart):
        return data
    if not depth or not hasattr(data, "__getitem__"):
        return None
    inner = (
        data.datasets if isinstance(data, ConcatDataset) else getattr(data, "__dict__", {}).values()
    )
    parts = (_find_part(value, depth - 1) for value in inner)
    return next((part for part in parts if part is not None), None)


def _is_held_out(slots: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Choose a random slot of each group, so that no period in the samples can hide a class."""
    groups, positions = np.divmod(slots, TEST_EVERY)
    # The seed is fixed, because a slot must keep its role after a restart.
    chosen = np.random.RandomState(0).randint(TEST_EVERY, size=groups.max() + 1)
    is_chosen: NDArray[np.bool_] = positions == chosen[groups]
    return is_chosen


def _tensor(data: bytes, array: ArrayFormat) -> Tensor:
    return torch.from_numpy(np.frombuffer(data, array.dtype).reshape(array.shape).copy())


def _example_array(name: str, value: ArrayLike | Tensor) -> NDArray[Any]:
    try:
        array: NDArray[Any] = torch.as_tensor(value).numpy(force=True)
    except (RuntimeError, TypeError, ValueError) as error:
        raise ConfigError(
            f"SampleBuffer expects one tensor or array of a NumPy dtype as {name}: {error}",
            code=ErrorCode.INVALID_VALUE,
            subject=name,
        ) from None
    return array
