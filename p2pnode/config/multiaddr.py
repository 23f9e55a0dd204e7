"""Multiaddrs: their conversion between text and bytes, and the addresses of this machine behind a
wildcard.

Owns the translation of their errors. Must never load libp2p itself.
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
# No machine has them, so the default route leads there.
DOCUMENTATION_IPS = {4: "192.0.2.1", 6: "2001:db8::1"}
# An IPv4 or IPv6 address and a port, with their codes; longer ones take a parser milliseconds.
ENDPOINT_BYTES = (8, 20)


def packed(text: str) -> bytes:
    """Return the binary form. Raises ValueError when `text` is no multiaddr."""
    try:
        return bytes(Multiaddr(text).to_bytes())
    except Error as error:
        raise ValueError(str(error)) from None


def unpacked(data: bytes) -> str:
    """Return the text form. Raises ValueError when `data` is no multiaddr."""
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
        return (
            (str(ip_address(ip)), int(port))
            if family in ("ip4", "ip6") and transport == "tcp"
            else None
        )
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    """Return True if only this machine can reach `host`, an IP address or a name."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def machine_ips() -> list[str]:
    """Return the IP addresses of all interfaces of this machine."""
    return [
        one.ip if isinstance(one.ip, str) else one.ip[0]
        for card in ifaddr.get_adapters()
        for one in card.ips
    ]


def network_ips(version: int) -> list[str]:
    """Return this machine's IPv4 or IPv6 addresses, without loopback and link-local ones."""
    every = map(ip_address, machine_ips())
    return [
        str(ip)
        for ip in every
        if ip.version == version and not (ip.is_loopback or ip.is_link_local)
    ]


def _default_route_ip(version: int) -> str | None:
    with (
        suppress(OSError),
        socket.socket(
            socket.AF_INET if version == 4 else socket.AF_INET6, socket.SOCK_DGRAM
        ) as one,
    ):
        # Sends nothing: it only asks the routing table.
        one.connect((DOCUMENTATION_IPS[version], 9))
        return str(one.getsockname()[0])
    return None


def outward(ip: str) -> str:
    """Return the IP address behind a listen address: for a wildcard, that of the default route,
    else any, else loopback.
    """
    version = {"0.0.0.0": 4, "::": 6}.get(ip)  # noqa: S104 - compared, not bound
    if version is None:
        return ip
    return _default_route_ip(version) or next(
        iter(network_ips(version)), "127.0.0.1" if version == 4 else "::1"
    )


def with_ipv6(listen: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses to listen on: the default one with IPv6 beside it, where IPv4 has no
    default route.
    """
    needs_ipv6 = listen == (EVERY_IPV4,) and _default_route_ip(4) is None and network_ips(6)
    return (EVERY_IPV6, EVERY_IPV4) if needs_ipv6 else listen
