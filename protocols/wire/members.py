"""Invitations, admissions and bans, and the bytes that their signatures cover.

`membership.roster` decides what effect they have.
"""

import struct
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Annotated, ClassVar

from p2pnode.protocols.wire.fields import Cap, RecordDecoder, exactly
from p2pnode.protocols.wire.identity import (
    KEY_BYTES,
    SIGNATURE_BYTES,
    Identity,
    PeerId,
    Verify,
    verify,
)
from p2pnode.protocols.wire.messages import RECORD_TAG_BYTES, RecordKind, Signature, SignedRecord
from p2pnode.protocols.wire.signatures import bad_signature, sign_record

SWARM_ID_BYTES = 8
INVITATION_KEY_BYTES = KEY_BYTES
INVITATION_ID_BYTES = 4
EXPIRY_MAX = (1 << 32) - 1  # Unix seconds, in four bytes
SKEW_S_MAX = 300  # Tolerated clock skew: an invitation is accepted this long after it expires.
USES_MAX = 1000
SECRET_BYTES_MAX = 64  # Two keys of 32 bytes.
KEPT_MAX = 1024  # Members listed in one ban: a full roster.
EPOCH_MAX = (1 << 16) - 1
INVITATION_CONTEXT = b"p2pnode/1 invitation\x00"
TICKET_CONTEXT = b"p2pnode/1 ticket\x00"
INVITE_TERMS = struct.Struct(">HIH")  # Uses, expiry and epoch.


@dataclass(frozen=True, slots=True)
class Invite:
    """An invitation signed by `by`, the swarm's creator.

    Attributes:
        key: The invitation's public key. Only its holders can sign tickets with it.
        uses: Number of identities that it admits.
        expires: Unix time.
        epoch: The epoch of the latest ban before it, or 0. The next ban revokes it.
    """

    by: PeerId
    key: Annotated[bytes, exactly(INVITATION_KEY_BYTES)]
    uses: Annotated[int, Cap(USES_MAX)]
    expires: Annotated[int, Cap(EXPIRY_MAX)]
    epoch: Annotated[int, Cap(EPOCH_MAX)]
    signature: Signature = field(repr=False)

    @property
    def id(self) -> bytes:
        """Short name of the invitation."""
        return short_hash(self.key)[:INVITATION_ID_BYTES]


@dataclass(frozen=True, slots=True)
class Admission:
    """A record that `by` admitted `member` at Unix time `at`.

    `ticket` proves that the member held `invite`. In the creator's record, all three keys are the
    creator's, and neither the invitation nor the ticket is signed.
    """

    KIND: ClassVar = RecordKind.ADMISSION

    member: PeerId
    invite: Invite
    by: PeerId
    at: Annotated[int, Cap(EXPIRY_MAX)]
    ticket: Signature = field(repr=False)

    @property
    def is_creator(self) -> bool:
        """Return True if this is a creator's own record."""
        return self.member == self.by == self.invite.by

    @property
    def authority(self) -> PeerId:
        """The peer that must be the swarm's creator for this record to count."""
        return self.invite.by


@dataclass(frozen=True, slots=True)
class Ban:
    """A record that `by`, the swarm's creator, banned `member`.

    Attributes:
        epoch: Numbers the swarm's bans, from 1.
        secret: The swarm's next key.
        kept: The short hashes of all other members that the creator knew.
    """

    KIND: ClassVar = RecordKind.BAN

    member: PeerId
    by: PeerId
    epoch: Annotated[int, Cap(EPOCH_MAX)]
    secret: Annotated[bytes, Cap(SECRET_BYTES_MAX)] = field(repr=False)
    kept: Annotated[bytes, Cap(KEPT_MAX * RECORD_TAG_BYTES)]

    @property
    def authority(self) -> PeerId:
        """See `Admission.authority`."""
        return self.by

    def kept_tags(self) -> set[bytes]:
        """Return the short hashes of the members that stay."""
        starts = range(0, len(self.kept), RECORD_TAG_BYTES)
        return {self.kept[start : start + RECORD_TAG_BYTES] for start in starts}


MembershipRecord = Admission | Ban
MEMBERSHIP_DECODERS: Mapping[RecordKind, RecordDecoder[Admission] | RecordDecoder[Ban]] = {
    RecordKind.ADMISSION: RecordDecoder(Admission),
    RecordKind.BAN: RecordDecoder(Ban),
}


def short_hash(data: bytes) -> bytes:
    """Return the short id of a record's body, or of a member."""
    return sha256(data).digest()[:RECORD_TAG_BYTES]


def swarm_id_of(creator: PeerId, number: bytes) -> bytes:
    """Derive a swarm's id from its creator and a random 32-byte `number`."""
    return sha256(b"p2pnode/1 founder\x00" + creator + number).digest()[:SWARM_ID_BYTES]


def sign_creator_admission(identity: Identity, number: bytes) -> SignedRecord:
    """Return the creator's own admission record; the same every time."""
    creator = identity.peer
    unsigned = bytes(SIGNATURE_BYTES)
    invite = Invite(creator, number, uses=0, expires=0, epoch=0, signature=unsigned)
    admission = Admission(creator, invite, creator, 0, unsigned)
    return sign_record(identity, RecordKind.ADMISSION, swarm_id_of(creator, number), admission)


def sign_invite(
    identity: Identity, swarm_id: bytes, seed: bytes, uses: int, expires: int, epoch: int = 0
) -> Invite:
    """Sign an invitation whose key is derived from the secret `seed`."""
    unsigned = Invite(identity.peer, invitation_key(seed).peer, uses, expires, epoch, b"")
    return replace(
        unsigned, signature=identity.sign(INVITATION_CONTEXT + swarm_id, _body(unsigned))
    )


def sign_ticket(seed: bytes, swarm_id: bytes, member: PeerId, by: PeerId) -> bytes:
    """Prove to `by` that `member` has the invitation with this seed."""
    return invitation_key(seed).sign(TICKET_CONTEXT + swarm_id, member + by)


def invitation_key(seed: bytes) -> Identity:
    """Derive an invitation's key pair from its secret."""
    return Identity(sha256(INVITATION_CONTEXT + seed).digest())


def _body(invite: Invite) -> bytes:
    return invite.by + invite.key + INVITE_TERMS.pack(invite.uses, invite.expires, invite.epoch)


def check_invite(invite: Invite, swarm_id: bytes, verify: Verify = verify) -> None:
    """Raise `RemoteError` unless `invite.by` signed the invitation for this swarm."""
    if not verify(invite.by, INVITATION_CONTEXT + swarm_id, _body(invite), invite.signature):
        raise bad_signature("invitation with a wrong signature")


def check_ticket(
    ticket: bytes,
    member: PeerId,
    by: PeerId,
    invite: Invite,
    swarm_id: bytes,
    verify: Verify = verify,
) -> None:
    """Raise `RemoteError` unless `member` proved to `by` that it holds the invitation."""
    if not verify(PeerId(invite.key), TICKET_CONTEXT + swarm_id, member + by, ticket):
        raise bad_signature("admission of a peer that did not hold the invitation")
