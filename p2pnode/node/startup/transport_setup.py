"""Create and start a node's transport.

If the config allows any port, the node reuses the port of its last start, so that an address that
someone has written down stays valid. If that port is taken, the node picks another.
"""

import logging
import re
import socket
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from p2pnode.config.config import Config
from p2pnode.config.multiaddr import EVERY_IPV6, network_ips, with_ipv6
from p2pnode.errors import ConfigError, TransportError, with_hints
from p2pnode.network.admission import AdmissionCheck, OpenAdmission
from p2pnode.network.limits import TransportLimits
from p2pnode.network.transport import OnEvent, Transport
from p2pnode.node.startup.background_import import import_in_thread
from p2pnode.storage.store import Store

log = logging.getLogger(__name__)

TransportFactory = Callable[[bytes, AdmissionCheck], Transport]

QUEUE_S = 2.0  # A peer's bulk queue holds this much upload time. It is refilled every 50 ms.
_PORT_NOTE = "listen port"
_ANY_PORT = re.compile(r"/(tcp|udp)/0(?=/|$)")
_PORT = re.compile(r"/(?:tcp|udp)/(\d+)")


async def start_transport(
    config: Config,
    store: Store,
    factory: TransportFactory | None,
    admission: AdmissionCheck,
    on_event: OnEvent,
) -> Transport:
    """Start the transport that `factory` creates, or else libp2p.

    Raises:
        ConfigError: The transport can't listen.
    """
    if factory is not None:
        transport = factory(store.seed, admission)
        await transport.start(on_event)
        return transport

    listen = with_ipv6(config.listen)
    # If IPv6 was added, choose the port here, so that IPv4 and IPv6 use the same.
    port = store.note(_PORT_NOTE) or ("0" if listen == config.listen else _free_port())
    preferred = tuple(_ANY_PORT.sub(rf"/\1/{port}", address) for address in listen)
    try:
        transport = await _start_libp2p(config, store, preferred, admission, on_event)
    except (ConfigError, TransportError) as error:
        if preferred == listen:
            raise
        # If this fails too, the port wasn't the cause.
        transport = await _start_libp2p(config, store, listen, admission, on_event)
        log.info("the port of the last start is unavailable (%s); using another port", error)
    if _ANY_PORT.search(" ".join(listen)):
        _save_port(store, transport)
    _warn_if_unreachable(listen)
    return transport


def _save_port(store: Store, transport: Transport) -> None:
    # Use a local address, because an advertised one may have a router's or a relay's port.
    match = _PORT.search(next(iter(transport.local_addresses), ""))
    if match is not None and match[1] != store.note(_PORT_NOTE):
        with suppress(sqlite3.Error):
            store.put_note(_PORT_NOTE, match[1])


def _warn_if_unreachable(listen: tuple[str, ...]) -> None:
    listens_on_ipv4_only = all(address.startswith("/ip4/0.0.0.0/") for address in listen)
    if listens_on_ipv4_only and network_ips(6) and not network_ips(4):
        problem = "no other machine can reach this node, because this machine has only IPv6"
        log.warning("%s", with_hints(problem, f"listen on {EVERY_IPV6}"))


def _free_port() -> str:
    with socket.create_server(("", 0)) as any_port:
        return str(any_port.getsockname()[1])


async def _start_libp2p(
    config: Config,
    store: Store,
    listen: tuple[str, ...],
    admission: AdmissionCheck,
    on_event: OnEvent,
) -> Transport:
    await import_in_thread("p2pnode.network.libp2p.transport")
    from p2pnode.network.libp2p.transport import Libp2pTransport, Reachability

    reachability = Reachability(
        config.announce, config.via, config.relay, config.upnp, bootstrap=config.bootstrap_peers
    )
    transport = Libp2pTransport(
        store.seed,
        listen,
        reachability,
        limits=limits_for(config, admission),
        admission=admission,
        rates=config.rates,
    )
    await transport.start(on_event)
    return transport


def limits_for(config: Config, admission: AdmissionCheck) -> TransportLimits:
    """Return the transport's limits.

    A slow upload gets short queues, because queued frames can't be withdrawn and delay other peers.
    Windows stay small on a small board, and in an open swarm, where anyone could fill them.
    """
    limits = TransportLimits()
    if config.limits == "edge" or isinstance(admission, OpenAdmission):
        limits = replace(limits, bulk_window_bytes_max=limits.stream_window_bytes_max)
    if not config.rates.upload:
        return limits
    queue = max(
        2 * limits.bulk_frame_bytes_max,
        min(limits.bulk_queue_bytes_max, int(config.rates.upload * QUEUE_S)),
    )
    return replace(limits, bulk_queue_bytes_max=queue)
