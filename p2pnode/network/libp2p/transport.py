"""The asyncio side of the libp2p transport.

This module validates addresses, queues frames and emits events. It reaches trio only through
`TrioThread`. The trio side is in `links/engine.py` (which peers get a link), `links/link.py`
(frames over streams) and `host/` (fixes to py-libp2p).
"""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode._bundled.multiaddr.exceptions import Error as MultiaddrError
from p2pnode.config.addresses import is_on_public_network
from p2pnode.config.multiaddr import is_bridge, network_ips
from p2pnode.config.rates import Rates
from p2pnode.errors import ConfigError, ErrorCode, TransportError
from p2pnode.network.addresses import LISTEN_EXAMPLE
from p2pnode.network.admission import AdmissionCheck, OpenAdmission
from p2pnode.network.libp2p.host.host import get_yamux
from p2pnode.network.libp2p.host.shaping import ByteMeter
from p2pnode.network.libp2p.host.trio_thread import BridgeClosed, Mailbox, TrioThread
from p2pnode.network.libp2p.initial_weights import fetch_over_link, serve_initial_weights
from p2pnode.network.libp2p.links.engine import Engine, Service
from p2pnode.network.libp2p.links.link import PeerLink
from p2pnode.network.libp2p.links.state import EngineEvent
from p2pnode.network.libp2p.services.autonat import AutoNat
from p2pnode.network.libp2p.services.dht_client import DhtClient
from p2pnode.network.libp2p.services.hole_punching import HolePuncher
from p2pnode.network.libp2p.services.limited_circuits import LimitedCircuits
from p2pnode.network.libp2p.services.public_network import PublicNetwork
from p2pnode.network.libp2p.services.relay_client import (
    CircuitLimited,
    RelayClient,
    RelayUnavailable,
)
from p2pnode.network.libp2p.services.relay_server import RelayLimits, RelayServer
from p2pnode.network.libp2p.services.upnp import PortMapping
from p2pnode.network.limits import TransportLimits, check_frame
from p2pnode.network.open_files import raise_file_limit
from p2pnode.network.traffic import DataCap, Flow, Traffic
from p2pnode.network.transport import FetchResult, OnEvent, Transport, WeightsRequest
from p2pnode.protocols.api.events import Frame, PeerDown, PeerUp, Reachable
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_from_text, peer_text
from p2pnode.status.link_failures import LinkFailure
from p2pnode.status.network import FailedDial, NatStatus

# To bind the listeners. This usually takes milliseconds, but can take 10 s on a busy machine.
START_S_MAX = 30.0
# For the first relay reservation, so that the address printed at startup can be dialed.
FIRST_RELAY_S_MAX = 10.0
STOP_S_MAX = 4.5  # Send queued frames (2 s), then close connections and host (1 s each).

WILDCARDS = ("/ip4/0.0.0.0/", "/ip6/::/")
# Per peer. A full queue drops its oldest frame, because the newest state matters most.
CONTROL_QUEUE_FRAMES_MAX = 256

_thread_numbers = itertools.count(1)

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Reachability:
    """How peers outside the local network can reach this node.

    Attributes:
        announce: Multiaddrs to advertise instead of the listen addresses, for example behind NAT.
        via: Multiaddrs, with /p2p/, of public relays to use.
        relay: Whether to serve as a relay for any peer.
        upnp: Whether to ask the router for a port mapping.
        bootstrap: Multiaddrs of servers of the public libp2p network. Without any, that network is
            never contacted.
        relay_limits: How much peers may use this node if it is a relay.
    """

    announce: Sequence[str] = ()
    via: Sequence[str] = ()
    relay: bool = False
    upnp: bool = False
    bootstrap: Sequence[str] = ()
    relay_limits: RelayLimits = field(default_factory=RelayLimits)


class Libp2pTransport(Transport):
    """A `Transport` over TCP, Noise and Yamux.

    Args:
        identity_seed: The 32-byte seed of this node's Ed25519 key.
        listen: Multiaddrs of the form /ip4/…/tcp/… or /ip6/…/tcp/…. Port 0 picks a free port.
        reachability: How distant peers can reach this node.
        limits: Limits on frames, dials, connections and streams.
        admission: Decides which peers may have a link. By default, every peer may.
        rates: Upload and download limits.

    Raises:
        ConfigError: An address is invalid.
    """

    def __init__(
        self,
        identity_seed: bytes,
        listen: Sequence[str] = ("/ip4/127.0.0.1/tcp/0",),
        reachability: Reachability | None = None,
        *,
        limits: TransportLimits | None = None,
        admission: AdmissionCheck | None = None,
        rates: Rates | None = None,
    ) -> None:
        reachability = reachability or Reachability()
        self.peer = Identity(identity_seed).peer
        self._limits = limits or TransportLimits()
        self._admission = admission or OpenAdmission()
        self._listen = [_parse_listen_address(text) for text in listen]
        self._announce = [
            _parse_announce_address(text, self.peer) for text in reachability.announce
        ]
        self._upnp = reachability.upnp
        self._thread = TrioThread(f"libp2p-{next(_thread_numbers)}")
        self._events = Mailbox(self._wake_asyncio)  # From trio to asyncio.
        self._calls = Mailbox(self._thread.post)  # From asyncio to trio.
        self._engine = Engine(
            identity_seed,
            limits=self._limits,
            admission=self._admission,
            meter=ByteMeter(rates),
            emit=lambda event: self._events.post(self._on_trio_event, event),
            wake_soon=self._calls.post,
            on_bulk_room=lambda peer: self._events.post(self._on_bulk_room, peer),
            dial_circuit=self._dial_circuit,
        )
        self._add_services(reachability, tag=self._admission.tag)
        if not isinstance(self._admission, OpenAdmission):
            self._services.append(
                partial(serve_initial_weights, self._engine, self._admission, lambda: self.offer)
            )
        self._mapping: PortMapping | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._engine_task: asyncio.Task[None] | None = None
        self._addresses: tuple[str, ...] = ()
        self._links: dict[PeerId, PeerLink] = {}

    async def start(self, on_event: OnEvent) -> None:
        if self._loop is not None:
            raise TransportError("this transport was started before", "create a new one")
        raise_file_limit(self._limits)
        self._loop = asyncio.get_running_loop()
        self._on_event = on_event
        try:
            await self._start_engine()
        except BaseException:  # This includes cancellation.
            await self.stop()
            raise

    async def _start_engine(self) -> None:
        await self._thread.start()
        serving = self._thread.call(self._engine.serve, self._listen, self._services)
        self._engine_task = asyncio.create_task(serving)
        listening = asyncio.create_task(self._thread.call(self._engine.listening.wait))
        try:
            await asyncio.wait(
                (listening, self._engine_task),
                timeout=START_S_MAX,
                return_when=asyncio.FIRST_COMPLETED,
            )
        finally:
            listening.cancel()
        if not self._engine.listening.is_set():
            failure = self._engine_task.exception() if self._engine_task.done() else None
            if isinstance(failure, ConfigError):
                raise failure
            raise TransportError(
                "libp2p did not start: run again with LIBP2P_DEBUG=DEBUG to see why"
            ) from failure
        initial = (*self._nat.lookup_addresses, *self._direct_addresses())
        self._addresses = self._addresses or self._with_peer_id(initial)
        self._map_port()
        if self._via:
            with contextlib.suppress(TimeoutError, BridgeClosed):
                async with asyncio.timeout(FIRST_RELAY_S_MAX):
                    await self._thread.call(self._nat.relays_tried.wait)

    def _add_services(self, reachability: Reachability, *, tag: str) -> None:
        """Create the relay client and server, AutoNAT, hole punching and the DHT."""
        engine = self._engine
        is_relay = reachability.relay
        self._via = tuple(map(_parse_relay_address, reachability.via))
        relay_client = RelayClient(engine)
        self._relay_client = relay_client
        self._nat = AutoNat(
            engine,
            relay_client,
            direct=self._direct_addresses,
            via=self._via,
            is_relay=is_relay,
            uses_public_network=bool(reachability.bootstrap),
        )
        self._circuits = LimitedCircuits(engine, relay_client, tag)
        self._services: list[Service] = [self._circuits.run]
        self._public: PublicNetwork | None = None
        if reachability.bootstrap:
            self._public = PublicNetwork(
                engine, self._nat, self._circuits, bootstrap=reachability.bootstrap, tag=tag
            )
            self._services.append(self._public.run)
        self._hole_puncher = HolePuncher(engine, relay_client, self._nat.reachable)
        self._dht = DhtClient(engine, self._via, lambda: self.addresses, serves=is_relay)
        self._services += [relay_client.run, self._nat.run, self._hole_puncher.run, self._dht.run]
        self._relay: RelayServer | None = None
        if is_relay:
            limits = reachability.relay_limits
            self._relay = RelayServer(engine, lambda: self.addresses, limits)
            self._services.append(self._relay.run)

    async def _dial_circuit(self, address: str, peer: ID) -> SwarmConn:
        """Connect through a relay, or with its help if it is too limited. Runs in trio."""
        if is_on_public_network(address):
            if self._public is None:
                raise RelayUnavailable(LinkFailure.NEEDS_PUBLIC_NETWORK)
            return await self._public.dial(peer)
        try:
            return await self._relay_client.dial_circuit(address, peer)
        except CircuitLimited:
            return await self._circuits.dial([address], peer)

    def _map_port(self) -> None:
        """Start UPnP, unless it is off, an address is announced, or only loopback is bound."""
        if not self._upnp or self._announce:
            return
        for address in self._engine.listen_addresses:
            _, family, host, _, port = str(address).split("/")
            if family == "ip4" and not host.startswith("127."):
                self._mapping = PortMapping(int(port), self._on_mapped_address)
                self._mapping.start()
                return

    def _on_mapped_address(self, address: str) -> None:
        with contextlib.suppress(BridgeClosed):
            self._thread.post(self._nat.set_mapped_address, address)

    @property
    def local_addresses(self) -> tuple[str, ...]:
        return self._with_peer_id(self._listen_addresses())

    def _direct_addresses(self) -> tuple[str, ...]:
        """Return the announced addresses if there are any, and otherwise the listen addresses."""
        return tuple(self._announce) or self._listen_addresses()

    def _listen_addresses(self) -> tuple[str, ...]:
        """Return the bound addresses with wildcards expanded. Fall back to loopback."""
        bound = [str(address) for address in self._engine.listen_addresses]
        expanded = [address for pattern in bound for address in _expand_wildcard(pattern)]
        expanded.sort(key=lambda address: is_bridge(address.split("/")[2]))  # Across IP versions.
        loopback = [
            address.replace("/0.0.0.0/", "/127.0.0.1/").replace("/::/", "/::1/")
            for address in bound
        ]
        return tuple(dict.fromkeys(expanded or loopback))

    def _with_peer_id(self, addresses: Iterable[str]) -> tuple[str, ...]:
        return tuple(f"{address}/p2p/{peer_text(self.peer)}" for address in addresses)

    async def fetch_initial_weights(self, peer: PeerId, request: WeightsRequest) -> FetchResult:
        link = self._links.get(peer)
        if link is None:
            return FetchResult.UNAVAILABLE
        return await self._thread.call(fetch_over_link, self._admission, link.connection, request)

    async def meet(self, rendezvous: bytes) -> tuple[str, ...]:
        return await self._thread.call(self._dht.meet, rendezvous)

    async def meet_in_public(self) -> tuple[str, ...]:
        assert self._public is not None, "the caller checks the setting"
        return await self._thread.call(self._public.find_members)

    def _wake_asyncio(self, drain: Callable[[], None]) -> None:
        assert self._loop is not None
        self._loop.call_soon_threadsafe(drain)

    def _on_bulk_room(self, peer: PeerId) -> None:
        if self._bulk_room_callback is not None and peer in self._links:
            self._bulk_room_callback(peer)

    def _on_trio_event(self, item: EngineEvent) -> None:
        """Handle an event from the trio side, in the loop's thread."""
        match item.event:
            case PeerUp(peer):
                assert item.link is not None
                self._links[peer] = item.link
            case Reachable(addresses) if self._on_event is not None:
                self._addresses = addresses
            case PeerDown(peer):
                del self._links[peer]
        self._emit(item.event)
        if item.received is not None and isinstance(item.event, Frame):
            item.received.taken(len(item.event.data))

    def dial(self, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        if self._on_event is not None:
            self._calls.post(self._engine.dial, peer, addresses)

    def send(self, peer: PeerId, frame: bytes, *, bulk: bool = False) -> bool:
        check_frame(frame, self._limits, bulk=bulk)
        link = self._links.get(peer)
        if link is None or link.closing:
            return False
        if bulk:
            return link.bulk.put(frame, self._limits.bulk_queue_bytes_max)
        link.control.put_dropping(frame, CONTROL_QUEUE_FRAMES_MAX)
        return True

    def has_bulk_queued(self, peer: PeerId) -> bool:
        link = self._links.get(peer)
        return link is not None and link.bulk.has_frames

    def hangup(self, peer: PeerId, reason: str) -> None:
        if (link := self._links.get(peer)) is not None:
            link.hangup(reason)

    async def stop(self) -> None:
        self._on_event = None
        self._addresses = ()
        if self._mapping is not None:
            mapping = self._mapping
            self._mapping = None
            await asyncio.to_thread(mapping.stop)
        if self._engine_task is not None:
            with contextlib.suppress(BridgeClosed):
                self._thread.post(self._engine.stop)
            await asyncio.wait((self._engine_task,), timeout=STOP_S_MAX)
        await self._thread.stop(START_S_MAX)
        if self._engine_task is not None:
            await asyncio.wait((self._engine_task,))
            if not self._engine_task.cancelled() and self._engine_task.exception() is not None:
                log.debug("libp2p ended with %r", self._engine_task.exception())

    @property
    def addresses(self) -> tuple[str, ...]:
        return self._addresses

    def failed_dials(self) -> tuple[FailedDial, ...]:
        return self._engine.dial_errors.status()

    def nat_status(self) -> NatStatus | None:
        if self._loop is None:
            return None
        return replace(
            self._nat.status,
            direct_upgrades_failed=self._hole_puncher.failed,
            hole_punch_failed=self._circuits.unreachable_peers,
            public_network=None if self._public is None else self._public.status(),
            serves=None if self._relay is None else self._relay.status(),
            upnp=None if self._mapping is None else self._mapping.status(),
        )

    def traffic(self) -> dict[PeerId, Traffic]:
        return {peer: link.traffic() for peer, link in self._links.items()}

    def round_trips(self) -> dict[PeerId, float]:
        measured = (
            (peer, get_yamux(link.connection).round_trip_s()) for peer, link in self._links.items()
        )
        return {peer: seconds for peer, seconds in measured if seconds is not None}

    @property
    def total(self) -> Traffic:
        return replace(self._engine.meter.counter.total)

    def set_data_cap(self, cap: DataCap, changed: Callable[[Flow], None]) -> None:
        if self._loop is None:
            return
        self._calls.post(
            self._engine.set_data_cap, cap, lambda flow: self._events.post(changed, flow)
        )


def _expand_wildcard(address: str) -> list[str]:
    """Replace a wildcard IP address with each of this machine's network addresses."""
    if not address.startswith(WILDCARDS):
        return [address]
    _, family, _, rest = address.split("/", 3)
    ip_version = int(family.removeprefix("ip"))
    return [f"/{family}/{ip}/{rest}" for ip in network_ips(ip_version)]


def _parse_listen_address(text: str) -> Multiaddr:
    try:
        address = Multiaddr(text)
        names = [protocol.name for protocol in address.protocols()]
    except (MultiaddrError, ValueError) as error:
        raise ConfigError(
            f"'{text}' is not a multiaddr ({error})",
            f"specify an address, {LISTEN_EXAMPLE}",
            code=ErrorCode.INVALID_ADDRESS,
            subject="listen",
        ) from None
    if names not in (["ip4", "tcp"], ["ip6", "tcp"]):
        raise ConfigError(
            f"can't listen on '{text}': expected TCP over an IP address, {LISTEN_EXAMPLE}",
            code=ErrorCode.INVALID_ADDRESS,
            subject="listen",
        )
    return address


def _parse_announce_address(text: str, local_peer: PeerId) -> str:
    location, separator, peer_id = text.rpartition("/p2p/")
    try:
        if separator and peer_from_text(peer_id) != local_peer:
            raise ConfigError(
                f"'{text}' has a peer id other than this node's, {peer_text(local_peer)}",
                "remove its /p2p/ part",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="announce",
            )
        return str(Multiaddr(location if separator else text))
    except (MultiaddrError, ValueError) as error:
        raise ConfigError(
            f"'{text}' is not a multiaddr to announce ({error})",
            f"specify an address, {LISTEN_EXAMPLE}",
            code=ErrorCode.INVALID_ADDRESS,
            subject="announce",
        ) from None


def _parse_relay_address(text: str) -> str:
    location, separator, peer_id = text.rpartition("/p2p/")
    try:
        peer_from_text(peer_id)
        return f"{Multiaddr(location)}{separator}{peer_id}"
    except (MultiaddrError, ValueError) as error:
        raise ConfigError(
            f"invalid via value '{text}': not a relay's address ({error})",
            "use the address that the relay prints",
            code=ErrorCode.INVALID_ADDRESS,
            subject="via",
        ) from None
