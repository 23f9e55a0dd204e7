"""Detect whether two nodes number their classes differently, from hashes that fit into a hello.

Class names are not part of the schema, so a node that doesn't know them can still take part.
"""

from collections import defaultdict
from collections.abc import Sequence
from hashlib import sha256

HASH_BYTES = 4
CLASSES_MAX = 1024  # A hello has no room for more hashes.


def class_hashes(names: Sequence[str]) -> bytes:
    """Return four bytes per class, or per n-th class if there are more than `CLASSES_MAX`."""
    return b"".join(_hash(name) for name in names[:: _stride(names)])


def moved_class(local_names: Sequence[str], remote_hashes: bytes) -> tuple[str, int, int] | None:
    """Return a class that the nodes number differently, with its local and remote number.

    A name may denote several classes, as 'crane' does in ImageNet. With more than `CLASSES_MAX`
    classes, two must differ, because hashes may collide. Returns None if no class has moved.
    """
    stride = _stride(local_names)
    numbers = defaultdict[bytes, list[int]](list)
    for number, name in enumerate(local_names):
        numbers[_hash(name)].append(number)
    hashes = [
        remote_hashes[position : position + HASH_BYTES]
        for position in range(0, len(remote_hashes), HASH_BYTES)
    ]
    if stride > 1 and len(remote_hashes) != len(class_hashes(local_names)):
        return None  # The peer has a different number of classes, so it hashed other ones.
    moved = [
        (local_numbers[0], position * stride)
        for position, class_hash in enumerate(hashes)
        if (local_numbers := numbers.get(class_hash, [])) and position * stride not in local_numbers
    ]
    if len(moved) < min(stride, 2):
        return None
    number, remote_number = moved[0]
    return local_names[number], number, remote_number


def has_others(local_names: Sequence[str], remote_hashes: bytes) -> bool:
    """Return True if both nodes know their classes' names, and these differ."""
    return bool(local_names and remote_hashes) and class_hashes(local_names) != remote_hashes


def _stride(names: Sequence[str]) -> int:
    return -(-len(names) // CLASSES_MAX) or 1


def _hash(name: str) -> bytes:
    return sha256(b"p2pnode/1 class\x00" + name.encode()).digest()[:HASH_BYTES]
