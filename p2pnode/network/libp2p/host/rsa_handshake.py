"""The outbound Noise handshake with a server that has an RSA key, as most IPFS bootstrap peers do.

Members always have Ed25519 keys, and inbound handshakes accept no others (fix 14 in `host.py`). An
RSA key is parsed only if this node dialed its hash, and only if it is small. py-libp2p's own RSA
support is not used, because it has no bound on the cost of parsing. It is also left out of the
bundled copy of py-libp2p (deploy/bundle/bundling.py).

See the libp2p specifications noise and peer-ids.
"""

from hashlib import sha256

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_der_public_key

from p2pnode._bundled.libp2p.abc import IRawConnection, ISecureConn
from p2pnode._bundled.libp2p.crypto.pb.crypto_pb2 import PublicKey
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.security.noise.io import (
    NoiseHandshakeReadWriter,
    NoiseTransportReadWriter,
)
from p2pnode._bundled.libp2p.security.noise.messages import make_data_to_be_signed
from p2pnode._bundled.libp2p.security.noise.patterns import PatternXX
from p2pnode._bundled.libp2p.security.noise.pb.noise_pb2 import NoiseHandshakePayload
from p2pnode._bundled.libp2p.security.secure_session import SecureSession

SHA256_MULTIHASH = b"\x12\x20"
PAYLOAD_BYTES_MAX = 2048  # A key of 4,096 bits and its signature take 1,075 bytes.


def is_hashed(peer: ID) -> bool:
    """Return True if `peer` is the hash of a key. An Ed25519 peer id contains the key itself."""
    return peer.to_bytes().startswith(SHA256_MULTIHASH)


async def secure_rsa_server(pattern: PatternXX, raw: IRawConnection, peer: ID) -> ISecureConn:
    """Run the Noise XX handshake as the initiator. Raises `ValueError` unless `peer` responds."""
    state = pattern.create_noise_state()
    state.set_as_initiator()
    state.start_handshake()
    handshake = state.noise_protocol.handshake_state
    messages = NoiseHandshakeReadWriter(raw, state)
    await messages.write_msg(b"")
    payload = await messages.read_msg()
    static_key = pattern._get_pubkey_from_noise_keypair(handshake.rs)
    verify_payload(payload, peer, signed=make_data_to_be_signed(static_key))
    await messages.write_msg(pattern.make_handshake_payload().serialize())
    return SecureSession(
        local_peer=pattern.local_peer,
        local_private_key=pattern.libp2p_privkey,
        remote_peer=peer,
        remote_permanent_pubkey=static_key,
        is_initiator=True,
        conn=NoiseTransportReadWriter(raw, state),
    )


def verify_payload(payload: bytes, peer: ID, *, signed: bytes) -> None:
    """Raise `ValueError` unless `payload` has the RSA key of `peer` and its signature."""
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise ValueError(f"a handshake of {len(payload)} bytes")
    proof = NoiseHandshakePayload.FromString(payload)
    if SHA256_MULTIHASH + sha256(proof.identity_key).digest() != peer.to_bytes():
        raise ValueError("its key doesn't match its peer id")
    try:
        key = load_der_public_key(PublicKey.FromString(proof.identity_key).data)
        if not isinstance(key, rsa.RSAPublicKey):
            raise ValueError("its key is neither an Ed25519 nor an RSA key")
        key.verify(proof.identity_sig, signed, padding.PKCS1v15(), SHA256())
    except InvalidSignature, UnsupportedAlgorithm:
        raise ValueError("its signature is invalid") from None
