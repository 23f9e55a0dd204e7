"""TODO."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from p2pnode.config.invitation import (
    LIFE_S,
    LIFE_S_MAX,
    USES,
    Invitation,
    decode,
    encode,
)
from p2pnode.errors import ConfigError
from p2pnode.network.access.policy import Access
from p2pnode.network.addresses import LOOPBACK
from p2pnode.protocols.wire.members import USES_MAX


def invite(
    access: Access, addresses: Sequence[str], seconds: float = LIFE_S, uses: int = USES
) -> str:
    """Return a fresh invitation by a member. `addresses`: ours, from the transport.

    Raises ConfigError for an invalid lifetime or number of uses, and if this node may invite no
    more nodes.
    """
    if not 1 <= seconds <= LIFE_S_MAX:
        raise ConfigError(
            f"an invitation lasts from a second to {LIFE_S_MAX // 86_400} days; choose another "
            "--expires"
        )
    if not 1 <= uses <= USES_MAX:
        raise ConfigError(
            f"an invitation admits from 1 to {USES_MAX:,} nodes; choose another --uses"
        )
    one = access.keyring.invite(
        access.identity, _given(addresses), int(time.time() + seconds), uses
    )
    if access.peer in access.roster.members and not access.roster.has_room(one.invite):
        raise ConfigError(
            "the invitation by which this node came has admitted as many as it may, with those "
            "whom they invited; let the member who made it invite the newcomer (`p2pnode invite "
            "--uses`)"
        )
    return encode(one)


def invitation_document(text: str) -> dict[str, Any]:
    """Return an invitation as `p2pnode invite --json` prints it."""
    one = decode(text)
    return {
        "invitation": text,
        "swarm": one.swarm,
        "expires": one.expires,
        "uses": one.uses,
        "addresses": list(one.addresses),
    }


def address_string(access: Access, addresses: Sequence[str]) -> str:
    """Return the string without a secret, for a peer that was allowed by peer id."""
    ring = access.keyring
    return encode(
        Invitation(
            ring.swarm, ring.swarm_id, access.peer, _given(addresses), 0, swarm_mode=ring.swarm_mode
        )
    )


def _given(addresses: Sequence[str]) -> tuple[str, ...]:
    """Return our addresses without their /p2p/ end: those hard to reach come last, loopback only if
    there is no other.
    """
    bare = [address.rpartition("/p2p/")[0] for address in addresses]
    home = ("/ip4/10.", "/ip4/192.168.", "/ip4/172.", "/ip4/169.254.", "/ip6/fe80:", "/ip6/fd")
    far = [address for address in bare if not address.startswith(LOOPBACK)]
    return tuple(sorted(far or bare, key=lambda address: address.startswith(home)))
