"""The TCP transport of a libp2p host: listeners, outbound dials, and metered sockets.

No connection delays the next one, and no error from accept(2) stops a listener. Refused connections
are closed with RST, so that the kernel keeps no state for them.
"""

import errno
import ipaddress
import logging
import socket
import struct
import sys
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from p2pnode._bundled.libp2p.io.abc import ReadWriteCloser
from p2pnode._bundled.libp2p.io.exceptions import ConnectionClosedError, IOException
from p2pnode._bundled.libp2p.io.trio import TrioTCPStream
from p2pnode._bundled.libp2p.network.connection.raw_connection import RawConnection
from p2pnode._bundled.libp2p.transport.exceptions import OpenConnectionError
from p2pnode._bundled.libp2p.transport.tcp.tcp import TCP, TCPListener
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.network.libp2p.host.inbound import InboundConnection, InboundLimiter
from p2pnode.network.libp2p.host.shaping import ByteMeter
from p2pnode.network.libp2p.host.tunnel import DirectDial, ProxyDialer
from p2pnode.network.limits import TransportLimits
from p2pnode.network.proxy import Route
from p2pnode.status.link_failures import LinkFailure

# Read size on a pending connection, whatever length it announces: one Noise message.
PENDING_READ_BYTES = 64 * 1024
RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # The value for SO_LINGER.
NO_DESCRIPTORS = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}
NO_DESCRIPTORS_LOG_S = 60.0  # Minimum interval between warnings about file descriptors.

# Tunnels and PPPoE links often drop 1,500-byte packets silently. This segment size applies in both
# directions and keeps packets within 1,280 bytes, the minimum that IPv6 and QUIC require of a path.
# It costs 0.6% more in headers.
SEGMENT_BYTES_MAX = 1220
# Per address, until TCP is connected. A lost SYN is retransmitted after 1 s and 3 s.
TCP_CONNECT_S_MAX = 4.0
# Delay after running out of file descriptors, as in `trio.serve_listeners`.
ACCEPT_RETRY_S = 0.1

log = logging.getLogger(__name__)


class CountingStream(TrioTCPStream):
    """A TCP stream that counts bytes, detects dead hosts, and limits pending connections.

    Attributes:
        inbound: The limiter's entry for this connection, or None if it is outbound.
        is_proxied: Whether the connection leads through a proxy.
    """

    def __init__(
        self,
        stream: trio.SocketStream,
        tcp: SafeTCP,
        inbound: InboundConnection | None = None,
        *,
        is_proxied: bool = False,
    ) -> None:
        super().__init__(stream)
        self.inbound = inbound
        self.is_proxied = is_proxied
        self._tcp = tcp
        # py-libp2p does not expect the four-part address of an IPv6 socket.
        self._cached_remote_address = inbound.remote if inbound else stream.socket.getpeername()[:2]
        set_keepalive(stream.socket, tcp.limits.keepalive_s_max)

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return None for a tunnel, so that the proxy's address is not mistaken for the peer's."""
        return None if self.is_proxied else super().get_remote_address()

    async def read(self, n: int | None = None) -> bytes:
        """Read up to `n` bytes. Return no bytes at the end, or when a limit is exceeded."""
        pending = self.inbound is not None and self.inbound.pending
        size_max = PENDING_READ_BYTES if pending else self._tcp.limits.socket_read_bytes_max
        try:
            # There is only one reader, so no lock is needed.
            data = bytes(
                await self.stream.receive_some(size_max if n is None else min(n, size_max))
            )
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
                self.inbound.fault("sent too much data before opening a link")
                await self.close()
                return b""
        return data

    async def write(self, data: bytes) -> None:
        """Send all of `data`."""
        if self._tcp.meter.exhausted:
            raise IOException(LinkFailure.DATA_CAP_REACHED)
        try:
            await self.stream.send_all(data)  # Callers serialize their writes.
        except trio.BrokenResourceError as error:
            raise ConnectionClosedError(
                f"the connection broke: {error}", transport="tcp"
            ) from error
        except trio.ClosedResourceError:
            return
        self._tcp.meter.sent(len(data))


def is_proxied(raw: ReadWriteCloser) -> bool:
    """Return True if `raw` is a TCP connection through a proxy."""
    stream = getattr(raw, "stream", None)
    return isinstance(stream, CountingStream) and stream.is_proxied


def set_keepalive(sock: Any, seconds: float) -> None:
    """Make the kernel break the connection if the peer acknowledges nothing for `seconds`."""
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
            if hasattr(socket, name):  # Not every platform has every option.
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), max(1, int(value)))
    except OSError:
        log.debug("this connection has no keepalive", exc_info=True)


class SafeListener(TCPListener):
    """Binds a port exclusively, and serves the connections that the limiter admits."""

    def __init__(self, tcp: SafeTCP, handler: Any) -> None:
        super().__init__(handler)
        self._tcp = tcp
        self._warned_at = float("-inf")

    async def listen(self, maddr: Multiaddr) -> None:
        """Bind and listen on `maddr`.

        Raises:
            OSError: Binding failed. The swarm swallows this, so it is also stored in
                `SafeTCP.listen_error`.
        """
        is_ipv6 = any(protocol.name == "ip6" for protocol in maddr.protocols())
        host = maddr.value_for_protocol("ip6" if is_ipv6 else "ip4")
        port = int(maddr.value_for_protocol("tcp") or 0)
        try:
            listeners = await trio.open_tcp_listeners(port, host=host)
        except OSError as error:
            self._tcp.listen_error = (str(maddr), error)
            raise
        # Register the sockets before the next checkpoint, so that `abort` finds them.
        self.listeners.extend(listeners)
        if self._nursery is None:
            await self._spawn_background_task()
        assert self._nursery is not None
        for listener in listeners:
            if not ipaddress.ip_address(host).is_loopback:
                with suppress(OSError):  # macOS accepts this only on connected sockets.
                    listener.socket.setsockopt(
                        socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES_MAX
                    )
            self._nursery.start_soon(self._accept, listener)

    def abort(self) -> None:
        """Close the sockets immediately. Unlike `close`, this also works in a cancelled task."""
        for listener in self.listeners:
            listener.socket.close()
        self.listeners.clear()
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    async def _accept(self, listener: trio.SocketListener) -> None:
        """Accept connections until the listener is closed, whatever errors occur."""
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
                    await trio.sleep(ACCEPT_RETRY_S)
                else:  # The connection was aborted or blocked by a firewall; see accept(2).
                    await trio.lowlevel.checkpoint()
                continue
            inbound = None
            if not self._tcp.meter.exhausted:
                inbound = self._tcp.limiter.admit(str(remote[0]), int(remote[1]))
            if inbound is None or self._nursery is None:
                reset_socket(sock)
            else:
                self._nursery.start_soon(self._serve, sock, inbound)

    def _on_no_descriptors(self, error: OSError) -> None:
        self._tcp.limiter.evict("evicted to free a file descriptor before it had a link")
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
    """Close a socket with RST, so that the kernel keeps no state for it."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    except OSError:
        log.debug("a refused connection had ended already")
    sock.close()


class SafeTCP(TCP):
    """A TCP transport with metered sockets, exclusive ports and limits on inbound connections."""

    def __init__(
        self, limits: TransportLimits | None = None, meter: ByteMeter | None = None
    ) -> None:
        super().__init__()
        self.limits = limits or TransportLimits()
        self.limiter = InboundLimiter(self.limits)
        self.meter = meter or ByteMeter()
        self.proxy_dialer = ProxyDialer.from_environment(TCP_CONNECT_S_MAX)
        self.listen_error: tuple[str, OSError] | None = None

    async def dial(self, maddr: Multiaddr, *, use_proxy: bool = True) -> RawConnection:
        """Connect to `maddr`. Raises `OpenConnectionError` or `TooSlowError`.

        This uses the system's resolver, so /etc/hosts and `.local` names work. py-libp2p would only
        query DNS servers.
        """
        if self.meter.exhausted:
            raise OpenConnectionError(LinkFailure.DATA_CAP_REACHED)
        _, _, host, _, port, *_ = str(maddr).split("/")
        try:
            dial_directly = partial(trio.open_tcp_stream, host, int(port))
            if use_proxy and self.may_use_proxy(host, int(port)):
                return await self.connect(host, int(port), dial_directly)
            with trio.fail_after(TCP_CONNECT_S_MAX):
                return self.adopt(await dial_directly())
        except (OSError, ValueError) as error:
            raise OpenConnectionError(f"no connection to {maddr}") from error

    def may_use_proxy(self, host: str, port: int) -> bool:
        """Return True if a proxy is set, and the destination is not exempt from it."""
        dialer = self.proxy_dialer
        return dialer is not None and dialer.proxy.route(host, port) is not Route.DIRECT_ONLY

    async def connect(self, host: str, port: int, dial_directly: DirectDial) -> RawConnection:
        """Connect through the proxy, if one applies, or with `dial_directly`. Raises `OSError`."""
        if self.proxy_dialer is None or not self.may_use_proxy(host, port):
            return self.adopt(await dial_directly())
        stream, is_proxied = await self.proxy_dialer.connect(host, port, dial_directly)
        return self.adopt(stream, is_proxied=is_proxied)

    def adopt(
        self, stream: trio.SocketStream, *, initiator: bool = True, is_proxied: bool = False
    ) -> RawConnection:
        """Meter an outbound connection. Raises `OSError` if it has already ended."""
        try:
            return RawConnection(CountingStream(stream, self, is_proxied=is_proxied), initiator)
        except OSError:
            stream.socket.close()
            raise

    def create_listener(self, handler_function: Any) -> TCPListener:
        return SafeListener(self, handler_function)
