"""The wire format of the credentials that two peers exchange during the admission check.

The dialer's credentials and the listener's reply have the same layout:

* The version (1 byte).
* The number of proofs (1 byte), then a key id and a proof for each.
* A flag (1 byte). If it is set, an invite, a ticket and a proof of the invitation's secret follow.
* The number of keys (1 byte), then the keys for the receiver.
"""

from dataclasses import dataclass

from p2pnode.network.access.keyring import (
    EPOCH_BYTES,
    KEY_BYTES,
    KEY_ID_BYTES,
    KEYS_MAX,
    PROOF_BYTES,
    Key,
)
from p2pnode.network.admission import CREDENTIALS_BYTES_MAX
from p2pnode.protocols.wire.identity import KEY_BYTES as PEER_BYTES
from p2pnode.protocols.wire.identity import SIGNATURE_BYTES, PeerId
from p2pnode.protocols.wire.members import INVITATION_KEY_BYTES, INVITE_TERMS, Invite

VERSION = 1


@dataclass(frozen=True, slots=True)
class InvitationProof:
    """An invite, its holder's ticket, and a proof that the sender knows the invitation's secret."""

    invite: Invite
    ticket: bytes
    proof: bytes

    def encode(self) -> bytes:
        invite = self.invite
        terms = INVITE_TERMS.pack(invite.uses, invite.expires, invite.epoch)
        return invite.by + invite.key + terms + invite.signature + self.ticket + self.proof


@dataclass(frozen=True, slots=True)
class Credentials:
    """The content of a dialer's credentials or a listener's reply.

    Attributes:
        proofs: A proof for each of the sender's keys, by key id.
        invitation: The proof of an invitation, if the sender has one.
        keys: Swarm keys for the receiver.
    """

    proofs: dict[bytes, bytes]
    invitation: InvitationProof | None
    keys: tuple[Key, ...]

    def encode(self) -> bytes:
        parts = [bytes([VERSION, len(self.proofs)])]
        parts += [key_id + proof for key_id, proof in self.proofs.items()]
        parts.append(b"\x00" if self.invitation is None else b"\x01" + self.invitation.encode())
        parts.append(bytes([len(self.keys)]))
        parts += [key.encode() for key in self.keys]
        data = b"".join(parts)
        assert len(data) <= CREDENTIALS_BYTES_MAX, "KEYS_MAX keys fit"
        return data


def parse_credentials(data: bytes) -> Credentials | None:
    """Parse a peer's credentials, or return None if they are malformed."""
    if len(data) > CREDENTIALS_BYTES_MAX:
        return None
    try:
        return _read_credentials(_ByteReader(data))
    except ValueError:
        return None


class _ByteReader:
    def __init__(self, data: bytes) -> None:
        self.remaining = data

    def read(self, size: int) -> bytes:
        if size > len(self.remaining):
            raise ValueError("truncated")
        part = self.remaining[:size]
        self.remaining = self.remaining[size:]
        return part

    def read_byte(self) -> int:
        return self.read(1)[0]

    def read_count(self, limit: int) -> int:
        count = self.read_byte()
        if count > limit:
            raise ValueError("too many items")
        return count


def _read_credentials(reader: _ByteReader) -> Credentials:
    if reader.read_byte() != VERSION:
        raise ValueError("unsupported version")
    proofs = {}
    for _ in range(reader.read_count(KEYS_MAX)):
        key_id = reader.read(KEY_ID_BYTES)
        proofs[key_id] = reader.read(PROOF_BYTES)
    invitation = _read_invitation(reader) if reader.read_count(1) else None
    num_keys = reader.read_count(KEYS_MAX)
    keys = tuple(Key.decode(reader.read(EPOCH_BYTES + KEY_BYTES)) for _ in range(num_keys))
    if reader.remaining:
        raise ValueError("trailing bytes")
    return Credentials(proofs, invitation, keys)


def _read_invitation(reader: _ByteReader) -> InvitationProof:
    creator = PeerId(reader.read(PEER_BYTES))
    key = reader.read(INVITATION_KEY_BYTES)
    uses, expires, epoch = INVITE_TERMS.unpack(reader.read(INVITE_TERMS.size))
    signature = reader.read(SIGNATURE_BYTES)
    ticket = reader.read(SIGNATURE_BYTES)
    proof = reader.read(PROOF_BYTES)
    return InvitationProof(Invite(creator, key, uses, expires, epoch, signature), ticket, proof)
