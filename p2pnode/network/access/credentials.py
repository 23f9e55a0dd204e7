"""TODO."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnode.config.invitation import (
    EXPIRY_BYTES,
    USES_BYTES,
)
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
from p2pnode.protocols.wire.members import (
    INVITATION_KEY_BYTES,
    Invite,
)

VERSION = 1


@dataclass(frozen=True, slots=True)
class InvitationProof:
    invite: Invite
    ticket: bytes
    proof: bytes


@dataclass(frozen=True, slots=True)
class Credentials:
    """Message of the other side: proofs by key id, a proof under an invitation's secret, keys for
    us.
    """

    proofs: dict[bytes, bytes]
    invited: InvitationProof | None
    keys: tuple[Key, ...]


def parse_credentials(words: bytes) -> Credentials | None:
    """Return the parsed message; None for invalid bytes."""
    try:
        return _read(words)
    except ValueError:
        return None


def _read(words: bytes) -> Credentials:
    rest = words

    def take(count: int) -> bytes:
        nonlocal rest
        if count > len(rest):
            raise ValueError("too short")
        part = rest[:count]
        rest = rest[count:]
        return part

    def number(most: int) -> int:
        value = take(1)[0]
        if value > most:
            raise ValueError("too many")
        return value

    if take(1)[0] != VERSION:
        raise ValueError("another version")
    proofs = {take(KEY_ID_BYTES): take(PROOF_BYTES) for _ in range(number(KEYS_MAX))}
    invited = None
    if number(1):
        by = PeerId(take(PEER_BYTES))
        key = take(INVITATION_KEY_BYTES)
        uses = int.from_bytes(take(USES_BYTES), "big")
        expires = int.from_bytes(take(EXPIRY_BYTES), "big")
        invite = Invite(by, key, uses, expires, take(SIGNATURE_BYTES))
        invited = InvitationProof(invite, take(SIGNATURE_BYTES), take(PROOF_BYTES))
    keys = tuple(Key.decode(take(EPOCH_BYTES + KEY_BYTES)) for _ in range(number(KEYS_MAX)))
    if rest or len(words) > CREDENTIALS_BYTES_MAX:
        raise ValueError("too long")
    return Credentials(proofs, invited, keys)
