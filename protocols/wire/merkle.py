"""Merkle digests, which allow a blob to be verified chunk by chunk.

A blob's digest is the root of a SHA-256 Merkle tree over chunks of `CHUNK_BYTES`. Each chunk is
sent with the sibling hashes along its path, so a receiver that knows only the digest and the size
can verify it on its own, in any order and from any peer.

As in RFC 6962 §2.1, leaves and inner nodes have different prefixes, so that one cannot pass for the
other. An unpaired node moves up a level unchanged.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import NewType

Digest = NewType("Digest", bytes)

DIGEST_BYTES = 32
# Part of the protocol. At 256 KiB, a proof of 32 bytes per level stays under 0.2% of a chunk.
CHUNK_BYTES = 1 << 18

Buffer = bytes | memoryview


def chunk_count(size: int) -> int:
    """Return the number of chunks in a blob of `size` bytes; an empty blob has one empty chunk."""
    return max(1, -(-size // CHUNK_BYTES))


def chunk_size(size: int, index: int) -> int:
    """Return the length in bytes of chunk `index` of a blob of `size` bytes."""
    return min(CHUNK_BYTES, size - index * CHUNK_BYTES)


def leaf(chunk: Buffer) -> bytes:
    """Return the leaf hash of one chunk."""
    hasher = sha256(b"\x00")
    hasher.update(chunk)
    return hasher.digest()


def leaves(data: Buffer) -> list[bytes]:
    """Return the leaf hashes of a whole blob, in order."""
    view = memoryview(data)
    return [
        leaf(view[i * CHUNK_BYTES : (i + 1) * CHUNK_BYTES]) for i in range(chunk_count(len(view)))
    ]


def _node(left: bytes, right: bytes) -> bytes:
    return sha256(b"\x01" + left + right).digest()


@dataclass(frozen=True, slots=True)
class Tree:
    """All levels of a blob's Merkle tree, leaves first, root last."""

    levels: tuple[tuple[bytes, ...], ...]

    @classmethod
    def of_leaves(cls, hashes: Sequence[bytes]) -> Tree:
        """Create the tree over the leaf hashes of a blob (at least one)."""
        assert hashes, "a blob has at least one chunk"
        levels = [tuple(hashes)]
        while len(levels[-1]) > 1:
            below = levels[-1]
            pairs = tuple(map(_node, below[::2], below[1::2], strict=False))
            levels.append(pairs + below[2 * len(pairs) :])
        return cls(tuple(levels))

    @classmethod
    def of(cls, data: Buffer) -> Tree:
        """Create the tree over a whole blob."""
        return cls.of_leaves(leaves(data))

    @property
    def digest(self) -> Digest:
        """Root of the tree: the blob's name."""
        return Digest(self.levels[-1][0])

    def proof(self, index: int) -> bytes:
        """Return the sibling hashes from leaf `index` up to below the root, concatenated."""
        siblings = ((level, (index >> height) ^ 1) for height, level in enumerate(self.levels))
        return b"".join(level[at] for level, at in siblings if at < len(level))


class TreeBuilder:
    """Hashes a blob while it is written or read, without keeping its bytes.

    Attributes:
        size: Number of bytes so far.
    """

    def __init__(self) -> None:
        self.size = 0
        self._leaves: list[bytes] = []
        self._hasher = sha256(b"\x00")

    def update(self, piece: Buffer | bytearray) -> None:
        """Append bytes to the blob."""
        rest = memoryview(piece).cast("B")
        while rest:
            if self.size and not self.size % CHUNK_BYTES:
                self._leaves.append(self._hasher.digest())
                self._hasher = sha256(b"\x00")
            part = rest[: CHUNK_BYTES - self.size % CHUNK_BYTES]
            self._hasher.update(part)
            self.size += len(part)
            rest = rest[len(part) :]

    def finish(self) -> Tree:
        """Return the tree over the bytes so far."""
        return Tree.of_leaves([*self._leaves, self._hasher.digest()])


def verify_leaf(digest: Digest, size: int, index: int, node: bytes, proof: bytes) -> bool:
    """Return True if `node` is leaf hash `index` of the blob of `size` bytes named `digest`.

    Never raises.
    """
    width = chunk_count(size)
    if not 0 <= index < width:
        return False
    while width > 1:
        if index ^ 1 < width:
            sibling = proof[:DIGEST_BYTES]
            proof = proof[DIGEST_BYTES:]
            if len(sibling) != DIGEST_BYTES:
                return False
            node = _node(sibling, node) if index % 2 else _node(node, sibling)
        index //= 2
        width = (width + 1) // 2
    return not proof and node == digest


def is_leaf_of_any_size(digest: Digest, index: int, node: bytes, proof: bytes) -> bool:
    """Return True if `node` is leaf hash `index` of a blob named `digest`, whatever its size.

    Never raises.

    A proof's shape depends only on the level at which its path joins the tree's right edge, so it
    suffices to try one size per level.
    """
    widths = {((index >> level) + 1) << level for level in range(len(proof) // DIGEST_BYTES + 1)}
    return any(verify_leaf(digest, width * CHUNK_BYTES, index, node, proof) for width in widths)
