"""Encodings that turn a model into bytes and back, and the schema that describes a model.

This module must not import torch: the daemon only names an encoding, and its training process
loads it.
"""

from collections.abc import Mapping
from hashlib import sha256
from itertools import permutations
from typing import TYPE_CHECKING

from p2pnode.protocols.registry import load

if TYPE_CHECKING:
    from p2pnode.protocols.encoding.base import Encoding

# `auto` means `FOR_MODELS` in `models` mode, and `PLAIN` otherwise (docs/design/learning.md).
AUTO = "auto"
PLAIN = "plain"
FOR_MODELS = "int8"
ENCODINGS: Mapping[str, str] = {
    "plain": "p2pnode.protocols.encoding.plain:Plain",
    "int8": "p2pnode.protocols.encoding.blockwise:Int8",
}


def encoding_named(name: str) -> Encoding:
    """Return the encoding called `name`.

    Raises:
        ValueError: There is no such encoding. The message lists the known names, closest first.
    """
    encoding: Encoding = load("model encoding", ENCODINGS, name)
    return encoding


def settled(encoding: str, mode: str) -> str:
    """Resolve `auto`.

    A ledger's sum must be equal on all nodes, so it needs a lossless encoding.
    """
    if encoding != AUTO:
        return encoding
    return FOR_MODELS if mode == "models" else PLAIN


def with_encoding(schema: bytes, encoding: str) -> bytes:
    """Return the digest that nodes compare when they connect.

    It is the schema's digest plus an offset for the encoding, which is 0 for `plain`. Unlike a hash
    of both, this lets two nodes with the same schema work out each other's encoding.
    """
    return ((int.from_bytes(schema) + _shift(encoding)) % _modulus(schema)).to_bytes(len(schema))


def different_encodings(local: bytes, remote: bytes) -> tuple[str, str] | None:
    """Return the encodings behind two results of `with_encoding`, or None if the schemas differ."""
    modulus = _modulus(local)
    difference = (int.from_bytes(remote) - int.from_bytes(local)) % modulus
    for local_encoding, remote_encoding in permutations(ENCODINGS, 2):
        if (_shift(remote_encoding) - _shift(local_encoding)) % modulus == difference:
            return local_encoding, remote_encoding
    return None


def _shift(encoding: str) -> int:
    if encoding == PLAIN:
        return 0
    return int.from_bytes(sha256(b"p2pnode encoding " + encoding.encode()).digest()[:16])


def _modulus(digest: bytes) -> int:
    """Return the number of digests of this length."""
    return 1 << 8 * len(digest)
