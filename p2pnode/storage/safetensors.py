"""Write and read safetensors files in pieces, and hash the bytes that are written.

The library's own writer needs all tensors in memory and returns no hash. This module holds at most
one piece, executes nothing from a file, and doesn't import torch, so the command line can extract
a model from a checkpoint quickly.

The format (huggingface/safetensors) is an eight-byte length, a JSON header, and the buffers without
gaps. As in the library's files, wider element types come first, so that every tensor is aligned.

A *sealed* file has its own SHA-256 in its metadata, computed with zeros in that place. Other
readers ignore it.
"""

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import file_digest, sha256
from pathlib import Path

from p2pnode.formats import FIRST_VERSION, SEALED_MODEL
from p2pnode.storage.durable import Buffer, write_atomically

TIED = "tied"  # The metadata's key for further names of tensors, as JSON.
LENGTH_BYTES = 8  # The header's length, with which a file begins.
HEADER_BYTES_MAX = 100_000_000  # The library's limit.
PIECE_BYTES = 1 << 23  # Copied and hashed at a time. This takes 10 ms on a fast disk.
COMPLEX = "complex"  # Metadata key for the space-separated names of complex tensors.
_SEAL_KEY = "p2pnode_sha256"
_SEAL_VERSION_KEY = "p2pnode_version"
_EMPTY_SEAL = "0" * 64
# With this among its metadata, `write_tensors` seals a file.
SEAL = {_SEAL_KEY: _EMPTY_SEAL, _SEAL_VERSION_KEY: str(SEALED_MODEL.version)}
ITEM_BYTES = {
    **dict.fromkeys(("F64", "I64", "U64", "C64"), 8),
    **dict.fromkeys(("F32", "I32", "U32"), 4),
    **dict.fromkeys(("F16", "BF16", "I16", "U16"), 2),
    **dict.fromkeys(("I8", "U8", "BOOL"), 1),
}


@dataclass(frozen=True, slots=True)
class Entry:
    """A tensor to write.

    Attributes:
        dtype: The format's name for the element type, such as "F32".
        data: Returns the tensor's bytes, in pieces. It is called only when they are written.
    """

    name: str
    dtype: str
    shape: tuple[int, ...]
    data: Callable[[], Iterable[Buffer]] = tuple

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
    """Write a file atomically, and call `beat` after each piece.

    Returns:
        The file's SHA-256, or its seal if it has one, and its size in bytes.
    """
    hasher = sha256()
    ordered = sorted(entries, key=lambda entry: -ITEM_BYTES[entry.dtype])
    is_sealed = _SEAL_KEY in metadata
    unsealed = {**metadata, **SEAL} if is_sealed else metadata

    def pieces() -> Iterator[Buffer]:
        for piece in _encode_file(ordered, unsealed):
            hasher.update(piece)
            yield piece
            beat()

    def sealed_header() -> bytes:
        return encode_header(ordered, {**unsealed, _SEAL_KEY: hasher.hexdigest()})

    write_atomically(path, pieces(), final_head=sealed_header if is_sealed else None)
    return hasher.digest(), path.stat().st_size


def check_seal(path: Path) -> None:
    """Verify a file if it is sealed.

    Raises:
        ValueError: It is damaged.
        NewerVersionError: It is intact, but a newer p2pnode has written it.
        OSError: It can't be read.
    """
    metadata = read_header(path).metadata
    if metadata.keys().isdisjoint(SEAL):
        return
    seal = metadata.get(_SEAL_KEY, _EMPTY_SEAL)
    with path.open("rb") as file:
        length = file.read(LENGTH_BYTES)
        header = file.read(int.from_bytes(length, "little"))
        hasher = sha256(length + header.replace(seal.encode(), _EMPTY_SEAL.encode()))
        if file_digest(file, lambda: hasher).hexdigest() != seal:
            raise ValueError("its SHA-256 is wrong")
    SEALED_MODEL.check(int(metadata.get(_SEAL_VERSION_KEY, FIRST_VERSION)), path)


def encode_header(entries: Iterable[Entry], metadata: Mapping[str, str] | None = None) -> bytes:
    """Return the bytes that precede the tensors, which follow in the order of `entries`."""
    header: dict[str, object] = {} if metadata is None else {"__metadata__": dict(metadata)}
    offset = 0
    for entry in entries:
        header[entry.name] = {
            "dtype": entry.dtype,
            "shape": entry.shape,
            "data_offsets": (offset, offset + entry.size),
        }
        offset += entry.size
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def _encode_file(ordered: Sequence[Entry], metadata: Mapping[str, str]) -> Iterator[Buffer]:
    yield encode_header(ordered, metadata)
    for entry in ordered:
        size = 0
        for piece in entry.data():
            size += memoryview(piece).nbytes
            yield piece
        assert size == entry.size, f"the size of '{entry.name}' must match its shape"


@dataclass(frozen=True, slots=True)
class Header:
    """A decoded header.

    Attributes:
        places: For each tensor, its dtype, its shape, and its start and end offsets in the file.
    """

    metadata: Mapping[str, str]
    places: Mapping[str, tuple[str, tuple[int, ...], int, int]]


def read_header(path: Path) -> Header:
    """Read and validate a file's header.

    Raises:
        ValueError: The file is not in this format, or is truncated.
    """
    with path.open("rb") as file:
        size = path.stat().st_size
        length = int.from_bytes(file.read(8), "little")
        if not 2 <= length <= min(HEADER_BYTES_MAX, size - 8):
            raise ValueError("it is not a safetensors file")
        text = file.read(length)
    try:
        header = json.loads(text)
        metadata = {str(key): str(value) for key, value in header.pop("__metadata__", {}).items()}
        places = {}
        for name, spec in header.items():
            first, last = spec["data_offsets"]
            shape = tuple(spec["shape"])
            expected_bytes = ITEM_BYTES[spec["dtype"]] * math.prod(shape)
            if last - first != expected_bytes or not 0 <= first <= last:
                raise ValueError(f"the size of '{name}' doesn't match its shape")
            places[name] = (spec["dtype"], shape, 8 + length + first, 8 + length + last)
    except (KeyError, TypeError, AttributeError, UnicodeDecodeError) as error:
        raise ValueError(f"its header is damaged ({error})") from None
    if max((end for *_, end in places.values()), default=8 + length) != size:
        raise ValueError("it is truncated")
    return Header(metadata, places)


def rename(path: Path, pattern: bytes, shorter: bytes) -> None:
    """Replace `pattern` with `shorter` in the names of a file's tensors, in place."""
    with path.open("r+b") as file:
        header = file.read(int.from_bytes(file.read(8), "little"))
        file.seek(8)
        file.write(re.sub(pattern, shorter, header).ljust(len(header)))


def extract(
    source: Path, prefixes: Sequence[str], target: Path, metadata: Mapping[str, str]
) -> int:
    """Copy the tensors with one of `prefixes` to `target`, without the prefix. Return its size.

    For example, `extract(checkpoint, ["model."], out, {})` writes a plain model file. If two
    tensors get the same name, the earlier prefix wins. Tensors that the metadata lists under
    `complex` are stored in `source` as pairs of reals, and become complex again. Those under
    `tied` are written under each of their names.

    Raises:
        ValueError: `source` is invalid, or has no matching tensor.
    """
    header = read_header(source)
    pairs = header.metadata.get(COMPLEX, "").split()

    def entry(name: str, dtype: str, shape: tuple[int, ...], first: int, last: int) -> Entry:
        def data() -> Iterator[bytes]:
            with source.open("rb") as file:
                file.seek(first)
                for offset in range(first, last, PIECE_BYTES):
                    yield file.read(min(PIECE_BYTES, last - offset))

        if name in pairs and dtype == "F32":
            return Entry(name, "C64", shape[:-1], data)
        return Entry(name, dtype, shape, data)

    entries = {
        name.removeprefix(prefix): entry(name.removeprefix(prefix), *place)
        for prefix in reversed(prefixes)
        for name, place in header.places.items()
        if name.startswith(prefix)
    }
    if not entries:
        raise ValueError(f"it holds no '{prefixes[-1]}' tensors")
    for alias, name in json.loads(header.metadata.get(TIED, "{}")).items():
        entries[alias] = replace(entries[name], name=alias)
    return write_tensors(target, entries.values(), metadata)[1]


def checksum_tensors(path: Path) -> str:
    """Return the SHA-256 of a file's tensors. It leaves out the metadata, and counts of batches.

    Raises:
        ValueError: The file is invalid.
    """
    checksum = sha256()
    with path.open("rb") as file:
        for name, (_, _, first, last) in sorted(read_header(path).places.items()):
            if not name.endswith("num_batches_tracked"):
                file.seek(first)
                for offset in range(first, last, PIECE_BYTES):
                    checksum.update(file.read(min(PIECE_BYTES, last - offset)))
    return checksum.hexdigest()
