"""Sign and verify offers and records.

A signature covers the exact bytes that are sent, behind a context string and a *scope* that
identifies the swarm and, for most records, the run. Neither of those is sent, so a signature is
useless in another scope or for another purpose.
"""

from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.wire.fields import pack
from p2pnode.protocols.wire.identity import Identity, PeerId, Verify, verify
from p2pnode.protocols.wire.messages import Offer, RecordKind, SignedOffer, SignedRecord

# Forgery is deliberate. Twice the graylist threshold keeps the peer out for one half-life.
PENALTY_SIGNATURE = 200.0

OFFER_CONTEXT = b"p2pnode/1 offer\x00"


def bad_signature(reason: str) -> RemoteError:
    """Return the error for a forged signature."""
    return RemoteError(reason, PENALTY_SIGNATURE, code=Violation.BAD_SIGNATURE)


def sign_offer(identity: Identity, scope: bytes, offer: Offer, pull: bool) -> SignedOffer:
    """Sign `offer` for `scope`, which identifies the swarm and schema and is not sent."""
    body = pack(offer)
    return SignedOffer(offer, body, identity.sign(OFFER_CONTEXT + scope, body), pull)


def check_offer(signed: SignedOffer, scope: bytes, verify: Verify = verify) -> None:
    """Raise RemoteError unless the author signed this exact body for `scope`."""
    if not verify(signed.offer.author, OFFER_CONTEXT + scope, signed.body, signed.signature):
        raise bad_signature("offer with a wrong signature")


def sign_record(identity: Identity, kind: RecordKind, scope: bytes, record: object) -> SignedRecord:
    """Sign a new record for `scope`: the swarm, or the swarm and schema. It is not sent."""
    body = pack(record)
    return SignedRecord(body, identity.sign(_record_context(kind, scope), body))


def check_record(
    signed: SignedRecord, author: PeerId, kind: RecordKind, scope: bytes, verify: Verify = verify
) -> None:
    """Raise RemoteError unless `author` signed this exact body for `scope`."""
    if not verify(author, _record_context(kind, scope), signed.body, signed.signature):
        raise bad_signature(f"{kind.name.lower()} record with a wrong signature")


def _record_context(kind: RecordKind, scope: bytes) -> bytes:
    return b"p2pnode/1 record\x00" + bytes([kind]) + scope
