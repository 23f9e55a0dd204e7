"""Create the strings that a member shares with a newcomer.

Only the swarm's creator signs invitations. Their addresses are not signed, so any other member can
pass an invitation on with its own addresses.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

from p2pnode.config.invitation import (
    LIFE_S,
    LIFE_S_MAX,
    RELAYS_MAX,
    USES,
    Invitation,
    date,
    encode,
    is_relay_address,
)
from p2pnode.config.multiaddr import is_vpn, packed
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.access.policy import Access
from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.protocols.wire.members import USES_MAX
from p2pnode.protocols.wire.messages import CIRCUIT, Contact
from p2pnode.status.network import Reach
from p2pnode.status.reach import address_host, address_reach, widest_reach


@dataclass(frozen=True, slots=True)
class Routes:
    """The ways to the swarm that an invitation can name.

    Attributes:
        addresses: This node's multiaddrs, with /p2p/.
        relays: The multiaddrs, with /p2p/, of this node's relays.
        peers: The addresses that other peers have reported, most recently reached first.
    """

    addresses: Sequence[str] = ()
    relays: Sequence[str] = ()
    peers: Sequence[Contact] = ()


def invite(access: Access, routes: Routes, seconds: float = LIFE_S, uses: int = USES) -> str:
    """Sign an invitation.

    Args:
        access: The access state of the swarm's creator.
        routes: Where a guest can find this member and others.
        seconds: How long the invitation is valid.
        uses: How many nodes the invitation admits.

    Raises:
        ConfigError: `seconds` or `uses` is out of range.
    """
    if not 1 <= seconds <= LIFE_S_MAX:
        raise ConfigError(
            f"an invitation must be valid for 1 second to {LIFE_S_MAX // 86400} days",
            code=ErrorCode.INVALID_VALUE,
            subject="--expires",
        )
    if not 1 <= uses <= USES_MAX:
        raise ConfigError(
            f"an invitation admits from 1 to {USES_MAX:,} nodes",
            code=ErrorCode.INVALID_VALUE,
            subject="--uses",
        )
    expires = int(time.time() + seconds)
    invitation = access.keyring.invite(access.identity, (), expires, uses, access.roster.epoch)
    return _encode_with_members(invitation, access, routes)


def pass_on(access: Access, routes: Routes) -> str:
    """Return the invitation that this member was given, with its own addresses.

    Raises:
        ConfigError: The member has no invitation that would admit anyone.
    """
    received = access.keyring.invitation
    if received is None:
        problem = "this member has no invitation to pass on"
    elif received.expires < time.time():
        problem = f"this member's invitation expired on {date(received.expires)}"
    elif access.roster.creator is not None and not access.roster.accepts(received.invite):
        problem = "this member's invitation is used up, or a ban has revoked it"
    else:
        invitation = replace(
            received, peer=access.peer, creator=received.invite.by, swarm_mode=access.swarm_mode
        )
        return _encode_with_members(invitation, access, routes)
    raise ConfigError(
        problem,
        "ask the swarm's creator for a new one (`p2pnode invite`)",
        code=ErrorCode.CREATOR_ONLY,
    )


def _encode_with_members(invitation: Invitation, access: Access, routes: Routes) -> str:
    invitation = _with_routes(invitation, routes)
    return encode(replace(invitation, members=_choose_members(access, invitation, routes.peers)))


def _with_routes(invitation: Invitation, routes: Routes) -> Invitation:
    """Add the inviter's addresses and relays."""
    relays = tuple(filter(is_relay_address, routes.relays))[:RELAYS_MAX]
    addresses = _rank_addresses(invitation.peer, routes.addresses, relays)
    has_vpn_address = any(is_vpn(address_host(address)) for address in addresses)
    return replace(invitation, addresses=addresses, relays=relays, has_vpn_address=has_vpn_address)


def _choose_members(
    access: Access, invitation: Invitation, peers: Sequence[Contact]
) -> tuple[Contact, ...]:
    """Return the other members that a guest could dial, those with the widest reach first."""
    is_one_machine = widest_reach(invitation.addresses) is Reach.MACHINE
    members: list[Contact] = []
    for contact in peers:
        if contact.peer not in access.roster.members:
            continue
        addresses = _rank_addresses(contact.peer, contact.addresses, invitation.relays)
        if widest_reach(addresses) is Reach.MACHINE and not is_one_machine:
            addresses = ()
        if addresses or invitation.relays:
            members.append(Contact(contact.peer, addresses))
    members.sort(key=lambda member: widest_reach(member.addresses) is not Reach.INTERNET)
    return tuple(members)


def _rank_addresses(
    peer: PeerId, addresses: Sequence[str], relays: Sequence[str]
) -> tuple[str, ...]:
    """Strip the /p2p/ part and put public addresses first. Loopback is only a last resort.

    Addresses through `relays` are left out, because a guest derives them. Private addresses keep
    the order in which their node has ranked them.
    """
    circuits = {relay + CIRCUIT for relay in relays}
    bare = (address.removesuffix(f"/p2p/{peer_text(peer)}") for address in addresses)
    usable = [address for address in bare if address not in circuits and _is_valid(address)]
    external = [address for address in usable if address_reach(address) is not Reach.MACHINE]
    return tuple(
        sorted(external or usable, key=lambda address: address_reach(address) is not Reach.INTERNET)
    )


def _is_valid(address: str) -> bool:
    """Return False for text that a peer has reported, but that is not a multiaddr."""
    try:
        return bool(packed(address))
    except ValueError:
        return False
