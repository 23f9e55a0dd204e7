"""Determine where an invitation can be used, and explain it to the users on both sides.

The verdict comes from the addresses alone, so a firewall can still block an invitation that reaches
the internet. A guest is therefore warned only when its dials fail; the inviter is warned at once.
"""

from collections.abc import Collection, Iterable
from ipaddress import ip_address
from typing import Any

from p2pnode.config.addresses import is_on_public_network
from p2pnode.config.invitation import Invitation, decode
from p2pnode.config.public_network import OPT_IN_HINT
from p2pnode.errors import with_hints
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.protocols.wire.quoting import quote
from p2pnode.status.network import Reach

NAMED_MAX = 8  # Addresses in one message.
ACROSS_NETWORKS = "a VPN, a forwarded port, or a relay (`p2pnode relay`, and the setting `via`)"

_LOCAL_DOMAINS = (".local", ".lan", ".home.arpa", ".internal")
_TAILSCALE_DOMAIN = ".ts.net"
_PLACES = {
    Reach.MACHINE: "on the inviter's machine",
    Reach.LOCAL: "in the inviter's local network",
    Reach.VPN: "in the inviter's VPN or local network",
    Reach.PUBLIC_NETWORK: "through the public libp2p network, or in the inviter's own network",
}


def address_host(address: str) -> str:
    """Return the first IP address or name in a multiaddr, or an empty string."""
    return "".join(address.split("/")[2:3])


def address_reach(address: str) -> Reach:
    """Return from where a multiaddr can be dialed. For a relayed one, that depends on the relay."""
    if is_on_public_network(address):
        return Reach.PUBLIC_NETWORK
    host = address_host(address)
    try:
        ip = ip_address(host)
    except ValueError:
        return _name_reach(host.lower().removesuffix("."))
    if ip.is_loopback:
        return Reach.MACHINE
    return Reach.INTERNET if ip.is_global else Reach.LOCAL


def _name_reach(name: str) -> Reach:
    if name == "localhost":
        return Reach.MACHINE
    if name.endswith(_TAILSCALE_DOMAIN):
        return Reach.VPN
    is_local = "." not in name or name.endswith(_LOCAL_DOMAINS)
    return Reach.LOCAL if is_local else Reach.INTERNET


def widest_reach(addresses: Iterable[str]) -> Reach:
    """Return the widest reach of any of these multiaddrs."""
    return max(map(address_reach, addresses), key=lambda reach: reach.width, default=Reach.NOWHERE)


def invitation_reach(invitation: Invitation) -> Reach:
    """Return from where a guest can dial at least one member that the invitation names."""
    reach = widest_reach(invitation.join)
    return Reach.VPN if reach is Reach.LOCAL and invitation.has_vpn_address else reach


def inviter_warning(invitation: Invitation) -> str | None:
    """Return the warning to print with an invitation, or None if it reaches the internet."""
    reach = invitation_reach(invitation)
    if reach is Reach.INTERNET:
        return None
    if reach is Reach.NOWHERE:
        return with_hints("this invitation names no address", "start the node, and invite again")
    if reach is Reach.PUBLIC_NETWORK:
        return "a guest outside your own network must also turn on `public_network`"
    if reach is Reach.MACHINE:
        addresses = list_endpoints(invitation.join)
        return with_hints(
            f"this invitation works only on this machine ({addresses})",
            "for other machines, listen on /ip4/0.0.0.0/tcp/0 in a network, and invite again",
        )
    place = "your VPN or local network" if reach is Reach.VPN else "your local network"
    return with_hints(
        f"this invitation works only in {place}", f"for other networks, use {ACROSS_NETWORKS}"
    )


def describe_limit(reach: Reach) -> str | None:
    """Return where a guest can use an invitation, or None if it can do so anywhere."""
    if reach is Reach.NOWHERE:
        return "the invitation names no address"
    return f"the invitation works only {_PLACES[reach]}" if reach in _PLACES else None


def guest_hints(reach: Reach, *, uses_public_network: bool) -> tuple[str, ...]:
    """Return what a guest can do if no member responds at the addresses of its invitation."""
    is_running = "check that the inviter or another member is running"
    match reach:
        case Reach.PUBLIC_NETWORK:
            return (is_running if uses_public_network else OPT_IN_HINT,)
        case Reach.INTERNET:
            return is_running, "then check that no firewall blocks these addresses"
        case Reach.NOWHERE:
            return is_running, "if one is, ask for a new invitation"
        case Reach.MACHINE:
            listen = "if it is elsewhere, have it listen on /ip4/0.0.0.0/tcp/0 and invite again"
            return is_running, listen
        case Reach.VPN:
            return "connect this machine to that VPN", f"then {is_running}"
    return (
        is_running,
        f"if you are in another network, ask the inviter for {ACROSS_NETWORKS}",
    )


def describe_no_response(
    invitation: Invitation, *, uses_public_network: bool, reasons: Collection[str] = ()
) -> str:
    """Return the message for a guest whose dials have all failed."""
    reach = invitation_reach(invitation)
    problem = f"no member responds at {list_endpoints(invitation.join) or 'any address'}"
    if reasons:
        problem += f" ({'; '.join(sorted(set(reasons)))})"
    if limit := describe_limit(reach):
        problem += f", and {limit}"
    return with_hints(problem, *guest_hints(reach, uses_public_network=uses_public_network))


def list_endpoints(addresses: Iterable[str]) -> str:
    """Return the hosts and ports in multiaddrs, for a message."""
    endpoints = list(dict.fromkeys(map(_endpoint, addresses)))
    omitted = len(endpoints) - NAMED_MAX
    return ", ".join(endpoints[:NAMED_MAX]) + (f" and {omitted} more" if omitted > 0 else "")


def _endpoint(address: str) -> str:
    match address.split("/"):
        case ["", family, host, "tcp", port, *_]:
            shown_host = f"[{quote(host)}]" if family == "ip6" else quote(host)
            endpoint = f"{shown_host}:{quote(port)}"
            return f"the relay {endpoint}" if CIRCUIT in address else endpoint
    return "the public network" if is_on_public_network(address) else quote(address)


def invitation_document(text: str) -> dict[str, Any]:
    """Return an invitation as `p2pnode invite --json` prints it."""
    invitation = decode(text)
    return {
        "invitation": text,
        "swarm": invitation.swarm,
        "expires": invitation.expires,
        "uses": invitation.uses,
        "addresses": list(invitation.join),
        "relays": list(invitation.relays),
        "reach": invitation_reach(invitation).value,
        "warning": inviter_warning(invitation),
    }
