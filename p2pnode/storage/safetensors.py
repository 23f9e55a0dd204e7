"""Writer and reader of safetensors files, piece by piece, with a hash of the written bytes.

Owns the format. Never holds more than a piece of a tensor, runs nothing that a file contains, and
needs no torch, so that the command line extracts a model from a checkpoint at once. (The library's
own writer needs all tensors in memory, and returns no hash.)

Source: the format's description, huggingface/safetensors: eight bytes of length, JSON, then the
buffers without gaps. Wide elements come first, as in the library's files, so that every tensor lies
at a multiple of its element's size.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from p2pnode.storage.durable import Buffer, write_atomically

HEADER_BYTES_MAX = 100_000_000  # as in the library: a longer header is damage
PIECE_BYTES = 1 << 23  # written and hashed at a time: a hundredth of a second on a fast disk
COMPLEX = "complex"  # key of the metadata: names of complex tensors, with spaces between
ITEM_BYTES = {
    **dict.fromkeys(("F64", "I64", "U64", "C64"), 8),
    **dict.fromkeys(("F32", "I32", "U32"), 4),
    **dict.fromkeys(("F16", "BF16", "I16", "U16"), 2),
    **dict.fromkeys(("I8", "U8", "BOOL"), 1),
}


@dataclass(frozen=True, slots=True)
class Entry:
    """Tensor to be written.

    `dtype`: as the format names it; `data`: returns its bytes, called when they are written.
    """

    name: str
    dtype: str
    shape: tuple[int, ...]
    data: Callable[[], Buffer] = bytes

    @property
    def size(self) -> int:
        """Size in bytes."""
        return ITEM_BYTES[self.dtype] * math.prod(self.shape)


def write_tensors(
    path: Path,
    entries: Iterable[Entry],
    metadata: Mapping[str, str],
    beat: Callable[[], None] = lambda: None,
) -> tuple[bytes, int]:
    """Write a file: durable at `path`, or nothing changed.

    Return its SHA-256 and its size. Raises OSError.

    `beat` is called after each piece.
    """
    ordered = sorted(entries, key=lambda entry: -ITEM_BYTES[entry.dtype])
    hasher = sha256()

    def pieces() -> Iterator[Buffer]:
        for piece in _pieces(ordered, metadata):
            hasher.update(piece)
            yield piece
            beat()

    write_atomically(path, pieces())
    return hasher.digest(), path.stat().st_size


def encode_header(entries: Iterable[Entry], metadata: Mapping[str, str] | None = None) -> bytes:
    """Return the part of a file before the tensors, which lie in the order of `entries`."""
    described: dict[str, object] = {} if metadata is None else {"__metadata__": dict(metadata)}
    at = 0
    for entry in entries:
        described[entry.name] = {
            "dtype": entry.dtype,
            "shape": entry.shape,
            "data_offsets": (at, at + entry.size),
        }
        at += entry.size
    text = json.dumps(described, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def _pieces(entries: Sequence[Entry], metadata: Mapping[str, str]) -> Iterator[Buffer]:
    yield encode_header(entries, metadata)
    for entry in entries:
        data = memoryview(entry.data()).cast("B")
        assert len(data) == entry.size, f"'{entry.name}' has the bytes of its shape"
        for first in range(0, len(data), PIECE_BYTES):
            yield data[first : first + PIECE_BYTES]


@dataclass(frozen=True, slots=True)
class Header:
    """Header of a file.

    `places`: of each tensor, its dtype, shape, and the range of its bytes in the file.
    """

    metadata: Mapping[str, str]
    places: Mapping[str, tuple[str, tuple[int, ...], int, int]]


def read_header(path: Path) -> Header:
    """Return a file's metadata and the places of its tensors.

    Raises OSError, ValueError for another or an incomplete file.
    """
    with path.open("rb") as file:
        size = path.stat().st_size
        length = int.from_bytes(file.read(8), "little")
        if not 2 <= length <= min(HEADER_BYTES_MAX, size - 8):
            raise ValueError("it is no safetensors file")
        text = file.read(length)
    try:
        described = json.loads(text)
        metadata = {
            str(key): str(value) for key, value in described.pop("__metadata__", {}).items()
        }
        places = {}
        for name, one in described.items():
            first, last = one["data_offsets"]
            places[name] = (
                one["dtype"],
                tuple(one["shape"]),
                8 + length + first,
                8 + length + last,
            )
            if (
                last - first != ITEM_BYTES[one["dtype"]] * math.prod(one["shape"])
                or not 0 <= first <= last
            ):
                raise ValueError(f"'{name}' has not the bytes of its shape")
    except (KeyError, TypeError, AttributeError, UnicodeDecodeError) as error:
        raise ValueError(f"its header is damaged ({error})") from None
    if max((end for *_, end in places.values()), default=8 + length) != size:
        raise ValueError("it is not whole")
    return Header(metadata, places)


def rename(path: Path, pattern: bytes, shorter: bytes) -> None:
    """Shorten the names of a file's tensors in place. Raises OSError."""
    with path.open("r+b") as file:
        header = file.read(int.from_bytes(file.read(8), "little"))
        file.seek(8)
        file.write(re.sub(pattern, shorter, header).ljust(len(header)))


def extract(
    source: Path, prefixes: Sequence[str], target: Path, metadata: Mapping[str, str]
) -> int:
    """Write the tensors of `source` whose names begin with one of `prefixes`, without it, to
    `target`; return its size.

    If several tensors get one name, that of the first prefix counts. Tensors named under `complex`
    in the file's metadata are stored as pairs of real parts. So
    `extract(checkpoint, ["model."], out, {...})` is a plain model file. Raises OSError, ValueError.
    """
    header = read_header(source)
    pairs = header.metadata.get(COMPLEX, "").split()

    def entry(name: str, dtype: str, shape: tuple[int, ...], first: int, last: int) -> Entry:
        def data() -> bytes:
            with source.open("rb") as file:
                file.seek(first)
                return file.read(last - first)

        if name in pairs and dtype == "F32":
            return Entry(name, "C64", shape[:-1], data)
        return Entry(name, dtype, shape, data)

    wanted = {
        name.removeprefix(prefix): entry(name.removeprefix(prefix), *place)
        for prefix in reversed(prefixes)
        for name, place in header.places.items()
        if name.startswith(prefix)
    }
    if not wanted:
        raise ValueError(f"it holds no '{prefixes[-1]}' tensors")
    return write_tensors(target, wanted.values(), metadata)[1]
