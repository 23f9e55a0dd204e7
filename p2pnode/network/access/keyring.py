"""A swarm's keys, and the proofs that are made with them.

A swarm starts with one key and gains another with each ban, so that the banned peer lacks it. The
keys form a grow-only set, of which the newest `KEYS_MAX` are kept. So all members end up with
the same keys, in whatever order the bans arrive.

An invitation's secret is derived from the *invitation key*, a hash of all keys. So a ban revokes
all existing invitations.

A *proof* is `HMAC(key, role | swarm | prover | verifier)`. It needs no nonce: Noise has already
authenticated both peer ids, and the proof is useless to any other pair.

Keys never appear in a repr, a log line or an error message.

See RFC 2104 (HMAC) and RFC 5869 (key derivation).
"""

import hashlib
import hmac
import secrets
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from p2pnode.config.invitation import EXPIRY_BYTES, SECRET_BYTES, SEED_BYTES, USES, Invitation
from p2pnode.config.swarm_mode import MODELS_MODE
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.members import INVITATION_KEY_BYTES, sign_invite, swarm_id_of

KEY_BYTES = 16
EPOCH_BYTES = 4
KEYS_MAX = 8  # A member that missed more bans needs a new invitation.
KEY_ID_BYTES = 4
PROOF_BYTES = 16
RENDEZVOUS_BYTES = 20

# The role of the prover. These bytes are part of each proof.
DIALER = b"dialler"
LISTENER = b"listener"


@dataclass(frozen=True, slots=True, order=True)
class Key:
    """A swarm key. `epoch` increases with each ban."""

    epoch: int
    value: bytes = field(repr=False)

    @property
    def id(self) -> bytes:
        """A short identifier for peers that have the key."""
        return hashlib.sha256(b"p2pnode key id" + self.encode()).digest()[:KEY_ID_BYTES]

    def encode(self) -> bytes:
        return self.epoch.to_bytes(EPOCH_BYTES, "big") + self.value

    @classmethod
    def decode(cls, data: bytes) -> Key:
        """Parse the output of `encode`. Raises `ValueError` if the length is wrong."""
        if len(data) != EPOCH_BYTES + KEY_BYTES:
            raise ValueError(f"expected a key of {EPOCH_BYTES + KEY_BYTES} bytes, got {len(data)}")
        return cls(int.from_bytes(data[:EPOCH_BYTES], "big"), data[EPOCH_BYTES:])


@dataclass(frozen=True, slots=True)
class Keyring:
    """What one node knows about its swarm's secrets.

    Attributes:
        swarm: The swarm's name.
        swarm_id: The swarm's unique id.
        keys: The keys, oldest first. Empty until the node is admitted.
        invitation: The latest invitation that this node was given, to join with and to pass on.
        created: On the creator's node, the nonce that `swarm_id` was derived from.
        swarm_mode: The learning mode of all members.
        relays: The relays of the last invitation that this node was given.
    """

    swarm: str
    swarm_id: bytes
    keys: tuple[Key, ...] = ()
    invitation: Invitation | None = None
    created: bytes = b""
    swarm_mode: str = MODELS_MODE
    relays: tuple[str, ...] = ()

    def plus(self, keys: Iterable[Key]) -> Keyring:
        """Return a keyring with `keys` added, keeping the newest `KEYS_MAX`."""
        return replace(self, keys=tuple(sorted({*self.keys, *keys})[-KEYS_MAX:]))

    def new_key(self) -> Key:
        """Return a random key that is newer than all others."""
        epoch = self.keys[-1].epoch + 1 if self.keys else 1
        return Key(epoch, secrets.token_bytes(KEY_BYTES))

    @property
    def invitation_key(self) -> bytes:
        """A hash of all keys. Only a peer that has every key can compute it."""
        keys = b"".join(key.encode() for key in self.keys)
        return hashlib.sha256(b"p2pnode invitation key" + self.swarm_id + keys).digest()

    @property
    def tag(self) -> str:
        """Part of the swarm's protocol names, so that non-members cannot request them."""
        return _hash(b"p2pnode tag", self.swarm, self.swarm_id).hex()[:16]

    @property
    def rendezvous(self) -> bytes:
        """The key under which members find each other in mDNS and the DHT."""
        return rendezvous(self.swarm, self.swarm_id)

    def secret(self, invite_id: bytes, expires: int) -> bytes:
        """Derive an invitation's secret. Changing the expiry changes the secret."""
        message = b"p2pnode invitation" + invite_id + expires.to_bytes(EXPIRY_BYTES, "big")
        return hmac.digest(self.invitation_key, message, "sha256")[:SECRET_BYTES]

    def invite(
        self,
        identity: Identity,
        addresses: tuple[str, ...],
        expires: int,
        uses: int = USES,
        epoch: int = 0,
    ) -> Invitation:
        """Sign an invitation.

        Args:
            identity: The swarm's creator.
            addresses: Where the creator listens.
            expires: The expiry time in Unix seconds.
            uses: How many nodes the invitation admits.
            epoch: The roster's epoch.
        """
        seed = secrets.token_bytes(SEED_BYTES)
        invite = sign_invite(identity, self.swarm_id, seed, uses, expires, epoch)
        return Invitation(
            swarm=self.swarm,
            swarm_id=self.swarm_id,
            peer=identity.peer,
            addresses=addresses,
            expires=expires,
            seed=seed,
            secret=self.secret(invite.id, expires),
            uses=uses,
            epoch=epoch,
            signature=invite.signature,
            swarm_mode=self.swarm_mode,
        )

    def prove(self, key: bytes, role: bytes, prover: PeerId, verifier: PeerId) -> bytes:
        """Prove to `verifier` that `prover` knows `key`, a swarm key or an invitation's secret."""
        message = b"p2pnode " + role + self.swarm_id + prover + verifier
        return hmac.digest(key, message, "sha256")[:PROOF_BYTES]

    def proves(
        self, key: bytes, role: bytes, prover: PeerId, verifier: PeerId, proof: bytes
    ) -> bool:
        """Check the output of `prove`, in constant time."""
        return hmac.compare_digest(self.prove(key, role, prover, verifier), proof)


def create_keyring(identity: Identity, swarm: str, swarm_mode: str = MODELS_MODE) -> Keyring:
    """Create the keyring of a new swarm, with its first key."""
    key = Key(1, secrets.token_bytes(KEY_BYTES))
    nonce = secrets.token_bytes(INVITATION_KEY_BYTES)
    return Keyring(
        swarm, swarm_id_of(identity.peer, nonce), (key,), created=nonce, swarm_mode=swarm_mode
    )


def rendezvous(swarm: str, swarm_id: bytes = b"") -> bytes:
    """Return the key under which members find each other. An open swarm has no `swarm_id`."""
    return _hash(b"p2pnode rendezvous", swarm, swarm_id)[:RENDEZVOUS_BYTES]


def _hash(purpose: bytes, swarm: str, swarm_id: bytes) -> bytes:
    name = swarm.encode()
    return hashlib.sha256(purpose + len(name).to_bytes(2, "big") + name + swarm_id).digest()
