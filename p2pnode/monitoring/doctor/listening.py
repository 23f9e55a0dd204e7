"""Check the listen addresses, multicast DNS, and from where peers can dial this node.

Without a daemon, each address is bound briefly, as the daemon would bind it. With a daemon, the
check connects to it instead. NAT, relays and UPnP are covered by `running.py`, because only a
running daemon knows how others see it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import secrets
import socket
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from functools import partial

from p2pnode.config.addresses import CIRCUIT
from p2pnode.config.config import Config
from p2pnode.config.multiaddr import endpoint, is_loopback, outward, packed, with_ipv6
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.doctor.finding import Finding, FindingCode, fail, ok, unknown, warn
from p2pnode.monitoring.status import NodeStatus
from p2pnode.network.access.keyring import RENDEZVOUS_BYTES
from p2pnode.network.addresses import explain_bind_error
from p2pnode.network.dial_trace import parse_dial_target
from p2pnode.protocols.wire.identity import KEY_BYTES, PeerId

CONNECT_TIMEOUT_S = 3.0  # A working local connection takes microseconds.
MAX_IPS_SHOWN = 4
_MULTISTREAM_HEADER = b"\x13/multistream/1.0.0\n"
_WILDCARD_TO_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - compared, not bound

_Endpoint = tuple[str, int]  # An IP address and a port.


class _Scope(Enum):
    LOOPBACK = auto()
    PRIVATE = auto()
    GLOBAL = auto()


async def check_listen(config: Config, status: NodeStatus | None) -> list[Finding]:
    """Check that each listen address can be bound, or that the running daemon answers there."""
    if status is None:
        return [await _check_bindable(address) for address in config.listen]
    announced = {
        address: target for address in status.addresses if (target := _tcp_endpoint(address))
    }
    local = {address: target for address, target in announced.items() if _is_local(target[0])}
    if announced and not local:
        first = next(iter(announced))
        text = f"the daemon announces {first}, which is not an address of this machine"
        return [unknown("listen", text, about=first)]
    return [await _check_accepting(address, target) for address, target in local.items()]


async def _check_accepting(address: str, target: _Endpoint) -> Finding:
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(*target)
            writer.close()
    except OSError as error:  # Includes TimeoutError.
        reason = error.strerror or "no answer"
        text = f"the daemon should listen on {address}, but a local connection fails ({reason})"
        remedy = "check its log, and this machine's firewall"
        return fail("listen", FindingCode.NOT_LISTENING, text, remedy, about=address)
    return ok("listen", f"the daemon listens on {address}", about=address)


async def _check_bindable(address: str) -> Finding:
    failure = partial(fail, "listen", about=address)
    address_hint = "use /ip4/0.0.0.0/tcp/4001, or another IP address and TCP port"
    target = _tcp_endpoint(address)
    if target is None:
        return failure(ErrorCode.INVALID_ADDRESS, f"can't listen on {address}", address_hint)
    ip, port = target
    try:
        with socket.socket(_family(ip)) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # As the daemon does.
            if listener.family == socket.AF_INET6:
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            listener.bind(target)
            listener.listen()
    except OSError as error:
        text, remedy = explain_bind_error(address, error)
        if error.errno != errno.EADDRINUSE:
            return failure(FindingCode.CANNOT_BIND, text, remedy)
        text = f"port {port} of {address} is in use by another"
        if await _speaks_libp2p(ip, port):
            text += " libp2p program, perhaps a second p2pnode"
            return failure(FindingCode.PORT_USED_BY_LIBP2P, text, remedy)
        return failure(FindingCode.PORT_IN_USE, f"{text} program", remedy)
    except (OverflowError, UnicodeError) as error:
        text = f"can't listen on {address} ({error})"
        return failure(ErrorCode.INVALID_ADDRESS, text, address_hint)
    port_name = "a free port" if port == 0 else f"port {port}"
    return ok("listen", f"{address} can be bound, on {port_name}", about=address)


async def _speaks_libp2p(ip: str, port: int) -> bool:
    host = _WILDCARD_TO_LOOPBACK.get(ip, ip)
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(host, port)
            with contextlib.closing(writer):
                writer.write(_MULTISTREAM_HEADER)
                return await reader.readexactly(len(_MULTISTREAM_HEADER)) == _MULTISTREAM_HEADER
    except (OSError, asyncio.IncompleteReadError):
        return False


async def check_mdns(config: Config) -> list[Finding]:
    """Check that this machine receives its own multicast DNS announcements.

    This does not show whether a switch or an access point forwards them.
    """
    if not config.mdns:
        return [ok("mdns", "discovery on the local network is disabled (mdns = false)")]
    from p2pnode.network.discovery.mdns import Mdns, MdnsError

    ips = map(outward, _ips(with_ipv6(config.listen)))
    addresses = [
        f"/ip{ipaddress.ip_address(ip).version}/{ip}/tcp/0" for ip in ips if not is_loopback(ip)
    ]
    join_hint = "or join with the other node's invitation"
    if not addresses:
        text = "this node has no address on a local network, so it can't discover nearby nodes"
        remedy = f"connect to a network and listen there, {join_hint}"
        return [warn("mdns", FindingCode.NO_LOCAL_NETWORK, text, remedy)]
    # A random identity and swarm keep real nodes from reacting to the announcement.
    mdns = Mdns(
        PeerId(secrets.token_bytes(KEY_BYTES)),
        secrets.token_bytes(RENDEZVOUS_BYTES),
        lambda: addresses,
    )
    try:
        async with mdns.announced(lambda found: None) as interfaces:
            return [ok("mdns", f"multicast DNS works on {', '.join(interfaces)}")]
    except MdnsError as error:
        text = f"nearby nodes can't be discovered: {error}"
        return [warn("mdns", FindingCode.MDNS_FAILING, text, join_hint)]


def check_reach(
    config: Config, status: NodeStatus | None, targets: Sequence[str]
) -> Iterator[Finding]:
    """Infer from this machine's addresses whether the peers at `targets` can dial it."""
    if config.announce:
        announced = ", ".join(config.announce)
        yield ok("reach", f"this node announces {announced} instead of its listen addresses")
        return
    # A daemon that is starting has no addresses yet.
    addresses = status.addresses if status and status.addresses else with_ipv6(config.listen)
    ips = list(dict.fromkeys(map(outward, _ips(addresses))))
    scopes = {_ip_scope(ip) for ip in ips}
    remote = next((peer for peer in targets if _target_scope(peer) is not _Scope.LOOPBACK), None)
    shown = ", ".join(ips[:MAX_IPS_SHOWN])
    if scopes <= {_Scope.LOOPBACK}:
        text = "only programs on this machine can reach this node: it listens on loopback"
        if remote:
            text += f", so {remote} can't dial it"
        remedy = "set `listen` to /ip4/0.0.0.0/tcp/4001"
        yield warn("reach", FindingCode.LOOPBACK_ONLY, text, remedy)
    elif _Scope.GLOBAL in scopes:
        text = f"this node has public addresses ({shown}); only a firewall could block peers"
        yield ok("reach", text)
    else:
        text = f"peers can dial this node only from its own network ({shown})"
        remedy = "unless UPnP works, forward and announce a port, or name a relay in `via`"
        if remote and _target_scope(remote) is _Scope.GLOBAL:
            yield warn("reach", FindingCode.LOCAL_NETWORK_ONLY, text, remedy)
        else:
            yield ok("reach", text, remedy)


def is_own_network_address(address: str) -> bool:
    """Return True if a multiaddr has one of this machine's IP addresses, other than loopback."""
    return any(not is_loopback(ip) and _is_local(ip) for ip in _ips([address]))


def _tcp_endpoint(address: str) -> _Endpoint | None:
    """Return the endpoint of a multiaddr, or None if it is relayed or not TCP over IP."""
    try:
        return None if CIRCUIT in address else endpoint(packed(address.partition("/p2p/")[0]))
    except ValueError:
        return None


def _ips(addresses: Iterable[str]) -> list[str]:
    return [target[0] for target in map(_tcp_endpoint, addresses) if target]


def _is_local(ip: str) -> bool:
    """Return True if this machine has `ip`. An announced address may be a router's."""
    try:
        with socket.socket(_family(ip), socket.SOCK_DGRAM) as test_socket:
            test_socket.bind((ip, 0))
    except (OSError, UnicodeError):
        return False
    return True


def _family(ip: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


def _ip_scope(ip: str) -> _Scope:
    if is_loopback(ip):
        return _Scope.LOOPBACK
    return _Scope.GLOBAL if ipaddress.ip_address(ip).is_global else _Scope.PRIVATE


def _target_scope(address: str) -> _Scope:
    if target := _tcp_endpoint(address):
        return _ip_scope(target[0])
    # A DNS name or a relay is probably remote. An invalid address should raise no warning here.
    return _Scope.GLOBAL if parse_dial_target(address) else _Scope.LOOPBACK
