"""Convert multiaddrs between text and bytes, and find this machine's IP addresses.

This module does not import libp2p.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import ip_address

import ifaddr
from multiaddr import Multiaddr
from multiaddr.exceptions import Error

EVERY_IPV4 = "/ip4/0.0.0.0/tcp/0"
EVERY_IPV6 = "/ip6/::/tcp/0"
# Reserved for documentation, so only the default route matches them.
DOCUMENTATION_IPS = {4: "192.0.2.1", 6: "2001:db8::1"}
# Sizes of TCP over IPv4 and over IPv6. Parsing a longer multiaddr can take milliseconds.
ENDPOINT_BYTES = (8, 20)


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
    ips = (entry.ip for adapter in ifaddr.get_adapters() for entry in adapter.ips)
    return [ip if isinstance(ip, str) else ip[0] for ip in ips]


def network_ips(version: int) -> list[str]:
    """Return this machine's IPv4 or IPv6 addresses, without loopback and link-local ones."""
    ips = map(ip_address, machine_ips())
    return [
        str(ip) for ip in ips if ip.version == version and not (ip.is_loopback or ip.is_link_local)
    ]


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
    """Add IPv6 to the default listen address if this machine has no IPv4 default route."""
    needs_ipv6 = listen == (EVERY_IPV4,) and _default_route_ip(4) is None and network_ips(6)
    return (EVERY_IPV6, EVERY_IPV4) if needs_ipv6 else listen
