"""The transport over libp2p: TCP, Noise and Yamux, in a trio thread of its own.

Owns the asyncio side: it checks addresses, queues frames and emits events. Must never touch trio
except through `TrioThread`, never print, and never interpret a frame. The trio side is in
`libp2p/links/engine.py` (which peers get a link), `libp2p/links/link.py` (frames over streams) and
`libp2p/host/host.py` (the package's defects).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from p2pnode.config.multiaddr import network_ips
from p2pnode.config.rates import Rates
from p2pnode.errors import ConfigError
from p2pnode.network.addresses import LISTEN_EXAMPLE
from p2pnode.network.admission import AdmissionCheck, OpenAdmission
from p2pnode.network.libp2p.host.host import get_yamux
from p2pnode.network.libp2p.host.shaping import ByteMeter
from p2pnode.network.libp2p.host.trio_thread import BridgeClosed, Mailbox, TrioThread
from p2pnode.network.libp2p.initial_weights import serve_initial_weights
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.links.link import PeerLink
from p2pnode.network.libp2p.links.state import EngineEvent
from p2pnode.network.libp2p.services.autonat import AutoNat
from p2pnode.network.libp2p.services.dht_client import DhtClient
from p2pnode.network.libp2p.services.hole_punching import HolePuncher
from p2pnode.network.libp2p.services.relay_client import RelayClient
from p2pnode.network.libp2p.services.relay_server import RelayServer
from p2pnode.network.libp2p.services.upnp import PortMapping
from p2pnode.network.limits import TransportLimits, check_frame
from p2pnode.network.open_files import raise_file_limit
from p2pnode.network.status import NatStatus
from p2pnode.network.traffic import DataCap, Flow, Traffic
from p2pnode.network.transport import OnEvent, Transport
from p2pnode.protocols.api.events import Frame, PeerDown, PeerUp, Reachable
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_from_text, peer_text

# Until a listener is bound: milliseconds on an idle machine, above 10 s seen once on a busy one.
START_S_MAX = 30.0
# For a first reservation at a relay, so that the address printed at the start can be dialed.
FIRST_RELAY_S_MAX = 10.0
STOP_S_MAX = 4.5  # send queued frames (2 s), close connections and host (1 s each), end the thread

WILDCARDS = ("/ip4/0.0.0.0/", "/ip6/::/")

_threads = itertools.count(1)

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Reachability:
    """Ways for peers outside the local network to reach this node.

    `announce`: multiaddrs to tell others instead of those we listen on, for example behind NAT.
    `via`: public relays, multiaddrs with /p2p/. `relay`: be such a relay, for any peer. `upnp`:
    ask the router to map a port.
    """

    announce: Sequence[str] = ()
    via: Sequence[str] = ()
    relay: bool = False
    upnp: bool = False


class Libp2pTransport(Transport):
    """Links over libp2p.

    `identity_seed`: the 32 bytes of the Ed25519 key; `admission` None: every peer may have a link.

    `listen`: /ip4/…/tcp/… or /ip6/…/tcp/…, port 0 for any free one. `directory`: the data
    directory, with the initial weights for newcomers.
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
        directory: Path | None = None,
    ) -> None:
        reachability = reachability or Reachability()
        rates = rates or Rates()
        self.peer = Identity(identity_seed).peer
        self._limits = limits or TransportLimits()
        self._listen = [_listen_address(text) for text in listen]
        self._announce = [_announce_address(text, self.peer) for text in reachability.announce]
        self._upnp = reachability.upnp
        self._thread = TrioThread(f"libp2p-{next(_threads)}")
        # from trio, and to it
        self._events = Mailbox(self._wake_asyncio)
        self._calls = Mailbox(self._thread.post)
        emit = lambda item: self._events.post(self._on_trio_event, item)  # noqa: E731
        self._engine = Engine(
            identity_seed,
            self._limits,
            admission or OpenAdmission(),
            ByteMeter(rates),
            emit,
            self._calls.post,
        )
        self._add_services(reachability, rates)
        if directory is not None and admission is not None and admission.tag:
            self._engine.services.append(
                partial(serve_initial_weights, self._engine, admission, directory)
            )
        self._mapping: PortMapping | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._engine_task: asyncio.Task[None] | None = None
        self._addresses: tuple[str, ...] = ()
        self._links: dict[PeerId, PeerLink] = {}

    async def start(self, on_event: OnEvent) -> None:
        if self._loop is not None:
            raise ConfigError("this transport was started before: make a new one")
        raise_file_limit(self._limits)
        self._loop = asyncio.get_running_loop()
        self._on_event = on_event
        try:
            await self._start_engine()
        except BaseException:  # also when the caller was cancelled
            await self.stop()
            raise

    async def _start_engine(self) -> None:
        await self._thread.start()
        self._engine_task = asyncio.create_task(self._thread.call(self._engine.serve, self._listen))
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
            raise ConfigError(
                "libp2p did not start: run again with LIBP2P_DEBUG=DEBUG to see why"
            ) from failure
        self._addresses = self._addresses or self._with_peer_id(self._direct_addresses())
        self._map_port()
        if self._via:
            with contextlib.suppress(TimeoutError, BridgeClosed):
                async with asyncio.timeout(FIRST_RELAY_S_MAX):
                    await self._thread.call(self._nat.relays_tried.wait)

    def _add_services(self, reachability: Reachability, rates: Rates) -> None:
        """Add the services that run beside the links: relay client and server, AutoNAT, hole
        punching, DHT.
        """
        engine = self._engine
        serves = reachability.relay
        self._via = tuple(map(_relay_address, reachability.via))
        relays = RelayClient(engine)
        engine.dial_circuit = relays.dial_circuit
        self._nat = AutoNat(engine, relays, self._direct_addresses, self._via, serves)
        self._hole_puncher = HolePuncher(engine, relays, self._nat.reachable)
        self._dht = DhtClient(engine, self._via, lambda: self.addresses, serves=serves)
        self._relay = RelayServer(engine, lambda: self.addresses, rates) if serves else None
        engine.services += [relays.run, self._nat.run, self._hole_puncher.run, self._dht.run]
        if self._relay is not None:
            engine.services.append(self._relay.run)

    def _map_port(self) -> None:
        """Have the router map our port, unless we listen on this machine only, or the user
        announces an address.
        """
        bound = [
            parts
            for address in self._engine.listen_addresses
            if (parts := str(address).split("/"))[1] == "ip4" and parts[2][:4] != "127."
        ]
        if not self._upnp or not bound or self._announce:
            return

        def mapped(address: str) -> None:
            with contextlib.suppress(BridgeClosed):
                self._thread.post(self._nat.set_mapped_address, address)

        self._mapping = PortMapping(int(bound[0][4]), mapped)
        self._mapping.start()

    @property
    def local_addresses(self) -> tuple[str, ...]:
        """Multiaddrs where peers in the local network can dial this node."""
        return self._with_peer_id(self._own_addresses())

    def _direct_addresses(self) -> tuple[str, ...]:
        """Return the announced addresses, or else those of this machine."""
        return tuple(self._announce) or self._own_addresses()

    def _own_addresses(self) -> tuple[str, ...]:
        """Return the addresses we listen on; for 0.0.0.0 and :: those of this machine, or loopback
        where it has no other.
        """
        every = [str(address) for address in self._engine.listen_addresses]
        found = [address for one in every for address in _expanded(one)]
        loopback = [
            address.replace("/0.0.0.0/", "/127.0.0.1/").replace("/::/", "/::1/")
            for address in every
        ]
        return tuple(dict.fromkeys(found or loopback))

    def _with_peer_id(self, addresses: Iterable[str]) -> tuple[str, ...]:
        return tuple(f"{address}/p2p/{peer_text(self.peer)}" for address in addresses)

    async def meet(self, rendezvous: bytes) -> tuple[str, ...]:
        """Announce us at the public relays, and return the others' addresses.

        Raises OSError when no relay answers.
        """
        return await self._thread.call(self._dht.meet, rendezvous)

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
                item.link.bulk.on_room = lambda: self._events.post(self._on_bulk_room, peer)
            case Reachable(addresses) if self._on_event is not None:
                self._addresses = addresses
            case PeerDown(peer):
                self._engine.meter.counter.past.add(self._links.pop(peer).traffic())
        self._emit(item.event)
        if item.received is not None and isinstance(item.event, Frame):
            item.received.taken(len(item.event.data))

    def dial(self, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        if self._on_event is not None:
            self._calls.post(self._engine.dial, peer, addresses)

    def send(self, peer: PeerId, frame: bytes, *, bulk: bool = False) -> bool:
        check_frame(frame, bulk, self._limits)
        link = self._links.get(peer)
        if link is None or link.closing:
            return False
        if bulk:
            return link.bulk.put(frame, self._limits.bulk_queue_bytes_max)
        link.control.put_dropping(frame, self._limits.control_queue_frames_max)
        return True

    def has_bulk_queued(self, peer: PeerId) -> bool:
        link = self._links.get(peer)
        return link is not None and link.bulk.waits

    def hangup(self, peer: PeerId, reason: str) -> None:
        link = self._links.get(peer)
        if link is not None and not link.closing:
            link.closing = True
            self._calls.post(link.close, reason)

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
            if (
                not self._engine_task.cancelled()
                and (failure := self._engine_task.exception()) is not None
            ):
                log.debug("libp2p ended with %r", failure)

    @property
    def addresses(self) -> tuple[str, ...]:
        return self._addresses

    def nat_status(self) -> NatStatus | None:
        if self._loop is None:
            return None
        return replace(
            self._nat.status,
            direct_upgrades=self._hole_puncher.upgraded,
            direct_upgrades_failed=self._hole_puncher.failed,
            serves=None if self._relay is None else self._relay.status(),
            upnp=None if self._mapping is None else self._mapping.status(),
        )

    def traffic(self) -> dict[PeerId, Traffic]:
        return {peer: link.traffic() for peer, link in self._links.items()}

    def round_trips(self) -> dict[PeerId, float]:
        found = (
            (peer, get_yamux(link.connection).round_trip_s()) for peer, link in self._links.items()
        )
        return {peer: seconds for peer, seconds in found if seconds is not None}

    @property
    def total(self) -> Traffic:
        return self._engine.meter.counter.total(self.traffic().values())

    def set_data_cap(self, cap: DataCap, changed: Callable[[Flow], None]) -> None:
        if self._loop is None:
            return
        self._calls.post(
            self._engine.set_data_cap, cap, lambda flow: self._events.post(changed, flow)
        )


def _expanded(address: str) -> list[str]:
    """Return `address`, or for a wildcard the same with each network address of this machine."""
    _, family, _, rest = address.split("/", 3)
    return (
        [f"/{family}/{ip}/{rest}" for ip in network_ips(int(family[-1]))]
        if address.startswith(WILDCARDS)
        else [address]
    )


def _listen_address(text: str) -> Multiaddr:
    try:
        address = Multiaddr(text)
        names = [protocol.name for protocol in address.protocols()]
    except (MultiaddrError, ValueError) as error:
        raise ConfigError(f"'{text}' is not a multiaddr ({error}): give {LISTEN_EXAMPLE}") from None
    if names not in (["ip4", "tcp"], ["ip6", "tcp"]):
        raise ConfigError(
            f"'{text}' can't be listened on, only TCP over an IP address can: give {LISTEN_EXAMPLE}"
        )
    return address


def _announce_address(text: str, ourselves: PeerId) -> str:
    where, mark, named = text.rpartition("/p2p/")
    try:
        if mark and peer_from_text(named) != ourselves:
            raise ConfigError(
                f"'{text}' names another peer than this node, {peer_text(ourselves)}: leave its "
                "/p2p/ part out"
            )
        return str(Multiaddr(where if mark else text))
    except (MultiaddrError, ValueError) as error:
        raise ConfigError(
            f"'{text}' is not a multiaddr to announce ({error}): give {LISTEN_EXAMPLE}"
        ) from None


def _relay_address(text: str) -> str:
    where, mark, named = text.rpartition("/p2p/")
    try:
        peer_from_text(named)
        return f"{Multiaddr(where)}{mark}{named}"
    except (MultiaddrError, ValueError) as error:
        raise ConfigError(
            f"via has '{text}', which is no address of a relay ({error}): paste the one that it "
            "prints"
        ) from None
