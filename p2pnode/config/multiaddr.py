"""Convert multiaddrs between text and bytes, and find this machine's IP addresses.

This module does not import libp2p.
"""

import socket
from contextlib import suppress
from ipaddress import ip_address, ip_network

import ifaddr
import psutil

from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode._bundled.multiaddr.exceptions import Error

EVERY_IPV4 = "/ip4/0.0.0.0/tcp/0"
EVERY_IPV6 = "/ip6/::/tcp/0"
# Reserved for documentation, so only the default route matches them.
DOCUMENTATION_IPS = {4: "192.0.2.1", 6: "2001:db8::1"}
# Sizes of TCP over IPv4 and over IPv6. Parsing a longer multiaddr can take milliseconds.
ENDPOINT_BYTES = (8, 20)

_TAILSCALE_NETWORKS = (ip_network("100.64.0.0/10"), ip_network("fd7a:115c:a1e0::/48"))
# Beginnings of interface names. Most tunnels are also recognized by their point-to-point flag.
_TUNNELS = ("wg", "tailscale", "tun", "utun", "tap", "zt", "feth", "nebula", "ham")
_MODEMS = ("ppp", "wwan", "wwp", "rmnet")  # These are point-to-point too.
_BRIDGES = ("docker", "br-", "veth", "virbr", "lxc", "lxd", "cni", "podman", "vmnet", "vboxnet")


def packed(text: str) -> bytes:
    """Return the binary form of a multiaddr, or raise `ValueError`."""
    try:
        return bytes(Multiaddr(text).to_bytes())
    except Error as error:
        raise ValueError(str(error)) from None


def unpacked(data: bytes) -> str:
    """Return the text form of a binary multiaddr, or raise `ValueError`."""
    try:
        return str(Multiaddr(data))
    except Error as error:
        raise ValueError(str(error)) from None


def endpoint(data: bytes) -> tuple[str, int] | None:
    """Return the IP address and port of a binary multiaddr; None unless it is TCP over IP."""
    if len(data) not in ENDPOINT_BYTES:
        return None
    try:
        _, family, ip, transport, port = unpacked(data).split("/")
        if family not in ("ip4", "ip6") or transport != "tcp":
            return None
        return str(ip_address(ip)), int(port)
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    """Return True if only this machine can reach `host`, an IP address or a name."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def machine_ips() -> list[str]:
    """Return the IP addresses of all of this machine's interfaces."""
    return list(_interface_by_ip())


def _interface_by_ip() -> dict[str, str]:
    return {
        entry.ip if isinstance(entry.ip, str) else entry.ip[0]: adapter.nice_name
        for adapter in ifaddr.get_adapters()
        for entry in adapter.ips
    }


def _is_tunnel(interface: str) -> bool:
    if interface.startswith(_TUNNELS):
        return True
    with suppress(OSError, KeyError):  # The interface may have just been removed.
        flags = psutil.net_if_stats()[interface].flags
        return "pointopoint" in flags and not interface.startswith(_MODEMS)
    return False


def is_vpn(host: str) -> bool:
    """Return True if `host` is an IP address of this machine in an overlay VPN.

    Carriers also use Tailscale's IPv4 range, so the interface decides if there is one. Any other
    tunnel that has the default route is this machine's uplink, and not an overlay.
    """
    try:
        ip = ip_address(host)
    except ValueError:
        return False
    interface = _interface_by_ip().get(host)
    if any(ip in network for network in _TAILSCALE_NETWORKS):
        return interface is None or _is_tunnel(interface)
    if interface is None or host == _default_route_ip(ip.version):
        return False
    return _is_tunnel(interface)


def network_ips(version: int) -> list[str]:
    """Return this machine's IPv4 or IPv6 addresses, without loopback and link-local ones.

    Invitations and peers keep only the first few. So the default route's address comes first,
    followed by those of VPNs, and the bridges of containers and virtual machines come last.
    """
    interfaces = _interface_by_ip()
    default = _default_route_ip(version)
    usable = [
        text
        for text, ip in zip(interfaces, map(ip_address, interfaces), strict=True)
        if ip.version == version and not (ip.is_loopback or ip.is_link_local)
    ]
    return sorted(
        usable, key=lambda ip: (ip != default, not is_vpn(ip), interfaces[ip].startswith(_BRIDGES))
    )


def is_bridge(host: str) -> bool:
    """Return True if `host` is this machine's address on a bridge for containers or VMs."""
    return _interface_by_ip().get(host, "").startswith(_BRIDGES)


def _default_route_ip(version: int) -> str | None:
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as udp:
        udp.connect((DOCUMENTATION_IPS[version], 9))  # This only consults the routing table.
        return str(udp.getsockname()[0])
    return None


def outward(ip: str) -> str:
    """Return the IP address at which others reach a socket that is bound to `ip`.

    For a wildcard, this is the address of the default route, or else of any interface, or loopback.
    """
    version = {"0.0.0.0": 4, "::": 6}.get(ip)  # noqa: S104 - compared, not bound
    if version is None:
        return ip
    loopback = "127.0.0.1" if version == 4 else "::1"
    return _default_route_ip(version) or next(iter(network_ips(version)), loopback)


def with_ipv6(listen: tuple[str, ...]) -> tuple[str, ...]:
    """Add IPv6 to the default listen address if the default route or the VPN has no IPv4."""
    if listen != (EVERY_IPV4,) or not (ipv6 := network_ips(6)):
        return listen
    is_vpn_ipv6_only = any(map(is_vpn, ipv6)) and not any(map(is_vpn, network_ips(4)))
    needs_ipv6 = _default_route_ip(4) is None or is_vpn_ipv6_only
    return (EVERY_IPV6, EVERY_IPV4) if needs_ipv6 else listen
