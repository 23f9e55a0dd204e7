"""Turns a model into bytes and back: encodings (codec, compression), the schema, the checks of what
was received.

Owns the list of encodings by name, and the test whether two nodes use the same. A new encoding is a
class with the members of `base.Encoding`, and a line in `ENCODINGS`, as in
examples/extensions/deflated.py. Must never load torch here: the daemon names an encoding, and only
its training process uses it.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import TYPE_CHECKING

from p2pnode.protocols.registry import load

if TYPE_CHECKING:
    from p2pnode.protocols.encoding.base import Encoding

# auto: FOR_MODELS where models alone travel (measured: docs/decisions/)
AUTO = "auto"
PLAIN = "plain"
FOR_MODELS = "int8"
ENCODINGS: Mapping[str, str] = {
    "plain": "p2pnode.protocols.encoding.plain:Plain",
    "bf16": "p2pnode.protocols.encoding.plain:BFloat16",
    "int8": "p2pnode.protocols.encoding.blockwise:Int8",
    "int4": "p2pnode.protocols.encoding.blockwise:Int4",
}


def encoding_named(name: str) -> Encoding:
    """Return the encoding called `name`.

    Raise ValueError that lists the known names, the nearest first.
    """
    found: Encoding = load("model encoding", ENCODINGS, name)
    return found


def settled(encoding: str, mode: str) -> str:
    """Return the encoding that `auto` stands for: `plain` where a ledger's sum is the model, which
    must be equal on all nodes.
    """
    if encoding != AUTO:
        return encoding
    return FOR_MODELS if mode == "models" else PLAIN


def with_encoding(schema: bytes, encoding: str) -> bytes:
    """Return the digest that nodes compare in their hellos: a schema's digest, shifted by a number
    that belongs to the encoding.

    A shift, not a hash of both, so that two nodes of one schema can tell which encodings they have.
    That of `plain` is 0.
    """
    return ((int.from_bytes(schema) + _shift(encoding)) % _values(schema)).to_bytes(len(schema))


def different_encodings(ours: bytes, theirs: bytes) -> tuple[str, str] | None:
    """Return our encoding and theirs, if two digests of `with_encoding` differ only in these.

    None: the schemas differ, too.
    """
    apart = (int.from_bytes(theirs) - int.from_bytes(ours)) % _values(ours)
    pairs = ((one, other) for one in ENCODINGS for other in ENCODINGS if one != other)
    return next(
        (
            (one, other)
            for one, other in pairs
            if (_shift(other) - _shift(one)) % _values(ours) == apart
        ),
        None,
    )


def _shift(encoding: str) -> int:
    return (
        0
        if encoding == PLAIN
        else int.from_bytes(sha256(b"p2pnode encoding " + encoding.encode()).digest()[:16])
    )


def _values(digest: bytes) -> int:
    """Return the number of digests of this length."""
    return 1 << 8 * len(digest)
