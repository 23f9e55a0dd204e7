"""The parts of the wire format that are not frames: invitations, handshakes and model encodings."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256

import torch

from p2pnode.config import invitation
from p2pnode.config.swarm_mode import SwarmMode
from p2pnode.network.access.credentials import Credentials, InvitationProof
from p2pnode.network.access.keyring import KEY_ID_BYTES, PROOF_BYTES, Key
from p2pnode.network.libp2p.links.handshake import LinkHello, link_protocols
from p2pnode.protocols.encoding import encoding_named, with_encoding
from p2pnode.protocols.encoding.tensors import schema_of
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.members import sign_invite, sign_ticket
from p2pnode.protocols.wire.messages import CloseReason, Contact, RecordKind
from tests.golden import ADDRESSES, KEY, PEER, SWARM_ID

SEED = bytes(range(16))
INVITE = sign_invite(KEY, SWARM_ID, SEED, 20, 1_900_000_000)


def payloads() -> Iterator[str]:
    yield from link_protocols("")
    yield from link_protocols("tag")
    for member in (*CloseReason, *RecordKind):
        yield f"{type(member).__name__}.{member.name}\t{member.value}"
    yield f"link hello\t{_link_hello().encode().hex()}"
    for mode in ("models", "modest", "scalars", "sparse"):
        yield f"invitation {mode}\t{invitation.encode(_invitation(mode))}"
    yield from _model_digests()


def _link_hello() -> LinkHello:
    ticket = sign_ticket(SEED, SWARM_ID, PEER, KEY.peer)
    credentials = Credentials(
        proofs={b"i" * KEY_ID_BYTES: b"p" * PROOF_BYTES},
        invitation=InvitationProof(INVITE, ticket, b"q" * PROOF_BYTES),
        keys=(Key.decode(bytes(range(20))),),
    )
    return LinkHello(SEED, number=7, credentials=credentials.encode(), upload=8, download=9)


def _invitation(mode: str) -> invitation.Invitation:
    return invitation.Invitation(
        swarm="golden",
        swarm_id=SWARM_ID,
        peer=KEY.peer,
        addresses=ADDRESSES[:1],
        expires=INVITE.expires,
        seed=SEED,
        secret=b"s" * 16,
        uses=INVITE.uses,
        signature=INVITE.signature,
        swarm_mode=SwarmMode(mode, 0),
        relays=(f"/dns4/example.org/tcp/4001/p2p/{peer_text(PEER)}",),
        members=(Contact(PEER, ("/ip6/::1/tcp/4002",)),),
        has_vpn_address=True,
    )


def _model_digests() -> Iterator[str]:
    schema = schema_of(torch.nn.Linear(128, 64, bias=False))
    # Multiples of 1/64 are exact on every platform.
    weight = (torch.arange(64 * 128) * 37 % 255 - 127) / 64
    for name in ("plain", "bf16", "int8", "int4"):
        pieces = encoding_named(name).encode(schema, {"weight": weight.view(64, 128)})
        data = b"".join(bytes(piece) for piece in pieces)
        yield f"schema {name}\t{with_encoding(schema.digest, name).hex()}"
        yield f"model {name}\t{len(data)} bytes, SHA-256 {sha256(data).hexdigest()}"
