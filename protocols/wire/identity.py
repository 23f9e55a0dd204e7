"""A node's identity: an Ed25519 key, and the libp2p peer id derived from it.

Internally, a peer id is the 32 bytes of the public key. Users and multiaddrs see the base58 form
(`12D3Koo…`) that every libp2p program derives from the same key.

Signatures cover the bytes that were received, never a re-encoding. A context string is prepended,
so that a signature for one purpose is invalid for any other.

Sources: the libp2p peer id specification; RFC 8032.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import NewType

import base58
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

PeerId = NewType("PeerId", bytes)
# An author's key, followed by the number of the start that began the log.
LogId = NewType("LogId", bytes)
Verify = Callable[[PeerId, bytes, bytes, bytes], bool]

KEY_BYTES = 32
SIGNATURE_BYTES = 64
# Low bits of a start's number, below its Unix second. The 53 bits in all last until 2106.
START_BITS = 21
START_BYTES = 8
LOG_ID_BYTES = KEY_BYTES + START_BYTES

# multihash: identity code 0x00, length 0x24; protobuf PublicKey: type Ed25519 (0x08 0x01), data of
# 32 bytes (0x12 0x20)
_PEER_ID_PREFIX = bytes.fromhex("002408011220")
_PEER_TEXT_CHARACTERS = 52
# Base58 is slow, and every status names its peers. This covers the nodes of a large simulation.
_CACHED_IDS_MAX = 16_384


def log_id(author: PeerId, start: int) -> LogId:
    """Return the id of the log that `author` began in run `start`. Later logs sort higher."""
    return LogId(author + start.to_bytes(START_BYTES, "big"))


def author_of(log: LogId) -> PeerId:
    """Return the key that signs the entries of a log."""
    return PeerId(log[:KEY_BYTES])


def start_of(log: LogId) -> int:
    """Return the number of the start that began a log."""
    return int.from_bytes(log[KEY_BYTES:], "big")


class Identity:
    """A node's private key and peer id. `seed` is the 32-byte Ed25519 private key."""

    __slots__ = ("_private", "peer")

    def __init__(self, seed: bytes) -> None:
        if len(seed) != KEY_BYTES:
            raise ValueError(f"an Ed25519 seed has {KEY_BYTES} bytes, not {len(seed)}")
        self._private = Ed25519PrivateKey.from_private_bytes(seed)
        self.peer = PeerId(self._private.public_key().public_bytes_raw())

    def sign(self, context: bytes, body: bytes) -> bytes:
        """Return the 64-byte signature of `body` for the purpose that `context` names."""
        return self._private.sign(context + body)

    def verify(self, peer: PeerId, context: bytes, body: bytes, signature: bytes) -> bool:
        """Like the function `verify`. A simulator may override this."""
        return verify(peer, context, body, signature)

    def __repr__(self) -> str:
        return f"Identity({peer_text(self.peer)})"


def verify(peer: PeerId, context: bytes, body: bytes, signature: bytes) -> bool:
    """Return True if `signature` over `context + body` was made by `peer`.

    Never raises, whatever the bytes.
    """
    try:
        Ed25519PublicKey.from_public_bytes(peer).verify(signature, context + body)
    except InvalidSignature, ValueError:
        return False
    return True


@lru_cache(maxsize=_CACHED_IDS_MAX)
def peer_text(peer: PeerId) -> str:
    """Return the libp2p text form of a peer id, such as `12D3KooW…`."""
    return base58.b58encode(_PEER_ID_PREFIX + peer).decode("ascii")


@lru_cache(maxsize=_CACHED_IDS_MAX)
def peer_from_text(text: str) -> PeerId:
    """Return the peer id of a libp2p text form.

    Raises ValueError when `text` names no Ed25519 peer.
    """
    if len(text) != _PEER_TEXT_CHARACTERS:  # Decoding takes quadratic time.
        raise ValueError(
            f"a peer id of an Ed25519 key has {_PEER_TEXT_CHARACTERS} characters, not {len(text)}"
        )
    try:
        raw = base58.b58decode(text)
    except ValueError as error:
        raise ValueError(f"{text!r} is not a peer id: {error}") from None
    if len(raw) != len(_PEER_ID_PREFIX) + KEY_BYTES or not raw.startswith(_PEER_ID_PREFIX):
        raise ValueError(
            f"'{text}' is not the peer id of an Ed25519 key (those begin with 12D3KooW)"
        )
    return PeerId(raw[len(_PEER_ID_PREFIX) :])


def display_name(name: str, peer: PeerId) -> str:
    """Return the name that a member has chosen, or else the end of its id."""
    return name or peer_text(peer)[-8:]
