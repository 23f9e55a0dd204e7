"""Invitations that are well formed, but admit nobody, and fields for more of them."""

import random
from typing import Any

from p2pnode.config.invitation import Invitation, encode
from p2pnode.protocols.wire.identity import Identity, peer_from_text
from tests.support.processes import SOMEBODY

UNSIGNED: dict[str, Any] = {
    "seed": bytes(16),
    "secret": bytes(16),
    "uses": 1,
    "signature": bytes(64),
}
PEER = Identity(b"p" * 32).peer
SIGNED = random.Random(1).randbytes(64)
ONE = Invitation(
    "greenhouse",
    b"swarm-id",
    PEER,
    ("/ip4/192.0.2.7/tcp/4001",),
    1_800_000_000,
    b"sixteen is a key",
    b"sixteen secrets!",
    20,
    SIGNED,
)
INVITATION = encode(
    Invitation("greenhouse", b"swarm-id", peer_from_text(SOMEBODY), (), 2**31, **UNSIGNED)
)


def broken(text: str, width: int, separator: str) -> str:
    """Wrap the text at `width` characters, as a mail program does."""
    return separator.join(text[start : start + width] for start in range(0, len(text), width))
