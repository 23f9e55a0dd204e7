"""Checksums for small files, so that a flipped bit is detected when a file is read back.

They protect against accidents only, because anyone who can write to the data directory can compute
them. They correct no errors: damaged data is not used.
"""

from hashlib import blake2b

CHECKSUM_BYTES = 8  # One corruption in 2^64 goes undetected.


def compute_checksum(kind: str, value: bytes | str) -> bytes:
    """Return the checksum of `value` and its type. It is valid only in files of this `kind`."""
    hasher = blake2b(digest_size=CHECKSUM_BYTES)
    for part in (kind, value):
        if isinstance(part, bytes):
            tag = b"b"
            data = part
        else:
            tag = b"s"
            data = part.encode("utf-8", "surrogatepass")
        hasher.update(tag + len(data).to_bytes(8, "big") + data)
    return hasher.digest()


def add_checksum(kind: str, text: str) -> bytes:
    """Return `text`, which must not end in a newline, followed by a line with its checksum."""
    return f"{text}\n{compute_checksum(kind, text).hex()}\n".encode()


def remove_checksum(kind: str, data: bytes) -> str:
    """Reverse `add_checksum`. Raises `ValueError` if the text or the checksum is damaged."""
    text, _, _ = data.decode().removesuffix("\n").rpartition("\n")
    if add_checksum(kind, text) != data:
        raise ValueError("its checksum is wrong")
    return text
