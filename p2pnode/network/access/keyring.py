"""Keyring of a swarm: its keys, proofs made with them, and the file that has them.

Owns `swarm.key` (mode 0600) and every use of a key. Must never show a key: not in a repr, a log
line or an error message. `gate.py` decides which peers a proof lets in.

A swarm has one key when it is created, and one more for each ban, so that a banned peer lacks it.
Keys are a set that only grows (up to `KEYS_MAX`, then the oldest go). So after bans at the same
time all members have the same keys, whatever order they hear of them in. An invitation's secret is
made from a hash of all keys, the **invitation key**. So a ban ends all present invitations, and a
peer that lacks a key can't make one. A **proof** is `HMAC(key, role | swarm | prover | verifier)`.
It needs no nonce: Noise has proved both peer ids before, and the proof is of no use to any other
pair.

Source: RFC 2104 and 5869 (HMAC, and keys for one purpose from another key).
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from p2pnode.config.invitation import EXPIRY_BYTES, SECRET_BYTES, SEED_BYTES, USES, Invitation
from p2pnode.config.swarm_mode import MODELS_MODE, SwarmMode
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.members import (
    INVITATION_KEY_BYTES,
    sign_invite,
    swarm_id_of,
)

KEY_BYTES = 16
EPOCH_BYTES = 4
KEYS_MAX = 8  # a member that was away for more bans needs a new invitation
# A key further beyond our newest isn't valid: so no peer can use the numbers up.
EPOCH_JUMP_MAX = 1024
KEY_ID_BYTES = 4
PROOF_BYTES = 16
RENDEZVOUS_BYTES = 20
# the role of the prover
DIALER = b"dialler"
LISTENER = b"listener"


@dataclass(frozen=True, slots=True, order=True)
class Key:
    """Key of a swarm; `epoch` counts bans: the newer key has the higher one."""

    epoch: int
    value: bytes = field(repr=False)

    @property
    def id(self) -> bytes:
        """Name of the key among peers that have it."""
        return hashlib.sha256(b"p2pnode key id" + self.encode()).digest()[:KEY_ID_BYTES]

    def encode(self) -> bytes:
        """Return epoch and key as bytes."""
        return self.epoch.to_bytes(EPOCH_BYTES, "big") + self.value

    @classmethod
    def decode(cls, data: bytes) -> Key:
        """Return the key in `data`. Raises ValueError for another length."""
        if len(data) != EPOCH_BYTES + KEY_BYTES:
            raise ValueError("a key has another length")
        return cls(int.from_bytes(data[:EPOCH_BYTES], "big"), data[EPOCH_BYTES:])


@dataclass(frozen=True, slots=True)
class Keyring:
    """Keyring of one node.

    Without keys the node isn't let in yet, and `invitation` has the addresses to try.

    `created`: on the creator, the number that the swarm's id is made with. `swarm_mode`: what the
    members exchange.
    """

    swarm: str
    swarm_id: bytes
    keys: tuple[Key, ...] = ()  # oldest first
    invitation: Invitation | None = None
    created: bytes = b""
    swarm_mode: SwarmMode = MODELS_MODE

    def plus(self, keys: Iterable[Key]) -> Keyring:
        """Return the keyring with more keys, the newest `KEYS_MAX` of all."""
        return replace(self, keys=tuple(sorted({*self.keys, *keys})[-KEYS_MAX:]))

    def new_key(self) -> Key:
        """Return a fresh key, newer than all others."""
        return Key(self.keys[-1].epoch + 1 if self.keys else 1, secrets.token_bytes(KEY_BYTES))

    @property
    def invitation_key(self) -> bytes:
        """Hash of all keys, so only a peer that has all of them knows it."""
        return hashlib.sha256(
            b"p2pnode invitation key" + self.swarm_id + b"".join(key.encode() for key in self.keys)
        ).digest()

    @property
    def tag(self) -> str:
        """Part of our protocols' names, so that strangers can't ask for them."""
        return _hash(b"p2pnode tag", self.swarm, self.swarm_id).hex()[:16]

    @property
    def rendezvous(self) -> bytes:
        """Key under which members look for each other in public directories."""
        return rendezvous(self.swarm, self.swarm_id)

    def secret(self, number: bytes, expires: int) -> bytes:
        """Return the secret of the invitation with this number and expiry; a changed expiry makes
        another secret.
        """
        said = b"p2pnode invitation" + number + expires.to_bytes(EXPIRY_BYTES, "big")
        return hmac.digest(self.invitation_key, said, "sha256")[:SECRET_BYTES]

    def invite(
        self, identity: Identity, addresses: tuple[str, ...], expires: int, uses: int = USES
    ) -> Invitation:
        """Return a fresh invitation by `identity`, which listens at `addresses`, for so many
        others.

        Needs a key.
        """
        assert self.keys, "whoever isn't let in invites nobody"
        seed = secrets.token_bytes(SEED_BYTES)
        one = sign_invite(identity, self.swarm_id, seed, uses, expires)
        return Invitation(
            self.swarm,
            self.swarm_id,
            identity.peer,
            addresses,
            expires,
            seed,
            self.secret(one.id, expires),
            uses,
            one.signature,
            self.swarm_mode,
        )

    def prove(self, key: bytes, role: bytes, prover: PeerId, verifier: PeerId) -> bytes:
        """Return the proof for `verifier` alone that `prover` knows `key`: one of the swarm's, or
        an invitation's secret.
        """
        said = b"p2pnode " + role + self.swarm_id + prover + verifier
        return hmac.digest(key, said, "sha256")[:PROOF_BYTES]

    def proves(
        self, key: bytes, role: bytes, prover: PeerId, verifier: PeerId, proof: bytes
    ) -> bool:
        """Return True if `proof` shows that `prover` knows `key`, in constant time."""
        return hmac.compare_digest(self.prove(key, role, prover, verifier), proof)


def create_keyring(identity: Identity, swarm: str, swarm_mode: SwarmMode = MODELS_MODE) -> Keyring:
    """Found a swarm, with its first key."""
    key = Key(1, secrets.token_bytes(KEY_BYTES))
    number = secrets.token_bytes(INVITATION_KEY_BYTES)
    return Keyring(
        swarm, swarm_id_of(identity.peer, number), (key,), created=number, swarm_mode=swarm_mode
    )


def rendezvous(swarm: str, swarm_id: bytes = b"") -> bytes:
    """Return the key under which members look for each other in public directories; an open swarm
    has no id.
    """
    return _hash(b"p2pnode rendezvous", swarm, swarm_id)[:RENDEZVOUS_BYTES]


def _hash(purpose: bytes, swarm: str, swarm_id: bytes) -> bytes:
    name = swarm.encode()
    return hashlib.sha256(purpose + len(name).to_bytes(2, "big") + name + swarm_id).digest()
