"""The file format of a sum of ledger entries.

A sum file is safetensors with these tensors:

* `sum.<name>`: the sum for each parameter. All are int32, or all int64 if any value needs it.
* `scope`: 16 bytes that identify the ledger.
* `cut`: the version vector, with the logs that have been idle longest first. Each row has 80 bytes:
  the log, its number of entries as a big-endian u64, and its hash chain.

The header depends only on the model and the number of logs, so equal states have equal bytes and
equal digests. The library's own writer orders metadata randomly and needs everything in memory. A
peer's file is accepted only if this module would have written exactly the same bytes.
"""

import math
import mmap
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

import torch
from torch import Tensor

from p2pnode.learning.files.tensor_reader import TensorReader
from p2pnode.protocols.encoding.streamed import Source
from p2pnode.protocols.encoding.tensors import Schema
from p2pnode.protocols.ledger.author_log import POSITION_MAX
from p2pnode.protocols.spsa.sums import fits_int32
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.merkle import Digest, Tree, TreeBuilder
from p2pnode.storage.durable import Buffer, write_atomically
from p2pnode.storage.ledger_store import MARK, VECTOR_TENSOR, pack_vector, unpack_vector
from p2pnode.storage.safetensors import Entry, encode_header

SCOPE_BYTES = 16
MARK_BYTES = MARK.size
# Bounds the header that is built for a peer's file. It is 16 times the 'laptop' ledger's limit.
MAX_LOGS = 1 << 16
WRITE_BLOCK = 1 << 20  # Elements copied from the device at a time.


class SumFileError(ValueError):
    """A file is not a sum file, or belongs to another ledger."""


@dataclass(frozen=True, slots=True)
class SumLayout:
    """The shapes of the parameters in canonical order, and 16 bytes that identify the ledger."""

    shapes: Mapping[str, tuple[int, ...]]
    scope: bytes

    @property
    def count(self) -> int:
        """Number of parameters."""
        return sum(math.prod(shape) for shape in self.shapes.values())

    def header(self, prefixes: int, width: int) -> bytes:
        """Return the header for a number of logs, with `width` bytes (4 or 8) per parameter."""
        sums = (Entry(f"sum.{name}", f"I{8 * width}", shape) for name, shape in self.shapes.items())
        return encode_header(
            [
                *sums,
                Entry("scope", "U8", (SCOPE_BYTES,)),
                Entry(VECTOR_TENSOR, "U8", (prefixes, MARK_BYTES)),
            ]
        )


@dataclass(frozen=True, slots=True)
class SumFile:
    """The validated content of a sum file.

    Attributes:
        values: The flat int32 or int64 sum, as a view of the mapped file. The parts that have been
            read count as this process's memory.
        source: The same values, for reading them piece by piece.
    """

    prefixes: tuple[PrefixHash, ...]
    values: Tensor
    source: Source


def write_sum(
    path: Path, layout: SumLayout, prefixes: Sequence[PrefixHash], values: Tensor
) -> Tree:
    """Atomically write the result of `Sums.narrow` and its version vector. Raises OSError.

    Returns:
        The file's Merkle tree.
    """
    builder = TreeBuilder()

    def hashed(piece: Buffer) -> Buffer:
        builder.update(piece)
        return piece

    def pieces() -> Iterator[Buffer]:
        yield layout.header(len(prefixes), values.element_size())
        for first in range(0, values.numel(), WRITE_BLOCK):
            yield values[first : first + WRITE_BLOCK].cpu().numpy().data
        yield layout.scope
        yield pack_vector(prefixes)

    write_atomically(path, map(hashed, pieces()))
    return builder.finish()


def read_sum(path: Path, layout: SumLayout) -> SumFile:
    """Map a sum file, and validate everything but the sums themselves.

    Raises:
        SumFileError: The file is malformed or does not match `layout`.
        OSError: The file cannot be read.
    """
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        length = int.from_bytes(file.read(8), "little")
        for dtype in (torch.int32, torch.int64):
            sums_bytes = dtype.itemsize * layout.count
            count, rest = divmod(size - 8 - length - sums_bytes - SCOPE_BYTES, MARK_BYTES)
            if not rest and 0 <= count <= MAX_LOGS:
                header = layout.header(count, dtype.itemsize)
                # The header starts with its own length.
                if os.pread(file.fileno(), len(header), 0) == header:
                    break
        else:
            raise SumFileError("it isn't a sum of this model")
        data = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
        reader = TensorReader(os.dup(file.fileno()))
    start = 8 + length
    end = 8 + length + sums_bytes
    if data[end : end + SCOPE_BYTES] != layout.scope:
        raise SumFileError("it belongs to another swarm, model or ScalarsConfig")
    prefixes = unpack_vector(data[end + SCOPE_BYTES :])
    if len({prefix.log for prefix in prefixes}) < len(prefixes):
        raise SumFileError("it lists a log twice")
    for prefix in prefixes:
        if not 0 < prefix.count <= POSITION_MAX:
            raise SumFileError(f"it lists an invalid entry count, {prefix.count}")
    values = torch.frombuffer(data[start:end], dtype=dtype)
    if dtype == torch.int64 and fits_int32(values):
        raise SumFileError("it uses int64 for values that fit into int32")
    return SumFile(prefixes, values, reader.tensor(start, (layout.count,), dtype))


DIGEST_BYTES = 16


def compatibility_digest(
    schema: Schema, config: bytes, names: Iterable[str], base: Digest | None
) -> bytes:
    """Return 16 bytes that are equal on nodes whose ledger entries mean the same."""
    parts = [schema.digest, config, base or b"", *(name.encode() for name in names)]
    return sha256(
        b"p2pnode/1 scalars" + b"".join(len(part).to_bytes(4, "big") + part for part in parts)
    ).digest()[:DIGEST_BYTES]


def ledger_scope(swarm: bytes, compatibility: bytes) -> bytes:
    """Return the 16 bytes that identify a ledger in its files."""
    return sha256(b"p2pnode/1 sum" + swarm + compatibility).digest()[:DIGEST_BYTES]
