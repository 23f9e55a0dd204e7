"""The interface of a transport: it opens links to peers, and carries frames over them.

Owns `Transport`, which the driver (`node/node.py`) calls, and `Gate`, which a transport asks
whether a peer may have a link. There are two transports: libp2p (`libp2p/transport.py`) and an
in-memory one (`memory.py`), so that everything above can be tested without a socket; one contract
suite (`tests/p2pnode/network/test_contract.py`) tests both. A transport must never wait for a peer
in `dial` or `send`, never read a frame's content, never deliver an event re-entrantly.

A link has two queues, control and bulk. Each keeps its order; a control frame never waits for bulk
frames queued before it.

Idea: httpcore's network backends and the mock it ships; aioquic's split of protocol and asyncio.
"""

from __future__ import annotations

import errno
import logging
import math
import resource
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Container, Iterable
from dataclasses import dataclass, fields, replace
from enum import Enum
from typing import Protocol

from p2pnode.config.addresses import CIRCUIT
from p2pnode.config.units import RATE_MIN, Rates
from p2pnode.errors import ConfigError
from p2pnode.protocols.api.events import (
    DialFailed,
    Frame,
    IdentityShared,
    PeerDown,
    PeerUp,
    Reachable,
)
from p2pnode.protocols.wire.identity import PeerId, peer_from_text

log = logging.getLogger(__name__)

# An idle link may catch up on so much time; more would let the seconds after a stall exceed the
# rate.
BURST_S = 0.1
# One piece takes so long at the full rate: a control frame waits for one piece at most.
PIECE_S = 0.05
# A peer may have so many seconds of our download rate in flight, plus twice the round trip once
# that is known.
WINDOW_S = 0.1


class Flow(Enum):
    """Frames that may cross now."""

    ALL = "all"
    CONTROL = "control"  # bulk waits, in both directions
    NOTHING = "nothing"  # no links, no dials, no inbound connections


@dataclass(frozen=True, slots=True)
class ByteQuota:
    """Two limits on the wire bytes since `start`, sent and received together: bulk stops at `bulk`,
    everything at `all`.
    """

    bulk: int
    all: int

    def flow(self, crossed: int) -> Flow:
        """Return the frames that may cross once `crossed` wire bytes have."""
        return (
            Flow.NOTHING
            if crossed >= self.all
            else Flow.CONTROL
            if crossed >= self.bulk
            else Flow.ALL
        )


class Pacer:
    """Says how long bytes must wait for `rate` (bytes a second; infinite: never).

    This isn't a `TokenBucket`, which refuses bytes that come too fast: here all bytes may cross,
    later, and a booking can be refunded.
    """

    def __init__(self, rate: float, burst_s: float = BURST_S) -> None:
        self.rate = rate
        self._burst_s = burst_s
        self._paid_until = 0.0  # when the rate has covered everything booked and spent

    def book(self, size: int, now: float) -> float:
        """Book `size` bytes; returns the seconds to wait before they may go."""
        wait = max(0.0, self._paid_until - now)
        self.spend(size, now)
        return wait

    def spend(self, size: int, now: float) -> float:
        """Count `size` bytes that have crossed; returns the seconds until the rate has covered
        them.
        """
        self._paid_until = max(self._paid_until, now - self._burst_s) + size / self.rate
        return max(0.0, self._paid_until - now)

    def refund(self, size: int) -> None:
        """Roll back `size` bytes that were booked or spent."""
        self._paid_until -= size / self.rate


@dataclass(slots=True)
class Traffic:
    """Counts for one link, or for all links since the start.

    Bytes are the frames' content; wire bytes, in totals only, all.
    """

    frames_dropped: int = 0  # control frames that a full queue dropped for newer ones
    bytes_sent: int = 0
    bytes_received: int = 0
    wire_bytes_sent: int = 0
    wire_bytes_received: int = 0

    @property
    def wire_bytes(self) -> int:
        """Wire bytes of both directions."""
        return self.wire_bytes_sent + self.wire_bytes_received

    def add(self, link: Traffic) -> None:
        """Add the counts of a link, which have no wire bytes."""
        self.frames_dropped += link.frames_dropped
        self.bytes_sent += link.bytes_sent
        self.bytes_received += link.bytes_received


class TrafficCounter:
    """Counts one transport's wire bytes, and says which frames may still cross: both directions'
    pacers, and the quota.

    `past`: all wire bytes, and the frames of links that are closed.
    """

    def __init__(self, rates: Rates) -> None:
        self.past = Traffic()
        self.up, self.down = (Pacer(rate or math.inf) for rate in (rates.upload, rates.download))
        self.flow = Flow.ALL
        self._quota = ByteQuota(sys.maxsize, sys.maxsize)

    def sent(self, size: int, now: float) -> bool:
        """Count `size` bytes; returns whether `flow` changed."""
        self.past.wire_bytes_sent += size
        self.up.spend(size, now)
        return self._update_flow()

    def received(self, size: int, now: float) -> bool:
        """Count `size` bytes; returns whether `flow` changed."""
        self.past.wire_bytes_received += size
        self.down.spend(size, now)
        return self._update_flow()

    def set_quota(self, quota: ByteQuota) -> bool:
        """Replace the quota; returns whether `flow` changed."""
        self._quota = quota
        return self._update_flow()

    def total(self, links: Iterable[Traffic]) -> Traffic:
        """Return the traffic since the start, of closed links and of the open `links`."""
        total = replace(self.past)
        for link in links:
            total.add(link)
        return total

    def _update_flow(self) -> bool:
        before = self.flow
        self.flow = self._quota.flow(self.past.wire_bytes)
        return self.flow is not before


def piece_bytes(rate: float, most: int) -> int:
    """Return the size of a piece of bulk at `rate` (0: unlimited), without overhead; `most` at
    most.
    """
    return int(min(most, rate * PIECE_S)) if rate else most


def window_bytes(rate: int, most: int, round_trip_s: float = 0.0) -> int:
    """Return the bytes that one peer may have in flight to a node that downloads at `rate` (0:
    unlimited); `most` at most.
    """
    return min(most, int(max(rate, RATE_MIN) * (WINDOW_S + 2 * round_trip_s))) if rate else most


YAMUX_WINDOW_BYTES = 256 * 1024  # what every stream is granted at first (Yamux specification)


@dataclass(frozen=True, slots=True)
class TransportLimits:
    """Limits of a transport.

    Sizes are bytes, times are seconds. Raises ValueError when two limits contradict each other.
    """

    # frames
    # As `p2pnode.protocols.wire.limits.Limits.frame_bytes_max`.
    control_frame_bytes_max: int = 12 * 1024
    # A chunk of 256 KiB, its proof and its header.
    bulk_frame_bytes_max: int = 256 * 1024 + 4 * 1024
    # Per peer; a full queue drops its oldest frame, for the newest state matters most.
    control_queue_frames_max: int = 256
    bulk_queue_bytes_max: int = 8 * 1024 * 1024  # per peer: two windows of 16 chunks
    # Per stream, read but not yet taken by the driver; above it we stop reading.
    receive_queue_bytes_max: int = 2 * 1024 * 1024
    # From a control frame's first byte to its last: 12 KiB at 3 kbit/s.
    control_read_s_max: float = 30.0
    # The same for a bulk frame, and so the gap between chunks: 260 KiB at 35 kbit/s.
    read_s_max: float = 60.0
    write_s_max: float = 60.0  # to write one frame to the connection, on the same slow line
    # To send queued frames before a link closes (a clean stop takes at most 5 s).
    hangup_s_max: float = 2.0

    # dials
    dials_max: int = 32  # dials at the same time; the core allows itself fewer
    dial_addresses_max: int = 8  # addresses tried per dial; the rest is ignored
    # One dial, all addresses, until the link is up: 11 round trips, which are long over satellites.
    dial_s_max: float = 20.0
    # One address, until Noise and Yamux are established: 6 round trips.
    dial_address_s_max: float = 12.0
    # One address, until TCP is connected: a lost SYN is sent again after 1 s and 3 s.
    tcp_connect_s_max: float = 4.0
    # Between the starts of a dial's attempts, one per address, which run in parallel (RFC 8305 §8).
    dial_stagger_s: float = 0.25
    # Between a failed dial to an address and the next, whichever peer is expected there.
    address_backoff_s: float = 5.0
    # Ports of one IP address in backoff; at this number every port of that address is in backoff.
    address_ports_max: int = 8

    # connections
    connections_max: int = 128  # authenticated or not; the core keeps 32 links at most
    # Inbound connections without a link, handshakes included; a new one evicts the oldest.
    pending_connections_max: int = 64
    # No eviction before this age (a handshake takes 0.3 s), but for an address that had a link
    # before.
    pending_s_min: float = 1.0
    # Read from a pending connection; handshake, identify, pings and a hello need 5 KiB.
    pending_bytes_max: int = 256 * 1024
    handshake_s_max: float = 10.0  # from TCP to Noise and Yamux, whoever dialed
    link_setup_s_max: float = 10.0  # from Yamux to a link; a connection without one is closed then
    # Inbound, from one IPv4 address or IPv6 /64: a household or lab behind one NAT.
    address_connections_max: int = 16
    # Inbound, from one IPv4 /24 or IPv6 /48: half of `pending_connections_max`.
    subnet_connections_max: int = 32
    address_accepts_burst: int = 32  # connections in a row from one address: a lab that restarts
    address_accepts_per_s: float = 2.0  # after the burst: redials of 16 peers whose links are gone
    addresses_remembered_max: int = 4096  # addresses whose accepts and links are remembered; 1 MB
    # Whether the caps per address and subnet apply to this machine too: demos run 12 nodes on one.
    loopback_capped: bool = False
    # A connection is broken (half open) when the other kernel acknowledges nothing for so long.
    keepalive_s_max: float = 60.0
    # After the process ran out of file descriptors (trio.serve_listeners: the same).
    accept_retry_s: float = 0.1

    # streams
    # Open in one connection: we use two, identify and ping one each.
    connection_streams_max: int = 16
    # Streams that a peer opens in a row in one connection, short-lived ones included.
    stream_opens_burst: int = 32
    stream_opens_per_s: float = 8.0  # after the burst: lookups, pings
    # Yamux frames in a row that open, close or reset a stream, or ping: four for each stream.
    rare_frames_burst: int = 128
    # After the burst: such a frame costs up to 80 µs of the network thread.
    rare_frames_per_s: float = 64.0
    # Unread bytes that a peer may have in flight per stream: 20 MB/s at 50 ms.
    stream_window_bytes_max: int = 1024 * 1024
    connection_bytes_max: int = 8 * 1024 * 1024  # unread bytes of all streams of one connection
    negotiation_s_max: float = 10.0  # from a stream's opening to the choice of its protocol

    def __post_init__(self) -> None:
        for field in fields(self):
            if not isinstance(getattr(self, field.name), bool) and getattr(self, field.name) <= 0:
                raise ValueError(f"the limit {field.name} must be positive")
        for low, high in ORDER:
            if getattr(self, low) > getattr(self, high):
                raise ValueError(
                    f"the limit {low} ({getattr(self, low)}) is above {high} "
                    f"({getattr(self, high)})"
                )
        if self.stream_window_bytes_max < YAMUX_WINDOW_BYTES:
            raise ValueError(
                f"stream_window_bytes_max is below the {YAMUX_WINDOW_BYTES} bytes that every "
                "stream is granted"
            )
        windows = (
            2 * self.stream_window_bytes_max
            + (self.connection_streams_max - 2) * YAMUX_WINDOW_BYTES
        )
        if windows > self.connection_bytes_max:
            raise ValueError(
                f"connection_bytes_max is below the {windows} bytes that a connection's streams "
                "are granted"
            )


ORDER = (  # limits that only make sense when the first is at most the second
    ("control_frame_bytes_max", "bulk_frame_bytes_max"),
    ("bulk_frame_bytes_max", "bulk_queue_bytes_max"),
    ("bulk_frame_bytes_max", "receive_queue_bytes_max"),
    ("control_read_s_max", "read_s_max"),
    ("dial_address_s_max", "dial_s_max"),
    ("dial_stagger_s", "dial_address_s_max"),
    ("pending_connections_max", "connections_max"),
    ("address_connections_max", "subnet_connections_max"),
    ("pending_s_min", "handshake_s_max"),
)


TransportEvent = PeerUp | PeerDown | IdentityShared | DialFailed | Frame | Reachable
OnEvent = Callable[[TransportEvent], None]

ALREADY_CONNECTED = "already connected"
ALREADY_DIALING = "already dialing"
LOOPBACK = ("/ip4/127.", "/ip6/::1/")  # at the beginning of an address: of this machine
OURSELVES = "that is ourselves"
NO_ANSWER = "no answer in time"
NO_SUCH_NAME = (
    "the name in its address can't be resolved here; check DNS and /etc/hosts, or have it "
    "announce an IP address"
)
OWN_ADDRESS = (
    "its address is this node's own address too, as in containers; set `announce` on its machine, "
    "and join again"
)
HUNG_UP = "the peer hung up"
LINK_REFUSED = "the peer refused the link"
NOT_LET_IN = "the peer doesn't let us in"
NO_MORE_BULK = "today's budget is nearly used up: no more models"
NOTHING_LEFT = "nothing may cross now: today's budget is used up, or the node rests"
BACKING_OFF = "its addresses failed a moment ago"
IDENTITY_IN_USE = "another running node has this node's identity"
BANNED = "that peer is shut out"
ANOTHER_PROTOCOL = "the peer doesn't speak p2pnode's protocol, or belongs to another swarm"

# Credentials, or the reply to them: four proofs and eight keys need half of it.
GATE_BYTES_MAX = 1024


class Gate(Protocol):
    """Decides which peers may have a link.

    Called in the transport's own thread: quick, safe from any thread, never raises.

    Noise has proved both sides' keys before, so credentials and replies may be bound to the two
    peer ids.
    """

    @property
    def tag(self) -> str:
        """Part of our protocols' names: non-members, who don't know it, can't ask for them.

        '' in an open swarm.
        """

    def allows(self, peer: PeerId) -> bool:
        """Return True if `peer` may ask for a link at all. False for banned peers."""

    def credentials(self, peer: PeerId) -> bytes:
        """Return the proof of our membership for `peer`, which we dialed; at most
        GATE_BYTES_MAX.
        """

    def verify(self, peer: PeerId, credentials: bytes) -> bytes | None:
        """Check the credentials of `peer`, which dialed us.

        Returns our reply (GATE_BYTES_MAX at most); None: refused.
        """

    def verify_reply(self, peer: PeerId, reply: bytes) -> str:
        """Check the reply of `peer`, which we dialed and which admitted us.

        Returns why it is no member; '' when it is one.
        """


class OpenGate:
    """The gate of an open swarm: it admits every peer."""

    tag = ""

    def allows(self, peer: PeerId) -> bool:
        """Return True for every peer."""
        return True

    def credentials(self, peer: PeerId) -> bytes:
        """Return no credentials."""
        return b""

    def verify(self, peer: PeerId, credentials: bytes) -> bytes | None:
        """Admit `peer`."""
        return b""

    def verify_reply(self, peer: PeerId, reply: bytes) -> str:
        """Accept every peer as a member."""
        return ""


class Transport(ABC):
    """Opens links to peers and carries frames.

    Call all methods in the thread of the asyncio loop that `start` ran in.

    Events come in that thread too. For each peer, `PeerUp` and `PeerDown` strictly alternate, and a
    `Frame` comes only between them. Every `dial` ends in one `DialFailed`, or in the `PeerUp` of a
    link to that peer, whichever side dialed it: when both dial at the same time, the connection
    dialed by the lower peer id survives. After `stop` was called there are no more events.
    """

    _bulk_room_callback: Callable[[PeerId], None] | None = None
    _on_event: OnEvent | None = None

    def _emit(self, event: TransportEvent) -> None:
        """Pass an event to the driver, between `start` and `stop`."""
        if self._on_event is not None:
            try:
                self._on_event(event)
            except Exception:
                log.exception("the handler of %s failed", type(event).__name__)

    @abstractmethod
    async def start(self, on_event: OnEvent) -> None:
        """Listen, and begin to emit events.

        `on_event` must not wait; what it raises is logged. Raises ConfigError.
        """

    @abstractmethod
    def dial(self, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        """Begin to open a link and return at once.

        `peer` None: the one that the first address names in its /p2p/ part.
        """

    @abstractmethod
    def send(self, peer: PeerId, frame: bytes, *, bulk: bool = False) -> bool:
        """Queue a frame and return at once. False: no link, or the bulk queue is full.

        A full control queue drops its oldest frame and takes this one. Raises ValueError when the
        frame is above its queue's cap.
        """

    @abstractmethod
    def has_bulk_queued(self, peer: PeerId) -> bool:
        """Return True if bulk frames to `peer` are queued."""

    def on_bulk_room(self, callback: Callable[[PeerId], None]) -> None:
        """Have `callback(peer)` called when a bulk queue that refused a frame is half empty again;
        never within `send`.
        """
        self._bulk_room_callback = callback

    @abstractmethod
    def hangup(self, peer: PeerId, reason: str) -> None:
        """Close a link after its queued frames are sent, within `hangup_s_max`.

        Ends in `PeerDown(peer, reason)`.
        """

    @abstractmethod
    async def stop(self) -> None:
        """Close everything: links, listeners, tasks, threads. May be called twice."""

    @property
    @abstractmethod
    def addresses(self) -> tuple[str, ...]:
        """Multiaddrs at which others can dial us, each ending in /p2p/<our id>; empty before
        `start`.
        """

    @property
    def local_addresses(self) -> tuple[str, ...]:
        """Addresses for dials from the local network, looked up again: interfaces come and go."""
        return self.addresses

    async def meet(self, rendezvous: bytes) -> tuple[str, ...]:
        """Announce us at a public meeting point under these 20 bytes, and return the others'
        addresses.

        Raises OSError when no meeting point answers.
        """
        return ()

    @abstractmethod
    def traffic(self) -> dict[PeerId, Traffic]:
        """Return the counts for each connected peer, since its link came up."""

    def round_trips(self) -> dict[PeerId, float]:
        """Return the round trip in seconds for each directly connected peer, where the system
        measures it.
        """
        return {}

    def nat_status(self) -> dict[str, object]:
        """Return how peers reach us, and through which relays, as JSON types; empty when this
        transport can't know.
        """
        return {}

    @property
    @abstractmethod
    def total(self) -> Traffic:
        """Counts over all links since `start`."""

    def set_quota(self, quota: ByteQuota, changed: Callable[[Flow], None]) -> None:
        """Limit the wire bytes that may cross, in place of an earlier quota; `changed` is called
        whenever `Flow` changes.

        When the quota stops bulk, links with a transfer in progress close; when it stops
        everything, all links do. A larger quota later allows both again. Raises ConfigError when
        the transport doesn't count bytes.
        """
        raise ConfigError(
            "this transport doesn't count its bytes, so it can't hold a budget: leave budget out"
        )


@dataclass(frozen=True, slots=True)
class DialPlan:
    """Peer to dial and its addresses, without their /p2p/ part.

    `reason`: why there is no peer or no address, else ''.
    """

    peer: PeerId | None
    addresses: tuple[str, ...]
    reason: str = ""


def plan_dial(peer: PeerId | None, addresses: tuple[str, ...], limits: TransportLimits) -> DialPlan:
    """Choose peer and addresses of a dial.

    Drops addresses that name another peer, or none where one is needed. Never raises.
    """
    usable: list[str] = []
    reason = "no address"
    for address in addresses[: limits.dial_addresses_max]:
        where, mark, text = address.rpartition("/p2p/")
        try:
            named = peer_from_text(text) if mark else None
        except ValueError as error:
            reason = str(error)
            continue
        if peer is None and named is None:
            reason = f"'{address}' has no /p2p/ part that names the peer"
        elif named is not None and peer is not None and named != peer:
            reason = f"'{address}' belongs to another peer"
        else:
            peer = peer or named
            usable.append(where if mark else address)
    usable.sort(key=lambda where: CIRCUIT in where)  # direct addresses first
    return DialPlan(peer, tuple(usable), "" if usable else reason)


def address_timeouts(
    addresses: tuple[str, ...], limits: TransportLimits
) -> list[tuple[str, float]]:
    """Return each address with its timeout (s).

    Direct addresses that don't answer leave half of a dial's time to relays.
    """
    direct = sum(CIRCUIT not in address for address in addresses)
    share = limits.dial_address_s_max
    if 0 < direct < len(addresses):
        share = min(share, limits.dial_s_max / 2 / direct)
    return [(address, limits.dial_s_max if CIRCUIT in address else share) for address in addresses]


def why_no_dial(
    plan: DialPlan,
    limits: TransportLimits,
    gate: Gate,
    ourselves: PeerId,
    links: Container[PeerId],
    dials: Collection[PeerId],
) -> str:
    """Return why a dial can't begin, '' when it can. `links`, `dials`: peers that have one."""
    if plan.peer is None:
        return plan.reason
    if plan.peer == ourselves:
        return OURSELVES
    if not gate.allows(plan.peer):
        return BANNED
    if plan.peer in links:
        return ALREADY_CONNECTED
    if plan.peer in dials:
        return ALREADY_DIALING
    return plan.reason if len(dials) < limits.dials_max else "too many dials at once"


def check_frame(frame: bytes, bulk: bool, limits: TransportLimits) -> None:
    """Raise ValueError when `frame` is above its queue's cap: the caller's mistake, not the
    peer's.
    """
    cap = limits.bulk_frame_bytes_max if bulk else limits.control_frame_bytes_max
    if len(frame) > cap:
        raise ValueError(
            f"a {'bulk' if bulk else 'control'} frame has at most {cap} bytes, not {len(frame)}"
        )


EXAMPLE = "for example /ip4/0.0.0.0/tcp/4001"


def explain_bind_error(address: str, error: OSError) -> tuple[str, str]:
    """Return why `address` can't be listened on, and what to do about it."""
    match error.errno:
        case errno.EADDRINUSE:
            advice = (
                "stop the program that has the port (`ss -ltnp` names it), or choose another port "
                "(0: any free one)"
            )
            return f"{address} is in use", advice
        case errno.EACCES:
            return f"{address} needs more rights than we have", "choose a port above 1023"
        case errno.EADDRNOTAVAIL:
            return f"{address} is no address of this machine", f"give {EXAMPLE}"
    return f"{address} can't be listened on ({error.strerror or error})", f"give {EXAMPLE}"


# --- open files -----------------------------------------------------------------------------------
# Makes sure that this process may open as many files as its connections need.
#
# Owns the number of descriptors and the soft limit. Must never lower a limit, nor start a node that
# would have to refuse peers for lack of descriptors.


FILES_BESIDE = 64  # log, database, blobs, trainer, control socket: a daemon has about 30
SOFT_MAX = 65_536  # some libraries make a table with an entry for each possible descriptor


def files_needed(limits: TransportLimits) -> int:
    """Return the most file descriptors open at a time: connections, dials under way, and files
    beside the transport.
    """
    return limits.connections_max + limits.dials_max + FILES_BESIDE


def provide_files(limits: TransportLimits) -> None:
    """Raise the soft limit on open files if it is too low.

    Raises ConfigError when the hard limit is too low.
    """
    need = files_needed(limits)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= need:
        return
    if hard != resource.RLIM_INFINITY and hard < need:
        raise ConfigError(
            f"this process may open only {hard} files, and {limits.connections_max} connections "
            f"need {need}: raise the limit, for example with LimitNOFILE={4 * need} in its "
            f"service or `ulimit -Hn {4 * need}` as root"
        )
    wanted = SOFT_MAX if hard == resource.RLIM_INFINITY else min(hard, SOFT_MAX)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(wanted, need), hard))
