"""Checksums for small files, so that a flipped bit is detected when a file is read back.

They protect against accidents only, because anyone who can write to the data directory can compute
them. They correct no errors: damaged data is not used.
"""

from __future__ import annotations

from hashlib import blake2b

CHECKSUM_BYTES = 8  # one damage in 2^64 goes unnoticed


def compute_checksum(kind: str, value: bytes | str) -> bytes:
    """Return the checksum of `value`, and of its type.

    `kind`: makes it invalid in a file of another kind.
    """
    hasher = blake2b(digest_size=CHECKSUM_BYTES)
    for part in (kind, value):
        name, data = (
            (b"b", part)
            if isinstance(part, bytes)
            else (b"s", part.encode("utf-8", "surrogatepass"))
        )
        hasher.update(name + len(data).to_bytes(8, "big") + data)
    return hasher.digest()


def add_checksum(kind: str, text: str) -> bytes:
    """Return a small file's content: `text` (without a newline at its end), and its checksum on a
    line of its own.
    """
    return f"{text}\n{compute_checksum(kind, text).hex()}\n".encode()


def remove_checksum(kind: str, data: bytes) -> str:
    """Return the text in a result of `add_checksum`.

    Raises ValueError when text or checksum is damaged.
    """
    text, _, checksum = data.decode().removesuffix("\n").rpartition("\n")
    if add_checksum(kind, text) != data:
        raise ValueError(f"its checksum is wrong ({checksum[: 2 * CHECKSUM_BYTES]!r})")
    return text
