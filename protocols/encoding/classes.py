"""Tells whether two nodes number their classes alike, from hashes that fit into a hello.

Owns these hashes and the sentences about them. Classes aren't part of a schema: a node that doesn't
know their names takes part.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from hashlib import sha256

HASH_BYTES = 4
CLASSES_MAX = 1024  # classes in a hello, which has room for no more. Of more, every second or third


def class_hashes(names: Sequence[str]) -> bytes:
    """Return four bytes for each class in order, or for every n-th one of very many."""
    return b"".join(_hash(name) for name in names[:: _every(names)])


def moved_class(ours: Sequence[str], theirs: bytes) -> tuple[str, int, int] | None:
    """Return a class that both have under other numbers, with ours and theirs; None where there is
    none.

    A name may stand for several classes, as 'crane' does in ImageNet. Of very many classes two have
    to differ: hashes may agree.
    """
    every = _every(ours)
    numbers = defaultdict[bytes, list[int]](list)
    for number, name in enumerate(ours):
        numbers[_hash(name)].append(number)
    told = [theirs[at : at + HASH_BYTES] for at in range(0, len(theirs), HASH_BYTES)]
    if every > 1 and len(theirs) != len(class_hashes(ours)):
        return None  # they have another number of classes, and sent the hashes of others
    moved = [
        (found[0], at * every)
        for at, one in enumerate(told)
        if (found := numbers.get(one, [])) and at * every not in found
    ]
    if len(moved) < min(every, 2):
        return None
    number, other = moved[0]
    return ours[number], number, other


def has_others(ours: Sequence[str], theirs: bytes) -> bool:
    """Return True if both nodes know their classes' names, and these differ."""
    return bool(ours and theirs) and class_hashes(ours) != theirs


def _every(names: Sequence[str]) -> int:
    return -(-len(names) // CLASSES_MAX) or 1


def _hash(name: str) -> bytes:
    return sha256(b"p2pnode/1 class\x00" + name.encode()).digest()[:HASH_BYTES]
