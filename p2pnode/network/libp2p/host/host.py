"""Create and run a libp2p host that works around the known defects of py-libp2p 0.8.1.

The host offers only Noise and Yamux. Other code in the process may use py-libp2p too, so every fix
except number 10 is a subclass or an argument, not a monkeypatch. Each has a regression test, mostly
in `tests/p2pnode/network/libp2p/test_host.py`. Other modules refer to these numbers.

1. A host frees a connection's slot only when it stops, so it refuses all inbound connections after
   the first 250. `SafeSwarm` frees the slot when the connection ends.
2. An exception in a stream handler stops the host. `SafeHost` resets the stream instead.
3. The receive window isn't enforced, so a peer can exhaust memory. `SafeYamux` disconnects a peer
   that exceeds its window, or that opens too many streams or opens them too often. It also limits
   the growth of windows.
4. A sender polls while its reader stalls, and is reset after 5 s. `SafeStream` waits for an event
   until the caller's deadline.
5. One stale address makes a live peer undialable for 60 s, and every dial waits 250 ms. `connect`
   dials a single address, without the peer store, the negative cache or the delay.
6. Listening sockets leak unless `close()` runs to completion without being cancelled. `running`
   always closes them.
7. Plaintext, secio, TLS and mplex are offered by default. `make_host` offers only Noise and Yamux.
8. Listeners use SO_REUSEPORT, so a second daemon on the same port silently takes half of the
   connections, and nothing limits who connects. `SafeListener` binds exclusively and has a limiter.
9. A host identifies every peer, keeps the responses forever, and dials peers that it has learned
   of, regardless of its watermarks. `SafeHost` answers identify and ping but sends neither, and
   `IdleConnector` never dials.
10. `swarm_connection` logs through the root logger's functions, which install a handler on stderr.
    No subclass can change that, so its `logging` name is rebound to the "libp2p" logger. That
    logger is silent unless the user adds a handler or sets LIBP2P_DEBUG.
11. A negotiation reads any number of lines of any length, and reveals all protocol names through
    `ls` and identify. `SafeMultiselect` reads a few short lines, and `SafeHost.serve` can serve a
    protocol without listing it.
12. A ping's time is recorded after it is written. If the response arrives first, the round trip
    equals the machine's uptime, and windows grow to their limit. `SafeYamux` records the time
    first.
13. The task that reads a connection also writes its responses, so two peers with full windows
    deadlock. `SafeYamux` queues the responses and keeps reading.
14. A handshake parses keys of any type and size: a fake RSA key of 64 kB blocks the network thread
    for a minute. `SafeNoise` accepts only Ed25519 keys, by their prefix and length, unless this
    node dials an RSA peer id (`rsa_handshake.py`).
15. Pings are answered at any rate, and every peer that sent one is remembered forever.
    `answer_pings` limits the rate and keeps no state.
"""

import errno
import logging
import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import trio
from google.protobuf.message import DecodeError, Message
from noise.connection import NoiseConnection

from p2pnode._bundled import libp2p
from p2pnode._bundled.libp2p.abc import (
    IMultiselectCommunicator,
    IMuxedConn,
    INetConn,
    INetStream,
    IRawConnection,
    ISecureConn,
)
from p2pnode._bundled.libp2p.connection_types import ConnectionType
from p2pnode._bundled.libp2p.crypto.ed25519 import create_new_key_pair
from p2pnode._bundled.libp2p.crypto.x25519 import create_new_key_pair as create_noise_key_pair
from p2pnode._bundled.libp2p.custom_types import StreamHandlerFn, TProtocol
from p2pnode._bundled.libp2p.exceptions import BaseLibp2pError, ParseError
from p2pnode._bundled.libp2p.host.basic_host import BasicHost
from p2pnode._bundled.libp2p.host.ping import ID as PING
from p2pnode._bundled.libp2p.host.ping import _handle_ping
from p2pnode._bundled.libp2p.identity.identify_push.identify_push import ID_PUSH
from p2pnode._bundled.libp2p.io.exceptions import IncompleteReadError, IOException
from p2pnode._bundled.libp2p.network.auto_connector import AutoConnector
from p2pnode._bundled.libp2p.network.config import ConnectionConfig, RetryConfig
from p2pnode._bundled.libp2p.network.connection import swarm_connection
from p2pnode._bundled.libp2p.network.connection.exceptions import RawConnError
from p2pnode._bundled.libp2p.network.connection.raw_connection import RawConnection
from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode._bundled.libp2p.network.swarm import Swarm
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.peer.peerstore import PeerStore
from p2pnode._bundled.libp2p.protocol_muxer.exceptions import MultiselectCommunicatorError
from p2pnode._bundled.libp2p.protocol_muxer.multiselect import Multiselect
from p2pnode._bundled.libp2p.protocol_muxer.multiselect_client import MultiselectClient
from p2pnode._bundled.libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator
from p2pnode._bundled.libp2p.security.noise.patterns import PatternXX
from p2pnode._bundled.libp2p.security.noise.pb.noise_pb2 import NoiseHandshakePayload
from p2pnode._bundled.libp2p.security.noise.transport import PROTOCOL_ID as NOISE_ID
from p2pnode._bundled.libp2p.security.noise.transport import Transport as NoiseTransport
from p2pnode._bundled.libp2p.stream_muxer.muxer_multistream import MuxerMultistream
from p2pnode._bundled.libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID as YAMUX_ID
from p2pnode._bundled.libp2p.stream_muxer.yamux.yamux import Yamux
from p2pnode._bundled.libp2p.transport.exceptions import OpenConnectionError
from p2pnode._bundled.libp2p.transport.upgrader import TransportUpgrader
from p2pnode._bundled.libp2p.utils.varint import (
    encode_varint_prefixed,
    read_varint_prefixed_bytes_limited,
)
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode._bundled.multiaddr.exceptions import Error as MultiaddrError
from p2pnode.network.libp2p.host import VERSION
from p2pnode.network.libp2p.host.inbound import HANDSHAKE_TIMEOUT, InboundConnection
from p2pnode.network.libp2p.host.rsa_handshake import is_hashed, secure_rsa_server
from p2pnode.network.libp2p.host.tcp import SafeListener, SafeTCP
from p2pnode.network.libp2p.host.yamux import NoiseSession, SafeYamux
from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.wire.quoting import quote

assert libp2p.__version__ == VERSION, (
    f"p2pnode's patches require libp2p {VERSION}, not {libp2p.__version__}: see constraints.txt"
)

# Each line names a protocol, and a client may try a few versions of it.
NEGOTIATION_LINES_MAX = 32
NEGOTIATION_LINE_BYTES_MAX = 1024  # py-libp2p would read any length.
PING_PAUSE_S = 0.05  # Between responses on one stream. Clients ping once per second.
# Per decrypted message. Key and signature take 104 bytes, and go-libp2p adds its muxers' names.
HANDSHAKE_BYTES_MAX = 1024
ED25519_KEY_BYTES = 36
ED25519_KEY_PREFIX = b"\x08\x01\x12\x20"  # Protobuf for "type Ed25519, length 32".

MESSAGE_BYTES_MAX = 4096  # An honest service message has a few addresses at most.
# What py-libp2p and the network raise when a dial, a handshake or a request fails.
FAULTS = (
    BaseLibp2pError,
    MultiaddrError,
    OSError,
    ValueError,
    DecodeError,
    trio.TooSlowError,
    trio.BrokenResourceError,
)

ANSWER_S_MAX = 10.0  # For a peer to respond to a request, or to dial back.
# To close a stream, connection or host gracefully. Then it is torn down.
CLOSE_S_MAX = 1.0
REASON_CHARACTERS_MAX = 200  # An error's text may come from the peer.

log = logging.getLogger(__name__)


def silence_libp2p_logging() -> None:
    """Apply fix 10. Calling this again has no effect."""
    logger = logging.getLogger("libp2p")
    if not logger.handlers:
        logger.addHandler(logging.NullHandler())
    vars(swarm_connection)["logging"] = logger


silence_libp2p_logging()


class _HandlerTable(dict[TProtocol | None, StreamHandlerFn | None]):
    """Handlers by protocol. `keys` omits the unlisted protocols."""

    def __init__(self, handlers: Mapping[TProtocol | None, StreamHandlerFn | None]) -> None:
        super().__init__(handlers)
        self.unlisted: set[TProtocol] = set()

    # `ls` and identify use `keys`, but a lookup does not.
    def keys(self) -> Any:
        return [name for name in self if name not in self.unlisted]


class _BoundedCommunicator(MultiselectCommunicator):
    """Limits the number and the length of a negotiation's lines (fix 11)."""

    def __init__(self, wrapped: IMultiselectCommunicator) -> None:
        assert isinstance(wrapped, MultiselectCommunicator)
        super().__init__(wrapped.read_writer)
        self._lines_left = NEGOTIATION_LINES_MAX

    async def read(self) -> str:
        """Return the next line without its newline. Raises `MultiselectCommunicatorError`."""
        self._lines_left -= 1
        if self._lines_left < 0:
            raise MultiselectCommunicatorError(f"more than {NEGOTIATION_LINES_MAX} lines")
        try:
            line = await read_varint_prefixed_bytes_limited(
                self.read_writer, NEGOTIATION_LINE_BYTES_MAX
            )
            if not line.endswith(b"\n"):
                raise ParseError("missing newline")
            return line[:-1].decode()
        except (ParseError, IOException, ValueError) as error:
            raise MultiselectCommunicatorError(
                "fail to read from multiselect communicator"
            ) from error


class SafeMultiselect(Multiselect):
    """Bounds the negotiations that a peer starts (fix 11)."""

    async def negotiate(
        self, communicator: IMultiselectCommunicator, negotiate_timeout: int = 10
    ) -> Any:
        return await super().negotiate(_BoundedCommunicator(communicator), negotiate_timeout)


class SafeMultiselectClient(MultiselectClient):
    """Bounds the negotiations that this host starts (fix 11)."""

    async def select_one_of(
        self,
        protocols: Sequence[TProtocol],
        communicator: IMultiselectCommunicator,
        negotiate_timeout: int = 10,
    ) -> TProtocol:
        return await super().select_one_of(
            protocols, _BoundedCommunicator(communicator), negotiate_timeout
        )


def bound_negotiation(selector: Any) -> None:
    """Apply fix 11 to a host, or to a selector of security transports or muxers."""
    selector.multiselect = SafeMultiselect(selector.multiselect.handlers)
    selector.multiselect_client = SafeMultiselectClient()


class SafeMuxer(MuxerMultistream):
    """Creates a `SafeYamux` per connection. py-libp2p ignores the class that it is given."""

    def __init__(self, limits: TransportLimits) -> None:
        super().__init__({TProtocol(YAMUX_ID): Yamux}, whole_seconds(limits.handshake_s_max))
        bound_negotiation(self._selector)
        self._limits = limits

    async def new_conn(self, conn: ISecureConn, peer_id: ID) -> IMuxedConn:
        await self._selector.select(conn, conn.is_initiator, self.negotiate_timeout)
        return SafeYamux(NoiseSession.adopt(conn), peer_id, self._limits)


class _CheckedHandshake(NoiseConnection):  # type: ignore[misc]  # The library has no types.
    """Accepts only Ed25519 keys (fix 14). Instances are created by assigning `__class__`."""

    def read_message(self, data: bytes) -> bytes:
        """Decrypt a handshake message. Raises `ValueError` for any key but Ed25519."""
        payload = bytes(super().read_message(data))
        if len(payload) > HANDSHAKE_BYTES_MAX:
            raise ValueError(f"a handshake of {len(payload)} bytes")
        if payload and not _has_ed25519_key(payload):
            raise ValueError("its key isn't an Ed25519 key")
        return payload


def _has_ed25519_key(payload: bytes) -> bool:
    try:
        key = NoiseHandshakePayload.FromString(payload).identity_key
    except DecodeError:
        return False
    return len(key) == ED25519_KEY_BYTES and key.startswith(ED25519_KEY_PREFIX)


class _CheckedPattern(PatternXX):
    def create_noise_state(self, prologue: bytes | None = None) -> NoiseConnection:
        state = super().create_noise_state(prologue)
        state.__class__ = _CheckedHandshake
        return state


class SafeNoise(NoiseTransport):
    """The Noise transport, restricted to Ed25519 keys (fix 14)."""

    def get_pattern(self) -> PatternXX:
        return _CheckedPattern(self.local_peer, self.libp2p_privkey, self.noise_privkey)

    async def secure_outbound(self, conn: IRawConnection, peer_id: ID) -> ISecureConn:
        if is_hashed(peer_id):
            pattern = PatternXX(self.local_peer, self.libp2p_privkey, self.noise_privkey)
            return await secure_rsa_server(pattern, conn, peer_id)
        return await super().secure_outbound(conn, peer_id)


class IdleConnector(AutoConnector):
    """Never dials on its own (fix 9)."""

    async def maybe_connect(self) -> None:
        """Do nothing: the core decides which peers to dial."""

    def record_disconnect(self, peer_id: ID) -> None:
        """Keep no state, because a malicious peer can have any number of ids."""

    def record_failed_connection(self, peer_id: ID) -> None:
        """Keep no state, as in `record_disconnect`."""


class SafeSwarm(Swarm):
    """Frees a connection's slot when the connection ends (fix 1).

    Attributes:
        on_connection: Called with each new connection, inbound or outbound.
    """

    on_connection: Callable[[INetConn], None] | None = None

    async def notify_connected(self, conn: INetConn) -> None:
        if self.on_connection is not None:
            self.on_connection(conn)
        await super().notify_connected(conn)

    def _init_connection_management(self) -> None:
        super()._init_connection_management()
        self.auto_connector = IdleConnector(self)

    async def upgrade_outbound_raw_conn(
        self, raw_conn: IRawConnection, peer_id: ID, pre_scope: Any = None
    ) -> SwarmConn:
        """Upgrade a connection, with a deadline that also covers the Noise handshake."""
        try:
            with trio.fail_after(self.connection_config.outbound_upgrade_timeout):
                return await super().upgrade_outbound_raw_conn(raw_conn, peer_id, pre_scope)
        except BaseException:  # A cancelled handshake must not leak its socket.
            with shielded():
                await raw_conn.close()
            raise

    async def upgrade_inbound_raw_conn(
        self, raw_conn: IRawConnection, maddr: Multiaddr
    ) -> IMuxedConn:
        """Upgrade a connection and wait until it ends. The caller holds its slot until then."""
        stream = getattr(raw_conn, "stream", None)
        inbound: InboundConnection | None = getattr(stream, "inbound", None)
        try:
            muxed = await super().upgrade_inbound_raw_conn(raw_conn, maddr)
        except Exception as error:
            # A dialer closes the connection if it expected another peer, or if another of its
            # addresses has won. With unread data, that is a reset. Neither is a fault.
            was_closed = isinstance(causes(error)[-1], IncompleteReadError | ConnectionError)
            if inbound is not None and not was_closed:
                cause = root_cause(error)
                reason = str(cause) or type(cause).__name__  # The fault log quotes it.
                timed_out = "timeout" in reason  # py-libp2p has no exception type for this.
                message = HANDSHAKE_TIMEOUT if timed_out else f"bad handshake: {reason}"
                inbound.handshake_failed(message[:REASON_CHARACTERS_MAX])
            raise
        assert isinstance(muxed, SafeYamux)
        await muxed.event_closed.wait()
        # Without an exception, the caller would wait until the swarm stops.
        raise OpenConnectionError("the connection has ended")


def causes(error: BaseException) -> list[BaseException]:
    """Return an exception and its chain of causes, innermost last."""
    return [error] if error.__cause__ is None else [error, *causes(error.__cause__)]


def root_cause(error: BaseException) -> BaseException:
    """Return the innermost cause. Of a group, such as one error per address, the first counts."""
    innermost = causes(error)[-1]
    while isinstance(innermost, BaseExceptionGroup):
        innermost = innermost.exceptions[0]
    return innermost


def root_cause_text(error: BaseException) -> str:
    """Return the message of the innermost cause, or the name of its type.

    A library's message is quoted, because it may repeat what a peer has sent.
    """
    innermost = root_cause(error)
    if isinstance(innermost, OSError) and (innermost.errno or 0) in errno.errorcode:
        return os.strerror(innermost.errno or 0)  # trio's own message repeats the address.
    text = str(innermost)[:REASON_CHARACTERS_MAX] or type(innermost).__name__
    is_local = isinstance(innermost, OSError) or type(innermost).__module__.startswith("p2pnode.")
    return text if is_local else quote(text)


async def answer_pings(stream: INetStream) -> None:
    """Answer the pings on one stream at a limited rate (fix 15)."""
    # The first ping has no delay: js-libp2p sends one per stream, and waits for the stream to
    # close.
    pause_s = 0.0
    while await _handle_ping(stream, stream.muxed_conn.peer_id):
        await trio.sleep(pause_s)
        pause_s = PING_PAUSE_S
    await stream.close()


class SafeHost(BasicHost):
    """A host with fixes 2, 9, 11 and 15."""

    def __init__(self, swarm: SafeSwarm) -> None:
        super().__init__(swarm, disable_identify_address_discovery=True)
        self.swarm = swarm
        self.multiselect.handlers = self._handlers = _HandlerTable(self.multiselect.handlers)
        bound_negotiation(self)
        self.set_stream_handler(PING, answer_pings)

    def serve(
        self,
        protocol: TProtocol,
        handler: Callable[[NetStream, SwarmConn], Awaitable[None]],
        *,
        listed: bool = False,
    ) -> None:
        """Register a handler for a protocol. Each stream is closed or reset afterwards.

        Args:
            protocol: The protocol's name.
            handler: Serves one stream.
            listed: Whether `ls` and identify reveal the name. If not, a peer must already know it.
        """

        async def handle(stream: INetStream) -> None:
            assert isinstance(stream, NetStream)
            assert stream.swarm_conn is not None
            try:
                await handler(stream, stream.swarm_conn)
                with trio.move_on_after(CLOSE_S_MAX):
                    await stream.close()
            except FAULTS as error:
                log.debug("a peer's request failed: %r", error)
                await stream.reset()

        if not listed:
            self._handlers.unlisted.add(protocol)
        self.set_stream_handler(protocol, handle)

    def open_connection(self, peer: ID) -> SwarmConn | None:
        """Return the oldest open connection to `peer`, if there is one."""
        for connection in self.swarm.get_connections(peer):
            if isinstance(connection, SwarmConn) and not connection.is_closed:
                return connection
        return None

    async def _swarm_stream_handler(self, net_stream: INetStream) -> None:
        try:
            await super()._swarm_stream_handler(net_stream)
        except Exception:
            log.debug("a stream handler failed", exc_info=True)
            with trio.move_on_after(CLOSE_S_MAX):
                await net_stream.reset()

    def _schedule_identify(self, peer_id: ID, *, reason: str) -> None:
        """Send no identify request. Noise authenticates the peer, and the hello has the rest."""


def shielded() -> trio.CancelScope:
    """Return a scope that gives a cancelled task `CLOSE_S_MAX` to clean up."""
    return trio.CancelScope(deadline=trio.current_time() + CLOSE_S_MAX, shield=True)


def whole_seconds(seconds: float) -> int:
    """Round a timeout up, because py-libp2p takes whole seconds and 0 would expire at once."""
    return max(1, math.ceil(seconds))


def make_host(seed: bytes, tcp: SafeTCP, limits: TransportLimits) -> SafeHost:
    """Create a host for TCP, Noise and Yamux that never dials on its own. Run it with `running`."""
    keys = create_new_key_pair(seed)
    peer_id = ID.from_pubkey(keys.public_key)
    peers = PeerStore()
    peers.add_key_pair(peer_id, keys)
    noise = SafeNoise(keys, noise_privkey=create_noise_key_pair().private_key)
    upgrader = TransportUpgrader({NOISE_ID: noise}, {}, whole_seconds(limits.handshake_s_max))
    bound_negotiation(upgrader.security_multistream._selector)
    upgrader.muxer_multistream = SafeMuxer(limits)
    config = ConnectionConfig(
        max_connections=limits.connections_max,
        # Above this, the oldest are closed. Each hole punch has its own connection to a relay.
        max_connections_per_peer=limits.address_connections_max,
        min_connections=0,  # All slots are available to inbound connections.
        low_watermark=0,
        # Never prune. `IdleConnections` decides what to close.
        high_watermark=limits.connections_max,
        inbound_upgrade_timeout=limits.handshake_s_max,
        outbound_upgrade_timeout=limits.handshake_s_max,
        inbound_stream_protocol_negotiation_timeout=whole_seconds(limits.negotiation_s_max),
    )
    swarm = SafeSwarm(peer_id, peers, upgrader, [tcp], RetryConfig(max_retries=0), config)
    host = SafeHost(swarm)
    host.remove_stream_handler(ID_PUSH)
    return host


@asynccontextmanager
async def running(host: SafeHost, listen: Sequence[Multiaddr]) -> AsyncIterator[None]:
    """Run `host` for the duration of the context, then close its connections and listeners."""
    try:
        async with host.run(listen):
            try:
                yield
            finally:
                with shielded():
                    await host.close()
    finally:
        # Fix 6. The listeners are still open if the host was cancelled while it started, or if
        # closing its connections used up the deadline.
        for listener in host.swarm.listeners.values():
            assert isinstance(listener, SafeListener)
            listener.abort()


async def connect(host: SafeHost, address: Multiaddr, peer: ID) -> SwarmConn:
    """Dial a single address (fix 5). The caller sets the deadline. Raises `SwarmException`."""
    connection = await host.swarm.dial_addr(address, peer)
    assert isinstance(connection, SwarmConn)
    return connection


async def open_stream(connection: SwarmConn, protocol: TProtocol, seconds: float) -> NetStream:
    """Open a stream on this specific connection.

    Raises:
        MultiselectClientError: The peer does not support `protocol`.
    """
    stream = await connection.new_stream()
    try:
        await SafeMultiselectClient().select_one_of(
            [protocol], MultiselectCommunicator(stream), whole_seconds(seconds)
        )
    except BaseException:  # The stream counts against the connection's limit until it is reset.
        with shielded():
            await stream.reset()
        raise
    stream.set_protocol(protocol)
    return stream


@asynccontextmanager
async def temporary_stream(
    connection: SwarmConn, protocol: TProtocol, seconds: float
) -> AsyncIterator[NetStream]:
    """Yield the result of `open_stream`, and reset it afterward."""
    stream = await open_stream(connection, protocol, seconds)
    try:
        yield stream
    finally:
        with shielded(), suppress(*FAULTS):
            await stream.reset()


async def read_message[M: Message](
    stream: INetStream, message_type: type[M], bytes_max: int = MESSAGE_BYTES_MAX
) -> M:
    """Read a length-prefixed protobuf message. The caller sets the deadline. Raises `FAULTS`."""
    return message_type.FromString(await read_varint_prefixed_bytes_limited(stream, bytes_max))


async def write_message(stream: INetStream, message: Message) -> None:
    """Write a length-prefixed protobuf message."""
    await stream.write(encode_varint_prefixed(message.SerializeToString()))


async def request_response[M: Message](
    connection: SwarmConn,
    protocol: TProtocol,
    request: Message | None,
    response_type: type[M],
) -> M:
    """Send one request on a new stream, and return the response. Raises `FAULTS`.

    `request` is None for protocols in which opening the stream is the request.
    """
    with trio.fail_after(ANSWER_S_MAX):
        stream = await open_stream(connection, protocol, ANSWER_S_MAX)
        if request is not None:
            await write_message(stream, request)
        response = await read_message(stream, response_type, MESSAGE_BYTES_MAX)
        await stream.close()
    return response


async def disconnect(connection: SwarmConn) -> None:
    """Close a connection and remove it from the host. Use force after `CLOSE_S_MAX`."""
    muxed = get_yamux(connection)
    with trio.CancelScope(shield=True):
        with trio.move_on_after(CLOSE_S_MAX):
            await connection.close()
        if not muxed.is_closed:
            await muxed.secured_conn.close()  # This wakes the reader, which closes the rest.
    connection.swarm.remove_conn(connection)


class Circuit(RawConnection):
    """A connection to a peer that is tunneled through a stream to a relay.

    Attributes:
        address: The peer's relayed address, up to and including /p2p-circuit.
        is_limited: Whether the relay allows too little time or too few bytes for a link.
    """

    def __init__(
        self, stream: NetStream, address: str, *, initiator: bool, is_limited: bool = False
    ) -> None:
        super().__init__(stream, initiator, ConnectionType.RELAYED)
        self.address = address
        self.is_limited = is_limited
        self._reading = trio.CancelScope()
        self._closed = False

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return None, so that the relay's address is not mistaken for the peer's."""
        return None

    async def read(self, n: int | None = None) -> bytes:
        """Read up to `n` bytes, one caller at a time.

        Unlike in py-libp2p, `close` interrupts this.
        """
        if not self._closed:
            with trio.CancelScope() as self._reading:
                return await super().read(n)
        raise RawConnError("the circuit is closed")

    async def close(self) -> None:
        """Close both directions, which makes the relay end the circuit."""
        self._closed = True
        self._reading.cancel()
        await self.stream.reset()  # type: ignore[attr-defined]  # it is a NetStream


def circuit_address(connection: INetConn) -> str:
    """Return the relayed address of `connection`, or an empty string if it is direct."""
    raw = get_yamux(connection).session.raw
    return raw.address if isinstance(raw, Circuit) else ""


def get_yamux(connection: INetConn) -> SafeYamux:
    """Return the muxer of a connection."""
    muxed = connection.muxed_conn
    assert isinstance(muxed, SafeYamux)
    return muxed
