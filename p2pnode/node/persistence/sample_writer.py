"""Check the samples that a program adds, and append them to the node's ring file.

A sample is in the file when `add` returns, so it survives a crash of the program. It survives a
power cut after the next `sync`. This module does not import torch.
"""

import os
import threading
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.errors import DiskError, NotRunning, first_line, invalid_sample
from p2pnode.ipc.messages import BufferReady
from p2pnode.storage import durable
from p2pnode.storage.sample_ring import ArrayFormat, encode_record


class SampleWriter:
    """Appends to a ring file that the training process has prepared. It is thread-safe.

    Attributes:
        added: The number of samples that were ever added.
        failure: Why the last `sync` failed, or None.
    """

    def __init__(self, path: Path, buffer: BufferReady) -> None:
        self._path = path
        self._buffer = buffer
        self._lock = threading.Lock()
        self._is_closed = False
        self._synced = buffer.added
        self.added = buffer.added
        self.failure: str | None = None

    def add(self, inputs: object, target: object) -> None:
        """See `Node.add_sample`."""
        ring = self._buffer.ring
        input_array = _converted("inputs", inputs, ring.inputs)
        target_array = _converted("target", target, ring.target)
        _check_target(target_array, self._buffer.target_max, self._buffer.ignore_index)
        payload = input_array.tobytes() + target_array.tobytes()
        with self._lock:
            if self._is_closed:
                raise NotRunning("the node has stopped, and accepts no more samples")
            try:
                self._write(encode_record((self.added, payload)), ring.offset_of(self.added))
            except OSError as error:
                raise DiskError(
                    f"the sample can't be written to {self._path}: {error}", subject=str(self._path)
                ) from None
            self.added += 1

    def sync(self) -> None:
        """Make the samples durable, if any are new. This blocks, but does not delay `add`."""
        added = self.added
        if added == self._synced:
            return
        try:
            durable.sync_file(self._path)
        except OSError as error:
            self.failure = str(error)
        else:
            self.failure = None
            self._synced = added

    def close(self) -> None:
        """Refuse further samples, and make the others durable."""
        with self._lock:
            self._is_closed = True
        self.sync()

    def _write(self, record: bytes, offset: int) -> None:
        fd = durable.open_file(self._path, os.O_WRONLY)
        try:
            durable.put(fd, record, offset)
        finally:
            os.close(fd)


def as_array(name: str, value: Any) -> NDArray[Any]:
    """Convert the argument `name` to an array, or raise `ConfigError`."""
    try:
        is_tensor = hasattr(value, "detach")
        return np.asarray(value.numpy(force=True) if is_tensor else value)
    except (RuntimeError, TypeError, ValueError) as error:
        raise invalid_sample(
            name, f"expected a tensor, an array or numbers: {first_line(error)}"
        ) from None


def _converted(name: str, value: Any, expected: ArrayFormat) -> NDArray[Any]:
    """Return `value` in the expected format. Floats may be rounded; nothing else may be lost."""
    array = as_array(name, value)
    dtype = np.dtype(expected.dtype)
    are_integers = array.dtype.kind in "iu" and dtype.kind in "iu"
    if not are_integers and not np.can_cast(array.dtype, dtype, "same_kind"):
        raise invalid_sample(name, f"expected dtype {dtype}, got {array.dtype}")
    if array.shape != expected.shape:
        raise invalid_sample(
            name, f"expected one sample of shape {expected.shape}, got shape {array.shape}"
        )
    with np.errstate(over="ignore"):
        result = array.astype(dtype)
    if not np.isfinite(result).all():
        raise invalid_sample(
            name, f"expected finite {dtype} values, got NaN, infinity or an overflow"
        )
    if are_integers and not np.array_equal(result, array):
        raise invalid_sample(name, f"values from {array.min()} to {array.max()} don't fit {dtype}")
    return result


def _check_target(target: NDArray[Any], target_max: int | None, ignore_index: int) -> None:
    if target_max is None:
        return
    values = target[target != ignore_index] if target.ndim and target.dtype.kind in "iu" else target
    outside = values[(values < 0) | (values > target_max)]
    if outside.size or not values.size:
        found = outside.flat[0] if outside.size else ignore_index
        raise invalid_sample("target", f"expected a label from 0 to {target_max}, got {found}")
