"""The trio side of the transport: runs the host, dials peers, and keeps one link per peer.

The engine reaches asyncio only through its callbacks. No peer's connection waits for another's.

**Handshake.** The dialer opens the control and bulk streams and sends a hello (`handshake.py`). The
listener's hello contains the number of its latest dial, which voids all of its dials up to that
number. From then on, both streams carry frames.

**Simultaneous dials.** The connection dialed by the lower peer id survives. The higher peer accepts
the hello and cancels its dial. The lower peer cancels its dial if it has not sent a hello yet, and
otherwise holds the other hello until its own is answered.

**A hello during a link.** It is refused if its dial is void or older than the link. Otherwise the
peer has lost the link, for example in a restart, and the new connection replaces it. Dials are
compared by number, not by time, like TCP's initial sequence numbers (RFC 793 §3.3).

**Copied identities.** If a process dials again after another process replaced its link, both are
running with copies of one data directory. The dialer is refused with `IN_USE`, because the two
would otherwise replace each other's links forever.
"""

import functools
import logging
import os
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import trio

from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.errors import ConfigError
from p2pnode.network.addresses import bind_error
from p2pnode.network.admission import AdmissionCheck
from p2pnode.network.dial_plan import address_timeouts, plan_dial, reason_not_to_dial
from p2pnode.network.libp2p.host.host import (
    FAULTS,
    SafeHost,
    connect,
    make_host,
    open_stream,
    running,
)
from p2pnode.network.libp2p.host.shaping import ByteMeter
from p2pnode.network.libp2p.host.tcp import SafeTCP
from p2pnode.network.libp2p.links.connections import IdleConnections, log_fault, remote_address
from p2pnode.network.libp2p.links.dial_errors import DialErrors, describe_dial_error
from p2pnode.network.libp2p.links.dialer import AddressBackoff, CircuitDialer, happy_eyeballs
from p2pnode.network.libp2p.links.frames import FrameReader
from p2pnode.network.libp2p.links.handshake import (
    ACCEPTED,
    IN_USE,
    INSTANCE_BYTES,
    REFUSED,
    BadHello,
    LinkHello,
    link_protocols,
    read_hello,
    request_link,
)
from p2pnode.network.libp2p.links.link import PeerLink, ReceiveQueue, WakeSoon
from p2pnode.network.libp2p.links.state import EngineEvent, InboundStreams, PendingDial
from p2pnode.network.limits import TransportLimits
from p2pnode.network.traffic import DataCap, Flow
from p2pnode.protocols.api.events import DialFailed, Frame, IdentityShared, PeerDown, PeerUp
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_from_text, peer_text
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.status.link_failures import LinkFailure

# Delay before a failed host is replaced: long enough not to spin, and short for a redial.
RESTART_S = 1.0

# A background task on each host, such as the relay or the DHT. It registers its stream handlers and
# runs until cancelled. An exception is logged and ends only that service.
Service = Callable[[], Awaitable[None]]

log = logging.getLogger(__name__)


class Engine:
    """Runs the libp2p host and its links. Call all methods in the trio thread.

    Args:
        seed: The 32-byte seed of this node's Ed25519 key.
        limits: The transport's limits.
        admission: Decides which peers may have a link.
        meter: Counts the bytes on all sockets.
        emit: Passes an event to the asyncio side.
        wake_soon: Schedules a call in the trio thread from the asyncio side.
        on_bulk_room: Called with a peer whose bulk queue has room after a refusal.
        dial_circuit: Dials a relayed address.

    Attributes:
        host: The current host.
        dial_errors: Why the addresses of peers without a link have failed.
    """

    def __init__(
        self,
        seed: bytes,
        *,
        limits: TransportLimits,
        admission: AdmissionCheck,
        meter: ByteMeter,
        emit: Callable[[EngineEvent], None],
        wake_soon: WakeSoon,
        on_bulk_room: Callable[[PeerId], None],
        dial_circuit: CircuitDialer,
    ) -> None:
        self.peer = Identity(seed).peer
        self.meter = meter
        self.tcp = SafeTCP(limits, meter)
        self.connections = IdleConnections(limits, self.tcp.limiter)
        self.dial_circuit = dial_circuit
        self.host: SafeHost
        self.dial_errors = DialErrors()
        self._admission = admission
        self._control, self._bulk = link_protocols(admission.tag)
        self._seed = seed
        self._limits = limits
        self.emit = emit
        self._new_link = functools.partial(
            PeerLink,
            limits=limits,
            meter=meter,
            wake_soon=wake_soon,
            on_frame=self._on_frame,
            on_bulk_room=on_bulk_room,
        )
        self._nursery: trio.Nursery
        self._stopping = trio.Event()
        self.listen_addresses: list[Multiaddr] = []
        self.listening = trio.Event()
        self._links: dict[PeerId, PeerLink] = {}
        self._dials: dict[PeerId, PendingDial] = {}
        self._backoff = AddressBackoff()
        # Limits connection attempts. One dial may have several.
        self._sockets = trio.CapacityLimiter(limits.dials_max)
        self._inbound_streams: weakref.WeakKeyDictionary[SwarmConn, InboundStreams] = (
            weakref.WeakKeyDictionary()
        )
        self._instance = os.urandom(INSTANCE_BYTES)
        self._last_dial_number = 0  # One sequence for all peers.

    # The host

    async def serve(self, listen: list[Multiaddr], services: list[Service]) -> None:
        """Run a host with `services` until `stop`, and replace it on the same ports if it fails.

        `listening` is set once the addresses are bound.

        Raises:
            ConfigError: The first host could not bind an address.
        """
        async with trio.open_nursery() as self._nursery:
            failure = await self._run_host(listen, services)
            while failure is None and not self._stopping.is_set():
                log.warning("the libp2p host failed; restarting it")
                for link in self.links():
                    link.abort("the libp2p host failed")
                with trio.move_on_after(RESTART_S):
                    await self._stopping.wait()
                if not self._stopping.is_set():
                    await self._run_host(self.listen_addresses, services)
            self._nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _run_host(
        self, listen: list[Multiaddr], services: list[Service]
    ) -> ConfigError | None:
        """Run one host until it stops or fails. Return an error if it could not listen."""
        host = make_host(self._seed, self.tcp, self._limits)
        for protocol, handler in ((self._control, self._on_control), (self._bulk, self._on_bulk)):
            host.serve(protocol, handler, listed=not self._admission.tag)
        self.connections.begin(host, self._nursery)
        self.host = host
        self.tcp.listen_error = None
        try:
            async with running(host, listen):
                if self.tcp.listen_error is not None:
                    return bind_error(*self.tcp.listen_error)
                # Preserve the configured order.
                listeners = (host.swarm.listeners[text] for text in dict.fromkeys(map(str, listen)))
                self.listen_addresses = [
                    address for listener in listeners for address in listener.get_addrs()
                ]
                self.listening.set()
                async with trio.open_nursery() as nursery:
                    for service in services:
                        nursery.start_soon(self._run_service, service)
                    await self._stopping.wait()
                    await self._close_links()
                    nursery.cancel_scope.cancel()
        except Exception:
            log.debug("the libp2p host failed", exc_info=True)
        return None

    async def _run_service(self, service: Service) -> None:
        try:
            await service()
        except Exception:
            log.exception("%s failed", service)

    async def _close_links(self) -> None:
        links = self.links()
        for link in links:
            link.close("this node stopped")
        for link in links:
            await link.done.wait()

    def stop(self) -> None:
        """Send each link's queued frames for at most `hangup_s_max`, then make `serve` return."""
        self._stopping.set()

    # Outbound connections

    def dial(self, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        """See `Transport.dial`."""
        plan = plan_dial(peer, addresses)
        reason = reason_not_to_dial(
            plan,
            limits=self._limits,
            admission=self._admission,
            local_peer=self.peer,
            links=self._links,
            dials=self._dials,
        )
        if self.meter.exhausted and plan.peer is not None:
            reason = LinkFailure.DATA_CAP_REACHED
        if reason or plan.peer is None:
            self.emit(EngineEvent(DialFailed(plan.peer, addresses, reason)))
            return
        pending = self._register_dial(plan.peer)
        self._nursery.start_soon(self._dial, plan.peer, plan.addresses, addresses, pending)

    async def _dial(
        self,
        peer: PeerId,
        usable: tuple[str, ...],
        requested: tuple[str, ...],
        pending: PendingDial,
    ) -> None:
        reason: str = LinkFailure.TIMEOUT
        with self._dial_scope(peer, pending):
            timeouts = self._backoff.ready(address_timeouts(usable, self._limits))
            attempt = functools.partial(self._attempt, peer, pending)
            if timeouts:
                reason = await happy_eyeballs(attempt, timeouts, self._limits.dial_stagger_s)
            else:
                reason = LinkFailure.BACKING_OFF
        if reason and not pending.superseded:
            self.emit(EngineEvent(DialFailed(peer, requested, reason)))

    async def upgrade_link(self, peer: PeerId, address: str, connection: SwarmConn) -> str:
        """Replace the relayed link to `peer` with one over the outbound `connection`.

        Returns:
            Why this failed, or an empty string.
        """
        if peer in self._dials or self._stopping.is_set() or not self._admission.allows(peer):
            self.connections.close_soon(connection)
            return LinkFailure.ALREADY_DIALING
        pending = self._register_dial(peer)
        with self._dial_scope(peer, pending):
            return await self._attempt(peer, pending, address, seconds=0, connection=connection)
        return LinkFailure.TIMEOUT

    def _register_dial(self, peer: PeerId) -> PendingDial:
        self._last_dial_number += 1
        pending = self._dials[peer] = PendingDial(self._last_dial_number)
        return pending

    @contextmanager
    def _dial_scope(self, peer: PeerId, pending: PendingDial) -> Iterator[None]:
        """Context for a dial's work. It exits early after `dial_s_max`, or if it is superseded."""
        pending.scope.deadline = trio.current_time() + self._limits.dial_s_max
        try:
            with pending.scope:
                yield
        finally:
            del self._dials[peer]
            pending.done.set()

    async def _connect(self, peer: ID, address: str, seconds: float) -> SwarmConn:
        """Connect to `peer` at `address`. Raises `FAULTS` if that peer does not respond there."""
        async with self._sockets:
            try:
                with trio.fail_after(seconds):
                    if CIRCUIT in address:
                        return await self.dial_circuit(address, peer)
                    connection = await connect(self.host, Multiaddr(address), peer)
            except FAULTS:
                self._backoff.failed(address)
                raise
        self._backoff.reached(address)
        return connection

    async def _attempt(
        self,
        peer: PeerId,
        pending: PendingDial,
        address: str,
        seconds: float,
        connection: SwarmConn | None = None,
    ) -> str:
        """Connect to one address and open a link. Return why this failed, or an empty string."""
        reason: str = LinkFailure.TIMEOUT
        try:
            if connection is None:
                connection = await self._connect(ID.from_base58(peer_text(peer)), address, seconds)
            self.connections.mark_linked(connection)
            async with pending.handshake_lock:
                pending.hello_sent = False
                await self._handshake(connection, peer, address, pending)
            reason = ""
        except FAULTS as error:
            reason = describe_dial_error(error, peer_text(self.peer))
        except Exception:
            log.exception("a dial failed")
            reason = LinkFailure.INTERNAL_ERROR
        finally:
            if connection is not None and reason:
                self.connections.close_soon(connection)
            if reason and peer not in self._links:
                self.dial_errors.record(f"{address}/p2p/{peer_text(peer)}", reason)
        return reason

    async def _handshake(
        self, connection: SwarmConn, peer: PeerId, address: str, pending: PendingDial
    ) -> None:
        control = await open_stream(connection, self._control, self._limits.link_setup_s_max)
        bulk = await open_stream(connection, self._bulk, self._limits.link_setup_s_max)
        pending.hello_sent = True
        reader = FrameReader(control)
        hello = self._make_hello(pending.number, self._admission.credentials(peer))
        remote = await request_link(reader, hello, self._admission, peer)
        if CIRCUIT in address:  # The relay may only have helped to punch a hole.
            address = remote_address(connection)
        address = f"{address}/p2p/{peer_text(peer)}"
        link = self._new_link(peer, address, remote, dialed=True, control=reader, bulk=bulk)
        while (relayed := self._links.get(peer)) is not None:  # This dial upgrades a relayed link.
            relayed.abort("replaced by a direct link")
            await relayed.done.wait()
        self._start_link(link, preamble=b"")

    def _make_hello(self, dial_number: int, credentials: bytes) -> LinkHello:
        upload, download = self.meter.announced_rates
        return LinkHello(self._instance, dial_number, credentials, upload=upload, download=download)

    # Inbound connections

    async def _on_bulk(self, stream: NetStream, connection: SwarmConn) -> None:
        inbound = self._inbound_streams.setdefault(connection, InboundStreams())
        # py-libp2p drops a stream when its handler returns.
        await inbound.hold_bulk(stream, until=connection.event_closed)

    async def _on_control(self, stream: NetStream, connection: SwarmConn) -> None:
        admitted = False
        try:
            with trio.fail_after(self._limits.link_setup_s_max):
                admitted = await self._answer_hello(connection, stream)
        except (BadHello, trio.TooSlowError) as error:
            log_fault(connection, str(error) or "no hello in time")
        except FAULTS as error:
            log.debug("an inbound handshake failed: %s", describe_dial_error(error))
        if not admitted:
            self.connections.close_soon(connection)
        await connection.event_closed.wait()

    async def _answer_hello(self, connection: SwarmConn, stream: NetStream) -> bool:
        """Read a hello, and open the link or refuse it. Return True if it was opened."""
        peer = peer_from_text(str(connection.muxed_conn.peer_id))
        address = f"{remote_address(connection)}/p2p/{peer_text(peer)}"
        inbound = self._inbound_streams.setdefault(connection, InboundStreams())
        reader = FrameReader(stream)
        hello = await read_hello(reader)
        await inbound.bulk_opened.wait()
        reply = None
        if self._admission.allows(peer):
            reply = self._admission.verify(peer, hello.credentials)
        if reply is None:
            log_fault(connection, "not admitted")
            return False
        verdict, replaced = await self._resolve_conflicts(peer, hello)
        if verdict != ACCEPTED or inbound.bulk is None:
            await stream.write(verdict if verdict != ACCEPTED else REFUSED)
            # Closing immediately would discard the verdict.
            with trio.move_on_after(self._limits.hangup_s_max):
                await connection.event_closed.wait()
            return False
        if (pending := self._dials.get(peer)) is not None:
            pending.superseded = True
            pending.scope.cancel()
        self.tcp.limiter.mark_in_use(stream.get_remote_address())
        link = self._new_link(
            peer, address, hello, dialed=False, replaced=replaced, control=reader, bulk=inbound.bulk
        )
        answer = self._make_hello(self._last_dial_number, reply)
        self._start_link(link, preamble=ACCEPTED + answer.encode())
        return True

    async def _resolve_conflicts(
        self, peer: PeerId, hello: LinkHello
    ) -> tuple[bytes, frozenset[bytes]]:
        """Decide whether a hello opens the link, and close any link that it replaces.

        After `ACCEPTED`, there is no link to `peer` and any dial to it is void. The caller must
        reach `_start_link` without awaiting anything.

        Returns:
            The verdict, and the peer's instances whose links have been replaced.
        """
        replaced: frozenset[bytes] = frozenset()
        while not self._stopping.is_set() and peer != self.peer:
            link = self._links.get(peer)
            pending = self._dials.get(peer)
            if link is not None:
                if hello.instance in link.replaced_instances:
                    self.emit(EngineEvent(IdentityShared(peer), link))
                    # A replaced process is dialing again, so two are running at once.
                    return IN_USE, replaced
                if hello.instance == link.hello.instance and hello.number <= link.hello.number:
                    return REFUSED, replaced  # The dial is void, or older than the link.
                replaced = link.replaced_instances | ({link.hello.instance} - {hello.instance})
                link.abort("the peer dialed again")
                await link.done.wait()
            elif pending is not None and pending.hello_sent and self.peer < peer:
                await pending.done.wait()  # This node's dial wins if it succeeds.
            else:
                return ACCEPTED, replaced
        return REFUSED, replaced

    # Open links

    def _start_link(self, link: PeerLink, preamble: bytes) -> None:
        assert link.peer not in self._links, "at most one link per peer"
        link.apply_peer_rates(link.hello.upload, link.hello.download)
        self._links[link.peer] = link
        self.dial_errors.clear(peer_text(link.peer))
        self.connections.mark_linked(link.connection)
        self.emit(EngineEvent(PeerUp(link.peer, link.address, link.dialed), link))
        self._nursery.start_soon(self._run_link, link, preamble)

    async def _run_link(self, link: PeerLink, preamble: bytes) -> None:
        reason = "this node stopped"
        try:
            reason = await link.run(preamble)
        finally:
            del self._links[link.peer]
            self.emit(EngineEvent(PeerDown(link.peer, reason), link))
            link.done.set()
            await self.connections.close(link.connection)

    def _on_frame(self, link: PeerLink, frame: bytes, received: ReceiveQueue) -> None:
        self.emit(EngineEvent(Frame(link.peer, frame), link, received))

    def set_data_cap(self, cap: DataCap, changed: Callable[[Flow], None]) -> None:
        """See `Transport.set_data_cap`. `changed` is called in the trio thread."""

        def on_flow(flow: Flow) -> None:
            for link in self.links():
                link.on_flow(flow)
            changed(flow)

        self.meter.set_data_cap(cap, on_flow)

    def links(self) -> list[PeerLink]:
        """Return all open links."""
        return list(self._links.values())
