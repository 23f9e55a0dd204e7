"""Fast signatures for use within one process: keyed BLAKE2b, 30 times as fast as Ed25519.

Only a key's owner signs with it, so within a run these signatures prove as much as Ed25519 does
between daemons. They have the same size and are verified as often. A signature by an unknown key
is verified with Ed25519.
"""

from hashlib import blake2b

from p2pnode.protocols.wire.identity import SIGNATURE_BYTES, Identity, PeerId, verify


class Signatures(dict[PeerId, bytes]):
    """The signing key of each peer in a run."""

    def verify(self, peer: PeerId, context: bytes, body: bytes, signature: bytes) -> bool:
        """See `identity.verify`."""
        key = self.get(peer)
        return (key is not None and signature == _signature(key, context + body)) or verify(
            peer, context, body, signature
        )


class SimulatedIdentity(Identity):
    """The identity of a simulated node."""

    __slots__ = ("_key", "_signatures")

    def __init__(self, seed: bytes, signatures: Signatures) -> None:
        super().__init__(seed)
        del self._private  # It was needed only for the peer id, and takes 500 bytes.
        self._key = seed
        self._signatures = signatures
        signatures[self.peer] = seed

    def sign(self, context: bytes, body: bytes) -> bytes:
        """See `Identity.sign`."""
        return _signature(self._key, context + body)

    def verify(self, peer: PeerId, context: bytes, body: bytes, signature: bytes) -> bool:
        """See `Identity.verify`."""
        return self._signatures.verify(peer, context, body, signature)


def _signature(key: bytes, signed: bytes) -> bytes:
    return blake2b(signed, key=key, digest_size=SIGNATURE_BYTES).digest()
