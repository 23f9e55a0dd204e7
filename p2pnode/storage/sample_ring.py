"""Keep the newest samples in a ring file: the node appends, and its training process reads.

The file is a header followed by up to `capacity` records of equal size. Sample number n is stored
in slot n % capacity, with its number and a checksum. There is no index to update, so adding a
sample is one small sequential write, which suits flash memory. A record that a power cut has torn,
or that is being written at the moment, fails its checksum and is skipped.
"""

import json
import math
import os
import struct
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.formats import SAMPLES, VERSION_KEY
from p2pnode.paths import exists
from p2pnode.storage import durable

HEADER_BYTES = 4096  # A page of its own, so that writing a record can't tear it.
_NUMBER = struct.Struct("<Q")
_CHECKSUM = struct.Struct("<I")

Record = tuple[int, bytes]  # A sample's number, and the bytes of its inputs and target.


@dataclass(frozen=True, slots=True)
class ArrayFormat:
    """The NumPy dtype and the shape of a sample's inputs or target."""

    dtype: str
    shape: tuple[int, ...]

    @property
    def size(self) -> int:
        """The array's size in bytes."""
        return np.dtype(self.dtype).itemsize * math.prod(self.shape)


@dataclass(frozen=True, slots=True)
class RingFormat:
    """The format of a ring's samples, and their largest number."""

    inputs: ArrayFormat
    target: ArrayFormat
    capacity: int

    @property
    def record_size(self) -> int:
        """Bytes per sample in the file."""
        return _NUMBER.size + self.inputs.size + self.target.size + _CHECKSUM.size

    def offset_of(self, number: int) -> int:
        return HEADER_BYTES + number % self.capacity * self.record_size

    def describe(self) -> str:
        return (
            f"{self.inputs.dtype} inputs of shape {self.inputs.shape} and {self.target.dtype} "
            f"targets of shape {self.target.shape}"
        )


def prepare_ring(path: Path, ring: RingFormat) -> None:
    """Create the file, or adapt it to a new capacity, keeping the newest samples.

    Raises:
        ConfigError: The file is not a ring, or holds samples of another format.
        OSError: The file can't be read or written.
    """
    records: list[Record] = []
    if exists(path):
        stored = _read_format(path)
        if stored == ring:
            return
        slots = used_slots(path, stored)
        records = sorted(read_records(path, stored, slots))
        if len(slots) > 1 and not records:  # A power cut tears only one record.
            raise _damaged(path)
        if records and (stored.inputs, stored.target) != (ring.inputs, ring.target):
            raise ConfigError(
                f"{path} holds {stored.describe()}, but the task's example has {ring.describe()}",
                "restore the example",
                "delete the file to discard its samples",
                code=ErrorCode.TASK_DATA_MISMATCH,
                subject=str(path),
            )
    arrays = [(array.dtype, array.shape) for array in (ring.inputs, ring.target)]
    fields = {VERSION_KEY: SAMPLES.version, "arrays": arrays, "capacity": ring.capacity}
    header = json.dumps(fields).encode().ljust(HEADER_BYTES)
    kept = enumerate(payload for _, payload in records[-ring.capacity :])
    durable.write_atomically(path, [header, *map(encode_record, kept)])


def encode_record(record: Record) -> bytes:
    """Return the bytes that belong at `RingFormat.offset_of` the record's number."""
    number, payload = record
    body = _NUMBER.pack(number) + payload
    return body + _CHECKSUM.pack(zlib.crc32(body))


def used_slots(path: Path, ring: RingFormat) -> range:
    """Return the slots that the file has grown to, which may be far fewer than the capacity."""
    return range(min(ring.capacity, (path.stat().st_size - HEADER_BYTES) // ring.record_size))


def read_records(path: Path, ring: RingFormat, numbers: Iterable[int]) -> Iterator[Record]:
    """Yield the intact records in the slots of `numbers`. A slot may hold another number by now."""
    size = ring.record_size
    with path.open("rb", buffering=0) as file:
        for wanted in numbers:
            data = os.pread(file.fileno(), size, ring.offset_of(wanted))
            body = data[: -_CHECKSUM.size]
            if len(data) == size and data[-_CHECKSUM.size :] == _CHECKSUM.pack(zlib.crc32(body)):
                yield _NUMBER.unpack_from(body)[0], body[_NUMBER.size :]


def _read_format(path: Path) -> RingFormat:
    with path.open("rb") as file:
        data = file.read(HEADER_BYTES)
    try:
        header = json.loads(data)
        inputs, target = (
            ArrayFormat(np.dtype(dtype).name, tuple(shape)) for dtype, shape in header["arrays"]
        )
        return RingFormat(inputs, target, max(1, int(header["capacity"])))
    except KeyError, TypeError, ValueError:
        raise _damaged(path) from None


def _damaged(path: Path) -> ConfigError:
    return ConfigError(
        f"{path} is damaged",
        "restore it",
        "move it away to start without samples",
        code=ErrorCode.UNREADABLE_FILE,
        subject=str(path),
    )
