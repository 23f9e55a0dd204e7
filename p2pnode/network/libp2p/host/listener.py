"""Accepts TCP connections, and limits how many there are and what they may send before they have a
link.

Owns the listening ports, the table of inbound connections, and each socket's reads and writes. Must
never let one connection delay the next, never stop because of an error of accept(2), and never
decide by peer id, which is known only after Noise.

An inbound connection is **pending** until it has a link (`InboundLimiter.mark_in_use`). A new
connection is closed before a byte is exchanged (by RST, so that our kernel keeps nothing of it) in
two cases:

1. its address has connected too often recently (one token bucket for each address);
2. its address, its subnet, or all pending connections together are at their cap, and no pending
   connection can be evicted.

The limiter evicts the oldest pending connection of the busiest subnet, but none in its first
second. So a flood from one address or subnet ends its own connections and not others', and a flood
from everywhere can't evict faster than an honest handshake finishes. Addresses that had a link
before come first: they are never evicted for an unknown address, and may evict one at once.

An IPv4 address counts for itself and its /24; an IPv6 address for its /64 (one household) and its
/48.

Source: TCP SYN caches (Lemon 2002) for evicting the oldest of the busiest; Bitcoin Core
`AttemptToEvictConnection`.
"""

from __future__ import annotations

import errno
import ipaddress
import logging
import math
import socket
import struct
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import trio
from libp2p.abc import IRawConnection
from libp2p.io.exceptions import ConnectionClosedError, IOException
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.transport.exceptions import OpenConnectionError
from libp2p.transport.tcp.tcp import TCP, TCPListener
from multiaddr import Multiaddr

from p2pnode.config.units import RATE_MIN, Rates, patience_s
from p2pnode.network.fault_log import peer_fault
from p2pnode.network.transport import (
    NOTHING_LEFT,
    WINDOW_S,
    YAMUX_WINDOW_BYTES,
    ByteQuota,
    Flow,
    Pacer,
    TrafficCounter,
    TransportLimits,
    piece_bytes,
    window_bytes,
)
from p2pnode.protocols.api.token_buckets import TokenBuckets

# --- shaping --------------------------------------------------------------------------------------
# Counts the bytes of all libp2p sockets, and limits the rate of bulk frames.
#
# Owns the count of every socket's bytes (`ByteMeter`) and one link's share of the rates
# (`LinkShaper`). Call everything in the trio thread; counts may be read from any thread. Must never
# make a control frame wait, and never count a byte twice: a link books bulk before it crosses, and
# refunds the booking when the socket has counted the bytes. The arithmetic is in
# `transport/interface.py`.
#
# **Upload** is limited where bulk is written: a link books a piece, waits for its turn and writes
# it. **Download** is limited where bulk is read: a peer gets new Yamux credit only for what we have
# read, so it has one window in flight at most. The window that the specification grants at first
# (256 KiB) is too large for slow lines, and for small daily budgets, which it may exceed at the
# end. So each hello says how fast its sender reads, and both sides of the bulk stream start with a
# smaller window, which grows with the round trip. A peer that ignores this sends more than it was
# granted, and is disconnected.


# Windows still in flight when bulk stops that fit into the rest of the daily budget.
WINDOWS_IN_RESERVE = 10

PIECE_BYTES_MIN = 500  # the piece at the lowest rate
ROUND_TRIP_S_MAX = 2.0  # the longest that a window is sized for: two satellite hops


class ByteMeter:
    """Counts the bytes of all sockets of a transport, and stops bulk or everything when the quota
    is used up.
    """

    def __init__(self, rates: Rates | None = None) -> None:
        self.rates = rates or Rates()
        self.counter = TrafficCounter(self.rates)
        self.announced_rates = (self.rates.upload, self.rates.download)  # sent in our hello
        # In flight on one link: by so much a link may exceed the quota.
        self.link_bytes_max = 1 << 30
        self._on_flow: Callable[[Flow], None] = lambda flow: None
        self._bulk_allowed = trio.Event()
        self._bulk_allowed.set()

    def sent(self, size: int) -> None:
        """Count `size` bytes that a socket has taken."""
        if self.counter.sent(size, trio.current_time()):
            self._flow_changed()

    def received(self, size: int) -> None:
        """Count `size` bytes that a socket has given."""
        if self.counter.received(size, trio.current_time()):
            self._flow_changed()

    def set_quota(self, quota: ByteQuota, on_flow: Callable[[Flow], None]) -> None:
        """Set the quota; `on_flow` is called on each change.

        Links opened later get windows that fit between its two limits.
        """
        self._on_flow = on_flow
        window = (quota.all - quota.bulk) // WINDOWS_IN_RESERVE
        if window < YAMUX_WINDOW_BYTES:
            rates = (self.rates.download, max(int(window / WINDOW_S), RATE_MIN))
            self.announced_rates = (self.rates.upload, min(rate for rate in rates if rate))
            self.link_bytes_max = max(window, PIECE_BYTES_MIN)
        if self.counter.set_quota(quota):
            self._flow_changed()

    def _flow_changed(self) -> None:
        if self.counter.flow is Flow.ALL:
            self._bulk_allowed.set()
        elif self._bulk_allowed.is_set():
            self._bulk_allowed = trio.Event()
        self._on_flow(self.counter.flow)

    @property
    def exhausted(self) -> bool:
        """True when the quota is used up, so that nothing may cross."""
        return self.counter.flow is Flow.NOTHING

    async def wait_for_bulk(self, pacer: Pacer, size: int, scope: trio.CancelScope) -> None:
        """Wait until a piece of bulk of `size` bytes may cross; the deadline of `scope` is extended
        by the wait.
        """
        now = trio.current_time()
        if wait := pacer.book(size, now):
            scope.deadline += wait
            await trio.sleep(wait)
        if not self._bulk_allowed.is_set():
            began = trio.current_time()
            deadline = scope.deadline
            scope.deadline = float("inf")
            await self._bulk_allowed.wait()
            scope.deadline = deadline + trio.current_time() - began


class LinkShaper:
    """Limits the rate of one link's bulk, and extends the deadlines of its frames as long as they
    make progress.

    Call `apply_peer_rates` before any bulk crosses.
    """

    def __init__(
        self, meter: ByteMeter, limits: TransportLimits, piece_bytes_max: int, read_bytes_max: int
    ) -> None:
        self.write_s = limits.write_s_max
        self.read_s = limits.read_s_max
        self.last_bulk_at = float("-inf")  # when bulk last crossed, in either direction
        self._meter = meter
        self._limits = limits
        self._up = meter.counter.up
        self._down = meter.counter.down
        self.write_bytes = piece_bytes(
            meter.rates.upload, min(piece_bytes_max, meter.link_bytes_max)
        )
        self.read_bytes = piece_bytes(meter.rates.download, read_bytes_max)

    def apply_peer_rates(self, upload: int, download: int) -> tuple[int, int]:
        """Adapt to the rates in the peer's hello (bytes/s; 0: unlimited).

        Returns the bulk stream's windows: ours, theirs.
        """
        window = window_bytes(download, YAMUX_WINDOW_BYTES)
        self.write_bytes = min(self.write_bytes, window // 2) if download else self.write_bytes
        self.write_s = self._limits.write_s_max + patience_s(
            download, self._limits.bulk_frame_bytes_max
        )
        self.read_s = self._limits.read_s_max + patience_s(
            upload, self._limits.bulk_frame_bytes_max
        )
        return window_bytes(self._meter.announced_rates[1], YAMUX_WINDOW_BYTES), window

    def window_growth(self, window: int, round_trip_s: float) -> int:
        """Return the bytes by which our receive window should grow.

        They are booked now, since the peer may send them at once.
        """
        most = min(self._limits.stream_window_bytes_max, self._meter.link_bytes_max)
        wanted = window_bytes(
            self._meter.announced_rates[1], most, min(round_trip_s, ROUND_TRIP_S_MAX)
        )
        if wanted > window:
            self._down.book(wanted - window, trio.current_time())
        return max(0, wanted - window)

    async def wait_to_write(self, size: int, scope: trio.CancelScope) -> None:
        """Wait until `size` bytes of bulk may be written; call `finished_write` after writing
        them.
        """
        self.last_bulk_at = trio.current_time()
        await self._meter.wait_for_bulk(self._up, size, scope)

    def finished_write(self, size: int, scope: trio.CancelScope) -> None:
        """Refund `size` booked bytes, which the socket has counted; extend the frame's deadline,
        that of `scope`.
        """
        scope.deadline += patience_s(RATE_MIN, size)
        self._up.refund(size)

    async def wait_to_read(self, scope: trio.CancelScope) -> int:
        """Wait until bulk may be read; returns the most bytes to read.

        Call `finished_read` after reading.
        """
        await self._meter.wait_for_bulk(self._down, self.read_bytes, scope)
        return self.read_bytes

    def finished_read(self, size: int, scope: trio.CancelScope) -> None:
        """Refund the bytes that were booked and not read; extend the frame's deadline, that of
        `scope`.
        """
        scope.deadline += patience_s(RATE_MIN, size)
        self.last_bulk_at = trio.current_time()
        self._down.refund(self.read_bytes - size)

    def received(self, size: int) -> None:
        """Refund `size` bytes of bulk that the socket has counted: `wait_to_read` books them
        instead.
        """
        self._down.refund(size)


# One read of a pending connection, whatever length it announces: one Noise message.
PENDING_READ_BYTES = 64 * 1024
LINK_READ_BYTES = 256 * 1024  # one read of any other connection: a chunk
HANDSHAKE_TIMEOUT = "no handshake in time"
RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # SO_LINGER
NO_DESCRIPTORS = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}
NO_DESCRIPTORS_LOG_S = 60.0  # between two log lines about missing file descriptors

log = logging.getLogger(__name__)


def multiaddr_text(remote: tuple[str, int] | None) -> str:
    """Return a TCP endpoint as a multiaddr, the form of our log lines and of fail2ban's filter; ''
    for None.
    """
    if remote is None:
        return ""
    host = remote[0].partition("%")[0]  # fe80::1%eth0
    return f"/{'ip6' if ':' in host else 'ip4'}/{host}/tcp/{remote[1]}"


def address_groups(host: str) -> tuple[str, str, bool]:
    """Return the address and the subnet whose caps apply to `host`, and whether it is this
    machine.
    """
    try:
        ip = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host, host, False
    if isinstance(ip, ipaddress.IPv6Address):
        if ip.ipv4_mapped is None:
            bits = int(ip)
            return f"{bits >> 64:x}::/64", f"{bits >> 80:x}::/48", ip.is_loopback
        ip = ip.ipv4_mapped
    text = str(ip)
    return text, text.rpartition(".")[0] + ".0/24", ip.is_loopback


@dataclass(slots=True, eq=False)
class InboundConnection:
    """One inbound connection, until its socket is closed."""

    remote: tuple[str, int]  # IP address and port
    address: str
    subnet: str
    linked_before: bool  # whether its address had a link before
    since: float
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    pending: bool = True
    received: int = 0

    def fault(self, reason: str) -> None:
        """Log why this connection is refused or closed."""
        peer_fault("", multiaddr_text(self.remote), reason)

    def handshake_failed(self, reason: str) -> None:
        """Log a failed handshake, unless the other side sent nothing: that is a port check, and no
        fault.
        """
        if self.received or reason == HANDSHAKE_TIMEOUT:
            self.fault(reason)


class InboundLimiter:
    """Keeps the table of inbound connections, and decides which new ones to accept.

    Call all methods in the trio thread.
    """

    def __init__(
        self, limits: TransportLimits, clock: Callable[[], float] = trio.current_time
    ) -> None:
        self.limits = limits
        self._clock = clock
        self._connections: dict[InboundConnection, None] = {}  # oldest first
        self._linked_addresses: dict[str, None] = {}  # the latest last
        self._accepts = TokenBuckets[str](
            limits.address_accepts_per_s,
            limits.address_accepts_burst,
            limits.addresses_remembered_max,
        )

    @property
    def pending_count(self) -> int:
        """The number of inbound connections without a link."""
        return sum(one.pending for one in self._connections)

    def __len__(self) -> int:
        return len(self._connections)

    def admit(self, host: str, port: int) -> InboundConnection | None:
        """Accept a new connection into the table.

        Returns None, and logs the reason, when the caller must close it.
        """
        now = self._clock()
        limits = self.limits
        address, subnet, ours = address_groups(host)
        new = InboundConnection(
            (host, port), address, subnet, address in self._linked_addresses, now
        )
        capped = limits.loopback_capped or not ours
        if capped and not self._accepts.take(address, now):
            new.fault("connects too often")
        elif capped and not self._make_room(
            new, self._count(address) < limits.address_connections_max, address
        ):
            new.fault("too many connections from its address")
        elif capped and not self._make_room(
            new, self._count(subnet) < limits.subnet_connections_max, subnet
        ):
            new.fault("too many connections from its subnet")
        elif not self._make_room(
            new,
            self.pending_count < limits.pending_connections_max
            and len(self) < limits.connections_max,
        ):
            new.fault("too many connections")
        else:
            new.scope.deadline = now + limits.handshake_s_max + limits.link_setup_s_max
            self._connections[new] = None
            return new
        return None

    def _count(self, group: str) -> int:
        """Return the number of connections from an address or subnet."""
        return sum(group in (one.address, one.subnet) for one in self._connections)

    def _make_room(self, new: InboundConnection, free: bool, group: str = "") -> bool:
        """Return True if there is room, if need be after evicting a pending connection (of `group`,
        an address or subnet).
        """
        return free or self.evict("others wait, and it has no link", new, group)

    def evict(self, reason: str, new: InboundConnection | None = None, group: str = "") -> bool:
        """Close the oldest pending connection of the busiest subnet, in favour of `new`.

        Returns False if none may be closed.
        """
        old = self._clock() - self.limits.pending_s_min

        def protected(one: InboundConnection) -> bool:
            if new is None or one.linked_before < new.linked_before:
                return False
            return one.linked_before > new.linked_before or one.since > old

        candidates = [
            one
            for one in self._connections
            if one.pending and group in ("", one.address, one.subnet) and not protected(one)
        ]
        if not candidates:
            return False
        crowds = Counter(one.subnet for one in self._connections)
        # max() returns the first of equals, which is the oldest
        victim = max(candidates, key=lambda one: (not one.linked_before, crowds[one.subnet]))
        victim.fault(reason)
        victim.scope.cancel()
        self.remove(victim)
        return True

    def mark_in_use(self, remote: tuple[str, int] | None, *, linked: bool = True) -> None:
        """Note that the connection from `remote` isn't pending: it has a link, or (not `linked`)
        one of our services uses it.
        """
        for one in self._connections:
            if one.pending and one.remote == remote:
                one.pending = False
                one.scope.deadline = math.inf
                if linked:
                    self._linked_addresses.pop(one.address, None)
                    self._linked_addresses[one.address] = None
        if len(self._linked_addresses) > self.limits.addresses_remembered_max:
            del self._linked_addresses[next(iter(self._linked_addresses))]

    def remove(self, connection: InboundConnection) -> None:
        """Take a connection out of the table when its socket is closed, or about to be.

        May be called again.
        """
        self._connections.pop(connection, None)


class CountingStream(TrioTCPStream):
    """A TCP stream that counts its bytes, detects a dead remote host, and limits what a pending
    connection may send.

    `inbound`: the table's entry for this connection; None when we dialed.
    """

    def __init__(
        self, stream: trio.SocketStream, tcp: SafeTCP, inbound: InboundConnection | None = None
    ) -> None:
        super().__init__(stream)
        self.inbound = inbound
        self._tcp = tcp
        # an IPv6 address has four parts, which the package doesn't expect
        self._cached_remote_address = inbound.remote if inbound else stream.socket.getpeername()[:2]
        set_keepalive(stream.socket, tcp.limits.keepalive_s_max)

    async def read(self, n: int | None = None) -> bytes:
        """Read up to `n` bytes.

        Returns b'' at the end, and when a pending connection has sent more than it may.
        """
        pending = self.inbound is not None and self.inbound.pending
        cap = PENDING_READ_BYTES if pending else LINK_READ_BYTES
        try:
            # One reader: it needs no lock.
            data = bytes(await self.stream.receive_some(cap if n is None else min(n, cap)))
        except trio.BrokenResourceError as error:
            raise ConnectionClosedError(
                f"the connection broke: {error}", transport="tcp"
            ) from error
        except trio.ClosedResourceError:
            return b""
        self._tcp.meter.received(len(data))
        if self._tcp.meter.exhausted:
            await self.close()
            return b""
        if self.inbound is not None and self.inbound.pending:
            self.inbound.received += len(data)
            if self.inbound.received > self._tcp.limits.pending_bytes_max:
                self.inbound.fault("sends too much without having a link")
                await self.close()
                return b""
        return data

    async def write(self, data: bytes) -> None:
        """Send all of `data`."""
        if self._tcp.meter.exhausted:
            raise IOException(NOTHING_LEFT)
        try:
            await self.stream.send_all(data)  # one writer at a time: it needs no lock
        except trio.BrokenResourceError as error:
            raise ConnectionClosedError(
                f"the connection broke: {error}", transport="tcp"
            ) from error
        except trio.ClosedResourceError:
            return
        self._tcp.meter.sent(len(data))


def set_keepalive(sock: Any, seconds: float) -> None:
    """Have the kernel break a connection when the remote host acknowledges nothing for `seconds`:
    it is gone without a FIN.
    """
    idle = "TCP_KEEPALIVE" if sys.platform == "darwin" else "TCP_KEEPIDLE"
    options = {
        idle: seconds / 2,
        "TCP_KEEPINTVL": seconds / 8,
        "TCP_KEEPCNT": 4,
        "TCP_USER_TIMEOUT": seconds * 1000,
    }
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in options.items():
            if hasattr(socket, name):  # not all systems have all of them
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), max(1, int(value)))
    except OSError:
        log.debug("this connection has no keepalive", exc_info=True)


# Tunnels and PPPoE links often drop packets of 1,500 bytes without a word. With this maximum
# segment size, which holds for both directions, packets have at most 1,280 bytes: the least that
# IPv6 and QUIC require of a path. Headers take 0.6 % more.
SEGMENT_BYTES_MAX = 1220


class SafeListener(TCPListener):
    """Listens on a port of its own (the package shares ports), and serves the connections that the
    limiter accepts.
    """

    def __init__(self, tcp: SafeTCP, handler: Any) -> None:
        super().__init__(handler)
        self._tcp = tcp
        self._warned_at = float("-inf")

    async def listen(self, maddr: Multiaddr) -> None:
        """Bind the port of `maddr`.

        Raises OSError; the swarm swallows it, so `SafeTCP.listen_error` keeps it too.
        """
        host = maddr.value_for_protocol(
            "ip6" if any(p.name == "ip6" for p in maddr.protocols()) else "ip4"
        )
        try:
            listeners = await trio.open_tcp_listeners(
                int(maddr.value_for_protocol("tcp") or 0), host=host
            )
        except OSError as error:
            self._tcp.listen_error = (str(maddr), error)
            raise
        # Ours to close from here on, also when what follows is cancelled.
        self.listeners.extend(listeners)
        if self._nursery is None:
            await self._spawn_background_task()
        assert self._nursery is not None
        for listener in listeners:
            if not ipaddress.ip_address(host).is_loopback:
                with suppress(OSError):  # macOS takes it only on connected sockets
                    listener.socket.setsockopt(
                        socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES_MAX
                    )
            self._nursery.start_soon(self._accept, listener)

    async def _accept(self, listener: trio.SocketListener) -> None:
        """Accept connections until the listener is closed.

        A failed accept ends that connection, never the listener.
        """
        while True:
            try:
                sock, remote = await listener.socket.accept()
            except trio.ClosedResourceError:
                return
            except OSError as error:
                if listener.socket.fileno() < 0:
                    return
                if error.errno in NO_DESCRIPTORS:
                    self._on_no_descriptors(error)
                    await trio.sleep(self._tcp.limits.accept_retry_s)
                else:  # the connection has ended already, or a firewall forbids it (accept(2))
                    await trio.lowlevel.checkpoint()
                continue
            inbound = (
                None
                if self._tcp.meter.exhausted
                else self._tcp.limiter.admit(str(remote[0]), int(remote[1]))
            )
            if inbound is None or self._nursery is None:
                reset_socket(sock)
            else:
                self._nursery.start_soon(self._serve, sock, inbound)

    def _on_no_descriptors(self, error: OSError) -> None:
        self._tcp.limiter.evict("we are out of file descriptors, and it has no link")
        if trio.current_time() - self._warned_at > NO_DESCRIPTORS_LOG_S:
            self._warned_at = trio.current_time()
            log.warning(
                "no new connection can be accepted (%s): raise the limit on open files (ulimit -n)",
                error.strerror,
            )

    async def _serve(self, sock: trio.socket.SocketType, inbound: InboundConnection) -> None:
        """Run the handler, which returns when the connection ends."""
        try:
            with inbound.scope:
                async with trio.SocketStream(sock) as stream:
                    await self.handler(CountingStream(stream, self._tcp, inbound))
        except Exception:
            log.debug("an inbound connection failed", exc_info=True)
        finally:
            sock.close()
            self._tcp.limiter.remove(inbound)
        if (
            inbound.scope.cancelled_caught
            and inbound.pending
            and inbound.scope.deadline <= trio.current_time()
        ):
            inbound.fault("no link in time")


def reset_socket(sock: Any) -> None:
    """Close a socket by RST, so that our kernel keeps no state of it."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    except OSError:
        log.debug("a refused connection had ended already")
    sock.close()


class SafeTCP(TCP):
    """The TCP transport of a host: it counts bytes, owns the ports it listens on, and limits
    inbound connections.
    """

    def __init__(
        self, limits: TransportLimits | None = None, meter: ByteMeter | None = None
    ) -> None:
        super().__init__()
        self.limits = limits or TransportLimits()
        self.limiter = InboundLimiter(self.limits)
        self.meter = meter or ByteMeter()
        self.listen_error: tuple[str, OSError] | None = None

    async def dial(self, maddr: Multiaddr) -> IRawConnection:
        """Connect to `maddr`. Raises OpenConnectionError, TooSlowError.

        The system resolves names, so /etc/hosts and `.local` count; the package would ask DNS
        servers only.
        """
        if self.meter.exhausted:
            raise OpenConnectionError(NOTHING_LEFT)
        host, port = str(maddr).split("/")[2:5:2]
        try:
            with trio.fail_after(self.limits.tcp_connect_s_max):
                stream = await trio.open_tcp_stream(host, int(port))
        except (OSError, ValueError) as error:
            raise OpenConnectionError(f"no connection to {maddr}") from error
        try:
            return RawConnection(CountingStream(stream, self), True)
        except OSError as error:  # the connection has ended already
            await trio.aclose_forcefully(stream)
            raise OpenConnectionError(f"the connection to {maddr} broke: {error}") from error

    def create_listener(self, handler_function: Any) -> TCPListener:
        """Make a `SafeListener`, which the swarm then starts."""
        return SafeListener(self, handler_function)
