"""Runs the trio side of the transport: hosts, dials, handshakes, and the decision which connection
becomes a link.

Owns the host and its restart, every dial, and the rule that two peers share at most one link. Must
never call into asyncio except through `emit`, and never let one peer's connection wait for
another's.

**Handshake.** The dialer opens the control and the bulk stream and sends a hello on the first
(`dialer.py`). A peer that the gate refuses gets no answer. Any other gets a verdict, and if it is
good also our process and the number of our latest dial: all our dials up to that number are void.
From then on both streams carry frames.

**One link.** When both peers dial at the same time, the connection dialed by the lower peer id
survives. The higher peer accepts the hello and cancels its own dial. The lower peer cancels its
dial if it has sent no hello yet; else the other's hello waits until ours is answered. When a hello
arrives while there is a link, it is refused if its dial is void or older than the link. Any other
comes from a peer that has lost the link, by a restart for example, and replaces it. Dials are
compared by number, not by time. A process that dials again after another process has replaced its
link is no restart: the data directory was copied, and the dialer is told so. Otherwise the two
processes would replace each other's links for ever.

Source: go-libp2p keeps both connections; the numbers are TCP's initial sequence numbers against old
duplicates (RFC 793 §3.3).
"""

from __future__ import annotations

import functools
import logging
import os
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import trio
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from multiaddr import Multiaddr

from p2pnode.config.addresses import CIRCUIT
from p2pnode.errors import ConfigError
from p2pnode.network.addresses import explain_bind_error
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
from p2pnode.network.libp2p.links.dial_errors import describe_dial_error
from p2pnode.network.libp2p.links.dialer import AddressBackoff, CircuitDialer, happy_eyeballs
from p2pnode.network.libp2p.links.handshake import (
    ACCEPTED,
    IN_USE,
    INSTANCE_BYTES,
    REFUSED,
    BadHello,
    LinkHello,
    answer_echo,
    link_protocols,
    read_hello,
    request_link,
    side_protocol,
)
from p2pnode.network.libp2p.links.link import FrameReader, PeerLink, ReceiveQueue, WakeSoon
from p2pnode.network.libp2p.links.state import EngineEvent, InboundStreams, PendingDial
from p2pnode.network.limits import TransportLimits
from p2pnode.network.reasons import LinkFailure
from p2pnode.network.traffic import DataCap, Flow
from p2pnode.protocols.api.events import DialFailed, Frame, IdentityShared, PeerDown, PeerUp
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_from_text, peer_text

# Before a failed host is replaced: long enough not to spin, short compared to any redial.
RESTART_S = 1.0

# Runs beside the links on every host: relay, reachability, DHT. Sets stream handlers, and works
# until it is cancelled. An exception is logged, and ends only this service
Service = Callable[[], Awaitable[None]]

log = logging.getLogger(__name__)


class Engine:
    """Runs hosts and links in trio. Call all methods in the trio thread."""

    def __init__(
        self,
        seed: bytes,
        limits: TransportLimits,
        admission: AdmissionCheck,
        meter: ByteMeter,
        emit: Callable[[EngineEvent], None],
        wake_soon: WakeSoon,
    ) -> None:
        self.peer = Identity(seed).peer
        self.meter = meter
        self.tcp = SafeTCP(limits, meter)
        self.connections = IdleConnections(limits, self.tcp.limiter)
        self.services: list[Service] = []  # set this and the next before `serve`
        self.dial_circuit: CircuitDialer
        self.host: SafeHost  # that runs now
        self._admission = admission
        self._control, self._bulk = link_protocols(admission.tag)
        self._seed = seed
        self._limits = limits
        self.emit = emit
        self._new_link = functools.partial(PeerLink, limits, meter, wake_soon, self._on_frame)
        self._nursery: trio.Nursery
        self._stopping = trio.Event()
        self.listen_addresses: list[Multiaddr] = []
        self.listening = trio.Event()
        self._links: dict[PeerId, PeerLink] = {}
        self._dials: dict[PeerId, PendingDial] = {}
        self._backoff = AddressBackoff(limits)
        # That dial: several may belong to one dial.
        self._sockets = trio.CapacityLimiter(limits.dials_max)
        self._inbound_streams: weakref.WeakKeyDictionary[SwarmConn, InboundStreams] = (
            weakref.WeakKeyDictionary()
        )
        self._instance = os.urandom(INSTANCE_BYTES)
        self._last_dial_number = 0  # dials to all peers are counted together

    # --- the host ---

    async def serve(self, listen: list[Multiaddr]) -> None:
        """Run a host until `stop`.

        When the package stops it by a failure, start another one on the same ports.

        Sets `listening` once the addresses are bound. Raises ConfigError if the first host couldn't
        bind.
        """
        async with trio.open_nursery() as self._nursery:
            failure = await self._run_host(listen)
            while failure is None and not self._stopping.is_set():
                log.warning("the libp2p host failed; another one takes its place")
                for link in self.links():
                    link.abort("the libp2p host failed")
                with trio.move_on_after(RESTART_S):
                    await self._stopping.wait()
                if not self._stopping.is_set():
                    await self._run_host(self.listen_addresses)
            self._nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _run_host(self, listen: list[Multiaddr]) -> ConfigError | None:
        """Run one host until `stop`, or until it fails.

        Returns an exception if it couldn't listen.
        """
        host = make_host(self._seed, self.tcp, self._limits)
        for protocol, handler in ((self._control, self._on_control), (self._bulk, self._on_bulk)):
            host.serve(protocol, handler, listed=not self._admission.tag)
        host.serve(side_protocol(self._admission.tag, "echo"), answer_echo)
        self.connections.begin(host, self._nursery)
        self.host = host
        self.tcp.listen_error = None
        try:
            async with running(host, listen):
                if self.tcp.listen_error is not None:
                    return ConfigError(": ".join(explain_bind_error(*self.tcp.listen_error)))
                # In the given order.
                listeners = (host.swarm.listeners[text] for text in dict.fromkeys(map(str, listen)))
                self.listen_addresses = [
                    address for listener in listeners for address in listener.get_addrs()
                ]
                self.listening.set()
                async with trio.open_nursery() as beside:
                    for service in self.services:
                        beside.start_soon(self._run_service, service)
                    await self._stopping.wait()
                    await self._say_goodbye()
                    beside.cancel_scope.cancel()
        except Exception:
            log.debug("the libp2p host failed", exc_info=True)
        return None

    async def _run_service(self, service: Service) -> None:
        try:
            await service()
        except Exception:
            log.exception("%s failed", service)

    async def _say_goodbye(self) -> None:
        links = self.links()
        for link in links:
            link.close("we stopped")
        for link in links:
            await link.done.wait()

    def stop(self) -> None:
        """Close all links after their queued frames are sent, within `hangup_s_max`; then end
        `serve`.
        """
        self._stopping.set()

    # --- dials ---

    def dial(self, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        """Begin a dial, as `Transport.dial` says."""
        plan = plan_dial(peer, addresses, self._limits)
        reason = reason_not_to_dial(
            plan, self._limits, self._admission, self.peer, self._links, self._dials
        )
        if self.meter.exhausted and plan.peer is not None:
            reason = LinkFailure.DATA_CAP_REACHED
        if reason or plan.peer is None:
            self.emit(EngineEvent(DialFailed(plan.peer, addresses, reason)))
            return
        self._nursery.start_soon(
            self._dial, plan.peer, plan.addresses, addresses, self._begin(plan.peer)
        )

    async def _dial(
        self, peer: PeerId, usable: tuple[str, ...], given: tuple[str, ...], dialing: PendingDial
    ) -> None:
        reason: str = LinkFailure.TIMEOUT
        with self._until_done(peer, dialing):
            timeouts = self._backoff.ready(address_timeouts(usable, self._limits))
            attempt = functools.partial(self._attempt, peer, dialing)
            reason = (
                await happy_eyeballs(attempt, timeouts, self._limits.dial_stagger_s)
                if timeouts
                else LinkFailure.BACKING_OFF
            )
        if reason and not dialing.superseded:
            self.emit(EngineEvent(DialFailed(peer, given, reason)))

    async def upgrade_link(self, peer: PeerId, address: str, connection: SwarmConn) -> str:
        """Replace the relayed link to `peer` by one over `connection`, which we opened.

        Returns '', or why this failed.
        """
        if peer in self._dials or self._stopping.is_set() or not self._admission.allows(peer):
            self.connections.close_soon(connection)
            return LinkFailure.ALREADY_DIALING
        dialing = self._begin(peer)
        with self._until_done(peer, dialing):
            return await self._attempt(peer, dialing, address, 0, connection)
        return LinkFailure.TIMEOUT

    def _begin(self, peer: PeerId) -> PendingDial:
        self._last_dial_number += 1
        dialing = self._dials[peer] = PendingDial(self._last_dial_number)
        return dialing

    @contextmanager
    def _until_done(self, peer: PeerId, dialing: PendingDial) -> Iterator[None]:
        """Run the work of a dial in this block, which is left early after `dial_s_max`, or when the
        dial is superseded.
        """
        dialing.scope.deadline = trio.current_time() + self._limits.dial_s_max
        try:
            with dialing.scope:
                yield
        finally:
            del self._dials[peer]
            dialing.done.set()

    async def _connect(self, peer: ID, address: str, seconds: float) -> SwarmConn:
        """Connect to `peer` at `address`.

        Raises one of FAULTS when no peer or another peer answers there.
        """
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
        dialing: PendingDial,
        address: str,
        seconds: float,
        connection: SwarmConn | None = None,
    ) -> str:
        """Dial one address and shake hands.

        Returns '' when there is a link, else why there is none.
        """
        reason: str = LinkFailure.TIMEOUT
        try:
            if connection is None:
                connection = await self._connect(ID.from_base58(peer_text(peer)), address, seconds)
            self.connections.mark_linked(connection)
            async with dialing.turn:
                dialing.hello_sent = False
                await self._shake_hands(connection, peer, address, dialing)
            reason = ""
        except FAULTS as error:
            reason = describe_dial_error(error, peer_text(self.peer))
        except Exception:
            log.exception("a dial failed")
            reason = "internal error"
        finally:
            if connection is not None and reason:
                self.connections.close_soon(connection)
        return reason

    async def _shake_hands(
        self, connection: SwarmConn, peer: PeerId, address: str, dialing: PendingDial
    ) -> None:
        control = await open_stream(connection, self._control, self._limits.link_setup_s_max)
        bulk = await open_stream(connection, self._bulk, self._limits.link_setup_s_max)
        dialing.hello_sent = True
        reader = FrameReader(control)
        hello = LinkHello(
            self._instance,
            dialing.number,
            self._admission.credentials(peer),
            *self.meter.announced_rates,
        )
        remote = await request_link(control, reader, hello, self._admission, peer)
        address = f"{address}/p2p/{peer_text(peer)}"
        link = self._new_link(peer, address, reader, bulk)
        while (relayed := self._links.get(peer)) is not None:  # this dial is an upgrade
            relayed.abort("a direct link takes its place")
            await relayed.done.wait()
        self._start_link(link, remote, b"", dialed=True)

    # --- peers that dial us ---

    async def _on_bulk(self, stream: NetStream, connection: SwarmConn) -> None:
        inbound = self._inbound_streams.setdefault(connection, InboundStreams())
        if inbound.bulk is not None:
            await stream.reset()
            return
        inbound.bulk = stream
        inbound.bulk_came.set()
        await connection.event_closed.wait()  # the package forgets a stream whose handler returns
        # The stream knows its connection, which would stay for ever as the key of
        # `_inbound_streams`.
        inbound.bulk = None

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
        """Read a hello and open the link or refuse it.

        A peer that the gate refuses gets no answer.
        """
        peer = peer_from_text(str(connection.muxed_conn.peer_id))
        address = f"{remote_address(connection)}/p2p/{peer_text(peer)}"
        inbound = self._inbound_streams.setdefault(connection, InboundStreams())
        reader = FrameReader(stream)
        hello = await read_hello(reader)
        await inbound.bulk_came.wait()
        reply = (
            self._admission.verify(peer, hello.credentials)
            if self._admission.allows(peer)
            else None
        )
        if reply is None:
            log_fault(connection, "not let in")
            return False
        verdict, replaced = await self._becomes_link(peer, hello)
        if verdict != ACCEPTED or inbound.bulk is None:
            await stream.write(verdict if verdict != ACCEPTED else REFUSED)
            # Closed at once, the connection would take the answer with it.
            with trio.move_on_after(self._limits.hangup_s_max):
                await connection.event_closed.wait()
            return False
        if (dialing := self._dials.get(peer)) is not None:
            dialing.superseded = True
            dialing.scope.cancel()
        self.tcp.limiter.mark_in_use(stream.get_remote_address())
        link = self._new_link(peer, address, reader, inbound.bulk)
        link.replaced_instances = replaced
        answer = LinkHello(
            self._instance, self._last_dial_number, reply, *self.meter.announced_rates
        )
        self._start_link(link, hello, ACCEPTED + answer.encode(), dialed=False)
        return True

    async def _becomes_link(self, peer: PeerId, hello: LinkHello) -> tuple[bytes, frozenset[bytes]]:
        """Decide whether a connection with this hello becomes the link; close the link that it
        replaces.

        Returns the verdict, and the peer's processes whose links were replaced. When the verdict is
        ACCEPTED, there is no link to `peer`, and our own dial to it is void. Await nothing before
        `_start_link`.
        """
        replaced: frozenset[bytes] = frozenset()
        while not self._stopping.is_set() and peer != self.peer:
            link = self._links.get(peer)
            dialing = self._dials.get(peer)
            if link is not None:
                if hello.instance in link.replaced_instances:
                    self.emit(EngineEvent(IdentityShared(peer), link))
                    # A process that was restarted doesn't come back: these two run at once.
                    return IN_USE, replaced
                if (
                    hello.instance == link.remote_instance
                    and hello.number <= link.remote_dial_number
                ):
                    return REFUSED, replaced  # the dial is void, or older than the link
                replaced = link.replaced_instances | ({link.remote_instance} - {hello.instance})
                link.abort("the peer dialed again")
                await link.done.wait()
            elif dialing is not None and dialing.hello_sent and self.peer < peer:
                await dialing.done.wait()  # our dial becomes the link, if it succeeds
            else:
                return ACCEPTED, replaced
        return REFUSED, replaced

    # --- links ---

    def _start_link(
        self, link: PeerLink, remote: LinkHello, preamble: bytes, *, dialed: bool
    ) -> None:
        assert link.peer not in self._links, "one link a peer"
        link.remote_instance = remote.instance
        link.remote_dial_number = remote.number
        link.dialed = dialed
        link.apply_peer_rates(remote.upload, remote.download)
        self._links[link.peer] = link
        self.connections.mark_linked(link.connection)
        self.emit(EngineEvent(PeerUp(link.peer, link.address, dialed), link))
        self._nursery.start_soon(self._run_link, link, preamble)

    async def _run_link(self, link: PeerLink, preamble: bytes) -> None:
        reason = "we stopped"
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
        """Limit the wire bytes, as `Transport.set_data_cap` says.

        `changed` is called in the trio thread.
        """

        def on_flow(flow: Flow) -> None:
            for link in self.links():
                link.on_flow(flow)
            changed(flow)

        self.meter.set_data_cap(cap, on_flow)

    def links(self) -> list[PeerLink]:
        """Return all open links."""
        return list(self._links.values())
