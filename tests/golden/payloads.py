"""The wire format outside frames: invitations, discovery, handshakes, digests and encodings."""

from collections.abc import Iterator
from hashlib import sha256

import numpy as np
import torch

from p2pnode.config import invitation
from p2pnode.loop.methods.evaluation import LocalEvaluation
from p2pnode.metadata import shared_statistics
from p2pnode.metadata.statistics import SwarmStatistics
from p2pnode.network.access.credentials import Credentials, InvitationProof
from p2pnode.network.access.keyring import (
    DIALER,
    KEY_ID_BYTES,
    LISTENER,
    PROOF_BYTES,
    Key,
    Keyring,
    rendezvous,
)
from p2pnode.network.discovery import mdns
from p2pnode.network.libp2p.links.handshake import (
    ACCEPTED,
    IN_USE,
    REFUSED,
    LinkHello,
    SideProtocol,
    link_protocols,
    side_protocol,
)
from p2pnode.network.libp2p.links.link import _pieces
from p2pnode.network.libp2p.services.dht_client import dht_key
from p2pnode.network.libp2p.services.public_dht import public_key_of
from p2pnode.protocols.api.events import Activity
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.encoding import encoding_named, with_encoding
from p2pnode.protocols.encoding.classes import class_hashes
from p2pnode.protocols.encoding.frozen import frozen_digest
from p2pnode.protocols.encoding.tensors import schema_of
from p2pnode.protocols.records.setup_mode import Statement
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.members import sign_invite, sign_ticket
from p2pnode.protocols.wire.merkle import Tree
from p2pnode.protocols.wire.messages import CloseReason, Contact, RecordKind
from tests.golden import ADDRESSES, KEY, PEER, SWARM_ID

SEED = bytes(range(16))
INVITE = sign_invite(KEY, SWARM_ID, SEED, 20, 1_900_000_000)


def payloads() -> Iterator[str]:
    yield from link_protocols("")
    yield from link_protocols("tag")
    for member in (*CloseReason, *RecordKind, *Statement):
        yield f"{type(member).__name__}.{member.name}\t{member.value}"
    for position, activity in enumerate(Activity):
        yield f"Activity.{activity.name}\t{position}"
    yield f"link hello\t{_link_hello().encode().hex()}"
    for mode in ("models", "modest", "scalars", "sparse"):
        yield f"invitation {mode}\t{invitation.encode(_invitation(mode))}"
    yield from _model_digests()
    yield from _links()
    for name, value in (_keys() | _hashes()).items():
        yield f"{name}\t{value.hex()}"
    yield from _sums()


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
        swarm_mode=mode,
        relays=(f"/dns4/example.org/tcp/4001/p2p/{peer_text(PEER)}",),
        members=(Contact(PEER, ("/ip6/::1/tcp/4002",)),),
        has_vpn_address=True,
    )


def _model_digests() -> Iterator[str]:
    schema = schema_of(torch.nn.Linear(128, 64, bias=False))
    # Multiples of 1/64 are exact on every platform.
    weight = (torch.arange(64 * 128) * 37 % 255 - 127) / 64
    for name in ("plain", "int8"):
        pieces = encoding_named(name).encode(schema, {"weight": weight.view(64, 128)})
        data = b"".join(bytes(piece) for piece in pieces)
        yield f"schema {name}\t{with_encoding(schema.digest, name).hex()}"
        yield f"model {name}\t{len(data)} bytes, SHA-256 {sha256(data).hexdigest()}"


def _links() -> Iterator[str]:
    yield from (side_protocol("tag", name) for name in SideProtocol)
    yield f"verdicts\taccepted {ACCEPTED.hex()}, refused {REFUSED.hex()}, in use {IN_USE.hex()}"
    yield f"framing\t{b''.join(_pieces([b'one', b'other'])).hex()}"


def _keys() -> dict[str, bytes]:
    """Return the values by which members find and authenticate each other."""
    key = Key(1, SEED)
    keyring = Keyring("golden", SWARM_ID, (key, Key(2, bytes(16))))
    mdns_tag = mdns.swarm_tag(keyring.rendezvous)
    return {
        "swarm digest": swarm_digest("golden"),
        "protocol tag": bytes.fromhex(keyring.tag),
        "key id": key.id,
        "invitation secret": keyring.secret(INVITE.id, INVITE.expires),
        "dialer's proof": keyring.prove(key.value, DIALER, PEER, KEY.peer),
        "listener's proof": keyring.prove(key.value, LISTENER, KEY.peer, PEER),
        f"TXT record of {mdns.SERVICE}": mdns.encode_txt_record(mdns_tag, ADDRESSES[:1]),
        "DHT key": dht_key(keyring.rendezvous),
        "DHT key of an open swarm": dht_key(rendezvous("golden")),
        "public DHT key": public_key_of(keyring.tag),
    }


def _hashes() -> dict[str, bytes]:
    tree = Tree.of(bytes(range(251)) * 4000)
    frozen = torch.nn.Embedding.from_pretrained(torch.arange(-32.0, 32.0).view(8, 8))
    return {
        "Merkle root": tree.digest,
        "Merkle proof": tree.proof(1),
        "classes": class_hashes(["cat", "dog"]),
        "frozen digest": frozen_digest(frozen),
    }


def _sums() -> Iterator[str]:
    """Describe the records of statistics that p2pnode itself publishes."""
    labels = torch.arange(20) % 2
    for task, outputs, targets in (
        ("classification", torch.eye(2)[labels], labels),
        ("regression", torch.ones(20), labels.float()),
    ):
        sums = LocalEvaluation.of(outputs, targets, loss=0.5, count=None).sums
        shapes = {name: np.shape(sums[name]) for name in sorted(sums)}
        yield f"evaluation\t{task} {shapes}"
    totals = SwarmStatistics(
        totals={"sum": torch.tensor([1.5, -2.0]).double()}, count=40, members={}
    )
    yield f"statistics\ttotals {shared_statistics._to_metadata(totals)}"
