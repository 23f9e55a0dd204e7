"""Codec of frames: bytes ⇄ messages. The only decoder of frames between cores.

A frame is: version (1 byte), type (1 byte), and the output of its message's `pack`: one msgpack
array of the fields, or binary fields where msgpack would cost too much (chunks, the ledger).
Signatures are checked over the bytes that were received.

`decode` either returns a message or raises `RemoteError`; nothing else.
`p2pnode.protocols.wire.messages` declares the messages. Idea: h11 (one entry point that can blame
the peer).
"""

from __future__ import annotations

from p2pnode.protocols.errors import OtherVersion, RemoteError
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED, malformed, pack
from p2pnode.protocols.wire.identity import Identity, PeerId, Verify, verify
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import (
    MESSAGES,
    Chunk,
    Hello,
    Message,
    Offer,
    RecordKind,
    SignedOffer,
    SignedRecord,
)

VERSION = 1
HEADER_BYTES = 2

# A forged signature is no accident: twice the limit, so its peer is kept out for a half-life of
# points.
PENALTY_SIGNATURE = 200.0
OFFER_CONTEXT = b"p2pnode/1 offer\x00"


def encode(message: Message) -> bytes:
    """Return the frame of a message."""
    return b"".join((bytes((VERSION, message.TYPE)), *message.pack()))


def decode(frame: bytes, limits: Limits) -> Message:
    """Return the message in `frame`. Raises RemoteError, and nothing else, whatever the bytes."""
    if len(frame) < HEADER_BYTES:
        raise malformed("frame shorter than its header")
    version = frame[0]
    kind = MESSAGES.get(frame[1])
    if version != VERSION:
        fault = OtherVersion if kind is Hello else RemoteError
        raise fault(
            f"it speaks version {version} of the protocol, this is version {VERSION}",
            PENALTY_MALFORMED,
        )
    if kind is None:
        raise malformed(f"frame of unknown type {frame[1]}")
    if len(frame) > limits.frame_bytes_max and kind is not Chunk:
        raise malformed(f"control frame of {len(frame)} bytes")
    return kind.unpack(memoryview(frame)[HEADER_BYTES:], limits)


# --- signatures -----------------------------------------------------------------------------------


def sign_offer(identity: Identity, scope: bytes, offer: Offer, pull: bool) -> SignedOffer:
    """Sign `offer` for the swarm and schema that `scope` names; the signature covers both, and
    neither is sent.
    """
    body = pack(offer)
    return SignedOffer(offer, body, identity.sign(OFFER_CONTEXT + scope, body), pull)


def check_offer(signed: SignedOffer, scope: bytes, verify: Verify = verify) -> None:
    """Raise RemoteError unless the author signed this very body for `scope`."""
    if not verify(signed.offer.author, OFFER_CONTEXT + scope, signed.body, signed.signature):
        raise RemoteError("offer with a wrong signature", PENALTY_SIGNATURE)


def sign_record(identity: Identity, kind: RecordKind, scope: bytes, record: object) -> SignedRecord:
    """Sign a new record. `scope`: the swarm, or swarm and schema, that it is for; it isn't sent."""
    body = pack(record)
    return SignedRecord(body, identity.sign(_record_context(kind, scope), body))


def check_record(
    signed: SignedRecord, author: PeerId, kind: RecordKind, scope: bytes, verify: Verify = verify
) -> None:
    """Raise RemoteError unless `author` signed this very body for `scope`."""
    if not verify(author, _record_context(kind, scope), signed.body, signed.signature):
        raise RemoteError(f"{kind.name.lower()} record with a wrong signature", PENALTY_SIGNATURE)


def _record_context(kind: RecordKind, scope: bytes) -> bytes:
    return b"p2pnode/1 record\x00" + bytes([kind]) + scope
