"""Create the strings that a member shares with a newcomer."""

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
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.access.policy import Access
from p2pnode.network.addresses import LOOPBACK
from p2pnode.protocols.wire.members import USES_MAX

_PRIVATE_PREFIXES = (
    "/ip4/10.",
    "/ip4/192.168.",
    "/ip4/172.",
    "/ip4/169.254.",
    "/ip6/fe80:",
    "/ip6/fd",
)


def invite(
    access: Access, addresses: Sequence[str], seconds: float = LIFE_S, uses: int = USES
) -> str:
    """Create an invitation.

    Args:
        access: The access state of the inviting member.
        addresses: The member's multiaddrs, with /p2p/.
        seconds: How long the invitation is valid.
        uses: How many nodes the invitation admits.

    Raises:
        ConfigError: `seconds` or `uses` is out of range, or this node may invite no more nodes.
    """
    if not 1 <= seconds <= LIFE_S_MAX:
        raise ConfigError(
            f"an invitation lasts from a second to {LIFE_S_MAX // 86_400} days; choose another "
            "--expires",
            code=ErrorCode.INVALID_VALUE,
            subject="--expires",
        )
    if not 1 <= uses <= USES_MAX:
        raise ConfigError(
            f"an invitation admits from 1 to {USES_MAX:,} nodes; choose another --uses",
            code=ErrorCode.INVALID_VALUE,
            subject="--uses",
        )
    expires = int(time.time() + seconds)
    invitation = access.keyring.invite(access.identity, _rank_addresses(addresses), expires, uses)
    if access.peer in access.roster.members and not access.roster.has_room(invitation.invite):
        raise ConfigError(
            "the invitation that this node joined with is used up, counting the nodes that its "
            "users invited; ask the member who created it to invite the newcomer (`p2pnode invite "
            "--uses`)",
            code=ErrorCode.INVITATION_USED_UP,
        )
    return encode(invitation)


def invitation_document(text: str) -> dict[str, Any]:
    """Return an invitation as `p2pnode invite --json` prints it."""
    invitation = decode(text)
    return {
        "invitation": text,
        "swarm": invitation.swarm,
        "expires": invitation.expires,
        "uses": invitation.uses,
        "addresses": list(invitation.addresses),
    }


def address_string(access: Access, addresses: Sequence[str]) -> str:
    """Return a join string without a secret, for a peer that was allowed by its peer id."""
    ring = access.keyring
    invitation = Invitation(
        swarm=ring.swarm,
        swarm_id=ring.swarm_id,
        peer=access.peer,
        addresses=_rank_addresses(addresses),
        expires=0,
        swarm_mode=ring.swarm_mode,
    )
    return encode(invitation)


def _rank_addresses(addresses: Sequence[str]) -> tuple[str, ...]:
    """Strip the /p2p/ part and put public addresses first. Loopback is only a last resort."""
    bare = [address.rpartition("/p2p/")[0] for address in addresses]
    external = [address for address in bare if not address.startswith(LOOPBACK)]
    return tuple(
        sorted(external or bare, key=lambda address: address.startswith(_PRIVATE_PREFIXES))
    )
