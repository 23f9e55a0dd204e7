"""Dials the addresses of a peer: several in parallel, and none too often.

Owns the order in time of one dial's attempts, and the backoff of an address after a failure. Must
never choose addresses by the peer expected there: made-up contacts name any peer, and the address
of a third party.

**Happy eyeballs.** Attempts run in parallel, each a little after the one before it, or at once when
all before it have failed. So an address that doesn't answer costs a quarter of a second and not its
whole timeout. A relayed address waits four times as long, since a direct connection is better.

**Backoff.** An address where no peer or another peer answered isn't dialed again for
`address_backoff_s`, whichever peer is expected there. When `address_ports_max` ports of one host
are in backoff, the whole host is. So a peer can't make us dial a third party more often than that.
The time is short, so that a peer that comes back is found soon. There is no backoff for an address
that answered as expected, for this machine, or for relayed addresses (a relay limits its clients
itself).

Source: RFC 8305 (happy eyeballs), §5.
"""

from __future__ import annotations

import re
import socket
import struct
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import trio
from libp2p.abc import INetConn
from libp2p.custom_types import TProtocol
from libp2p.io.exceptions import IOException
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from libp2p.protocol_muxer.exceptions import MultiselectClientError

from p2pnode.config.addresses import CIRCUIT
from p2pnode.network.fault_log import peer_fault
from p2pnode.network.libp2p.host.host import (
    ANSWER_S_MAX,
    SafeHost,
    causes,
    circuit_of,
    disconnect,
    reason_of,
    yamux_of,
)
from p2pnode.network.libp2p.host.listener import InboundLimiter, multiaddr_text
from p2pnode.network.libp2p.links.link import FrameReader, Link, ReceiveQueue
from p2pnode.network.transport import (
    ANOTHER_PROTOCOL,
    GATE_BYTES_MAX,
    IDENTITY_IN_USE,
    LINK_REFUSED,
    LOOPBACK,
    NO_ANSWER,
    NO_SUCH_NAME,
    NOT_LET_IN,
    OWN_ADDRESS,
    Gate,
    TransportEvent,
    TransportLimits,
)
from p2pnode.protocols.wire.identity import PeerId

# --- handshake ------------------------------------------------------------------------------------
# The hello that two peers exchange on a new connection before it is a link, and the reasons why a
# dial fails.
#
# Owns the bytes of a hello and of its answer. Must never decide anything: the gate decides which
# peers may have a link, and the engine which of two links survives.
#
# A hello, and the answer that accepts it, have the same format: 16 bytes that identify the sender's
# process, 8 bytes with the number of the dial, twice 4 bytes with the rates at which the sender may
# send and receive (bytes/s; 0: unlimited), 2 bytes of length, and as many bytes for the gate
# (`Gate.credentials`, `Gate.verify`). A peer that the gate refuses gets no answer at all.


# in use: the dialer's identity, by another process that has a link
ACCEPTED = b"\x01"
REFUSED = b"\x00"
IN_USE = b"\x02"
INSTANCE_BYTES = 16
HEAD = struct.Struct(f">{INSTANCE_BYTES}sQIIH")  # all of a hello before the bytes for the gate
ECHO_BYTES = 3000  # fills two packets on Ethernet
RATE_MAX = 2**32 - 1  # 4 GB/s: no limit in practice


class BadHello(ValueError):
    """A peer sent something else than a hello."""


@dataclass(frozen=True, slots=True)
class Hello:
    """A hello: the sender's process, the number of the dial, the bytes for the gate, and the
    sender's own rates.
    """

    instance: bytes
    number: int
    gate: bytes = b""
    upload: int = 0
    download: int = 0

    def encode(self) -> bytes:
        """Return the hello as wire bytes.

        Raises ValueError when the gate's part is too long: our own mistake.
        """
        if len(self.gate) > GATE_BYTES_MAX:
            raise ValueError(f"{len(self.gate)} bytes are too many for the gate")
        upload = min(self.upload, RATE_MAX)
        download = min(self.download, RATE_MAX)
        return HEAD.pack(self.instance, self.number, upload, download, len(self.gate)) + self.gate


async def read_hello(reader: FrameReader) -> Hello:
    """Read the next hello.

    Raises BadHello, or what the stream raises; the deadline is the caller's.
    """
    instance, number, upload, download, size = HEAD.unpack(await reader.exactly(HEAD.size))
    if size > GATE_BYTES_MAX:
        raise BadHello(f"a hello with {size} bytes for the gate, above the cap of {GATE_BYTES_MAX}")
    return Hello(instance, number, await reader.exactly(size), upload, download)


class LinkRefused(ValueError):
    """The peer that we dialed refuses the link, or is no member; the text says why."""


async def request_link(
    control: NetStream, reader: FrameReader, hello: Hello, gate: Gate, peer: PeerId
) -> Hello:
    """Send our hello to `peer`, and return its answer.

    Raises LinkRefused, or FAULTS; the deadline is the caller's.
    """
    await control.write(hello.encode())
    try:
        verdict = await reader.exactly(len(ACCEPTED))
    except IOException:
        # The gate refuses by closing the connection without an answer.
        raise LinkRefused(NOT_LET_IN) from None
    if verdict != ACCEPTED:
        raise LinkRefused(IDENTITY_IN_USE if verdict == IN_USE else LINK_REFUSED)
    answer = await read_hello(reader)
    if why := gate.verify_reply(peer, answer.gate):
        raise LinkRefused(why)
    return answer


def side_protocol(tag: str, name: str) -> TProtocol:
    """Return the name of a protocol that needs no link, in a swarm with this tag."""
    return TProtocol(protocols(tag)[0].removesuffix("control") + name)


async def answer_echo(stream: NetStream, connection: SwarmConn) -> None:
    """Send a peer's bytes back, so that its `doctor` can test full-sized packets in both
    directions.

    Raises FAULTS.
    """
    with trio.fail_after(ANSWER_S_MAX):
        await stream.write(await FrameReader(stream).exactly(ECHO_BYTES))


def protocols(tag: str) -> tuple[TProtocol, TProtocol]:
    """Return the names of the control and the bulk protocol in a swarm with this tag ('' when it is
    open).
    """
    base = f"/p2pnode/1/{tag}" if tag else "/p2pnode/1"
    return TProtocol(f"{base}/control"), TProtocol(f"{base}/bulk")


def other_peer(error: BaseException) -> str:
    """Return the peer id that Noise found instead of the expected one; '' if the failure had
    another reason.
    """
    found = re.search(
        r"(?:remote_peer_id_from_pubkey=|mismatch: expected \S+, got )(\w+)",
        " ".join(map(str, causes(error))),
    )
    return found[1] if found else ""


def explain(error: BaseException, ourselves: str = "") -> str:
    """Make one short reason from the package's chain of exceptions.

    `ourselves`: this node's peer id.
    """
    chain = causes(error)
    if any(isinstance(link, trio.TooSlowError) for link in chain):
        return NO_ANSWER
    if isinstance(chain[-1], socket.gaierror):
        return NO_SUCH_NAME
    if other := other_peer(error):
        return OWN_ADDRESS if other == ourselves else "another peer answers there"
    if isinstance(error, MultiselectClientError):
        return ANOTHER_PROTOCOL
    return reason_of(error)[:200]


# --- engine state ---------------------------------------------------------------------------------
# Data that the engine keeps about dials and new connections, and the events that it sends to the
# asyncio side.
#
# Owns these classes, but no decisions (`engine.py`).


CircuitDialer = Callable[[str, ID], Awaitable[SwarmConn]]  # dials an address with /p2p-circuit


def remote_address(connection: SwarmConn) -> str:
    """Return the address that a peer dialed us from, without its /p2p/ part."""
    return circuit_of(connection) or multiaddr_text(yamux_of(connection).get_remote_address())


def log_fault(connection: SwarmConn, reason: str) -> None:
    """Log a fault of a peer that dialed us."""
    peer_fault(str(connection.muxed_conn.peer_id), remote_address(connection), reason)


@dataclass(slots=True)
class Event:
    """An event for the asyncio side, with the link it belongs to, and for a frame the queue that
    counts it.
    """

    event: TransportEvent
    link: Link | None = None
    received: ReceiveQueue | None = None


@dataclass(slots=True)
class Dialing:
    """Dial in progress."""

    number: int
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    hello_sent: bool = False  # the peer may have answered since, and opened the link on its side
    superseded: bool = False  # the peer's own dial became the link
    done: trio.Event = field(default_factory=trio.Event)
    # Attempts connect in parallel, but shake hands one after the other.
    turn: trio.Lock = field(default_factory=trio.Lock)


class InboundStreams:
    """A connection that a peer opened.

    Its bulk stream has a handler of its own, which may run before the control stream's.
    """

    def __init__(self) -> None:
        self.bulk: NetStream | None = None
        self.bulk_came = trio.Event()


RELAY_STAGGERS = 4

TimedAddress = tuple[str, float]  # an address and its timeout (s)


class AddressBackoff:
    """Remembers addresses that failed a moment ago."""

    def __init__(
        self, limits: TransportLimits, clock: Callable[[], float] = trio.current_time
    ) -> None:
        self._limits = limits
        self._clock = clock
        self._until: dict[str, float] = {}

    def ready(self, timeouts: Sequence[TimedAddress]) -> list[TimedAddress]:
        """Leave out the addresses that are in backoff."""
        self._forget()
        ports = Counter(map(_host_of, self._until))
        full = self._limits.address_ports_max
        return [
            (where, s)
            for where, s in timeouts
            if where not in self._until and ports[_host_of(where)] < full
        ]

    def failed(self, address: str) -> None:
        """Start the backoff of an address where no peer or another peer answered."""
        if CIRCUIT in address or address.startswith(LOOPBACK):
            return
        self._forget()
        self._until[address] = self._clock() + self._limits.address_backoff_s

    def reached(self, address: str) -> None:
        """End the backoff of an address where the expected peer answered."""
        self._until.pop(address, None)

    def _forget(self) -> None:
        now = self._clock()
        self._until = {address: until for address, until in self._until.items() if until > now}


def _host_of(address: str) -> str:
    """Return the host in /ip4/<host>/tcp/…; any text is allowed."""
    return "/".join(address.split("/")[:3])


async def happy_eyeballs(
    attempt: Callable[[str, float], Awaitable[str]],
    timeouts: Sequence[TimedAddress],
    stagger_s: float,
) -> str:
    """Run attempts in parallel until one returns ''.

    If none does, return the reason of the last address.
    """
    reasons = [NO_ANSWER] * len(timeouts)
    running = 0
    idle = trio.Event()
    async with trio.open_nursery() as nursery:

        async def run(number: int, share: TimedAddress) -> None:
            nonlocal running
            reasons[number] = await attempt(*share)
            running -= 1
            if not reasons[number]:
                nursery.cancel_scope.cancel()
            elif not running:
                idle.set()

        for number, share in enumerate(timeouts):
            if running:
                with trio.move_on_after(stagger_s * (RELAY_STAGGERS if CIRCUIT in share[0] else 1)):
                    await idle.wait()
            idle = trio.Event()
            running += 1
            nursery.start_soon(run, number, share)
    return "" if "" in reasons else reasons[-1]


# --- idle connections -----------------------------------------------------------------------------
# Closes connections that nothing uses: each takes a slot that another peer may need.
#
# Owns the record of which connections are in use, by a link, a dial or a service, and closes all
# others after a while. Must never close one that is in use, nor wait for the peer before it closes
# one.


class IdleConnections:
    """Closes idle connections. Call all methods in the trio thread, and `begin` first."""

    def __init__(self, limits: TransportLimits, limiter: InboundLimiter) -> None:
        self._limits = limits
        self._limiter = limiter
        self._nursery: trio.Nursery
        # Used by a link, or by a dial of ours.
        self._linked: weakref.WeakSet[SwarmConn] = weakref.WeakSet()
        # Used by services; how many of them.
        self._held: weakref.WeakKeyDictionary[SwarmConn, int] = weakref.WeakKeyDictionary()

    def begin(self, host: SafeHost, nursery: trio.Nursery) -> None:
        """Watch the connections of `host`, with tasks in `nursery`."""
        self._nursery = nursery
        host.swarm.on_connection = self._watch_soon

    def mark_linked(self, connection: SwarmConn) -> None:
        """Keep `connection`, which has a link or may have one soon."""
        self._linked.add(connection)

    async def close(self, connection: SwarmConn) -> None:
        """Close `connection`, whose link or dial has ended."""
        self._linked.discard(connection)
        await disconnect(connection)

    def close_soon(self, connection: SwarmConn) -> None:
        """Close `connection` in a task of its own."""
        self._nursery.start_soon(self.close, connection)

    @contextmanager
    def hold(self, connection: SwarmConn) -> Iterator[None]:
        """Keep `connection` open while the block runs, though it has no link."""
        self._held[connection] = self._held.get(connection, 0) + 1
        self._limiter.mark_in_use(yamux_of(connection).get_remote_address(), linked=False)
        try:
            yield
        finally:
            self._held[connection] -= 1
            self._watch_soon(connection)

    def _watch_soon(self, connection: INetConn) -> None:
        assert isinstance(connection, SwarmConn)
        self._nursery.start_soon(self._watch, connection)

    async def _watch(self, connection: SwarmConn) -> None:
        """Close a connection that is still unused after `link_setup_s_max`."""
        with trio.move_on_after(self._limits.link_setup_s_max):
            await connection.event_closed.wait()
        if (
            connection not in self._linked
            and not self._held.get(connection)
            and not connection.is_closed
        ):
            if connection not in self._held and not connection.muxed_conn.is_initiator:
                log_fault(connection, "no link in time")
            await disconnect(connection)
