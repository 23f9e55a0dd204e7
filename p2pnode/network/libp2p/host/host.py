"""Makes a libp2p host without the known defects of py-libp2p 0.8.1, runs and closes it, opens
connections and streams.

Owns every departure from the package, for this process's own hosts only. Must never offer a
security other than Noise, or a muxer other than Yamux. Must never change the package's own modules
or classes, since other code in the process may use them: everything is a subclass or an argument,
with one exception, point 10. Each point has a regression test, most of them in
`tests/p2pnode/network/libp2p/test_patches.py`.

 1. After 250 inbound connections a host refuses all others: it frees a connection's slot only when
    the swarm stops. `SafeSwarm` frees it when the connection ends.
 2. An exception in a stream handler stops the host. `SafeHost` resets the stream instead.
 3. The receive window isn't enforced, so a peer can fill our memory. `SafeYamux` closes the
    connection of a peer that sends more than it was granted, or opens too many streams, or opens
    them too often; a stream's window grows up to a limit.
 4. A sender is reset when its reader stalls for 5 s, and polls in the meantime. `SafeStream` waits
    for the event, until its caller's deadline.
 5. One stale address at the front makes a live peer undialable for 60 s, and every dial waits 250
    ms. `connect` dials one address of the caller's choice, without the peer store, the negative
    cache and the happy-eyeballs delay.
 6. Leaving `host.run()` without `close()` leaks the listener. `running` closes first.
 7. Plaintext, secio, TLS and mplex are offered unless security and muxer are given. `make_host`
    gives Noise and Yamux only.
 8. Listeners share their port (SO_REUSEPORT), so a second daemon on the same port silently takes
    half of the connections; and nothing limits who connects. `listener.SafeListener` owns its port
    and has a limiter.
9. A host identifies every peer it meets, keeps their answers for ever, and dials peers it has heard
   of, whatever its watermarks. `SafeHost` answers identify and ping, and sends neither;
   `IdleConnector` never dials.
10. `swarm_connection` logs through the root logger's functions, which install a handler on stderr.
    We bind its `logging` name to the package's logger (the one change to a module: no subclass
    reaches it). That logger gets a NullHandler, so that it prints nothing unless the user gives
    `logging.getLogger("libp2p")` a handler, or sets LIBP2P_DEBUG.
11. A negotiation reads any number of lines of any announced length, and tells everybody the names
    of all protocols (`ls`, identify). `SafeMultiselect` reads a few short lines; `SafeHost.serve`
    can serve a protocol without listing its name.
12. The time of a ping is noted after it was written. If the answer comes sooner, the round trip is
    the machine's uptime, and windows grow to their limit. `SafeYamux` notes the time before.
13. The task that reads a connection also writes the answers. When both ends do so with full
    windows, each waits for the other for ever. `SafeYamux` queues the answers and reads on.
14. A handshake parses any kind of key, of any size: 64 kB that claim to be an RSA key stop the
    network thread for a minute. `SafeNoise` refuses all but Ed25519 keys by their first bytes and
    their length.
15. Pings are answered as fast as they come, and every peer that pinged is remembered for ever.
    `answer_pings` pauses, and forgets.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, TypeVar

import libp2p
import trio
from google.protobuf.message import DecodeError, Message
from libp2p.abc import (
    IMultiselectCommunicator,
    IMuxedConn,
    INetConn,
    INetStream,
    IRawConnection,
    ISecureConn,
)
from libp2p.connection_types import ConnectionType
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import create_new_key_pair as create_noise_key_pair
from libp2p.custom_types import StreamHandlerFn, TProtocol
from libp2p.exceptions import BaseLibp2pError, ParseError
from libp2p.host.basic_host import BasicHost
from libp2p.host.ping import ID as PING
from libp2p.host.ping import _handle_ping
from libp2p.identity.identify_push.identify_push import ID_PUSH
from libp2p.io.exceptions import IncompleteReadError, IOException
from libp2p.network.auto_connector import AutoConnector
from libp2p.network.config import ConnectionConfig, RetryConfig
from libp2p.network.connection import swarm_connection
from libp2p.network.connection.exceptions import RawConnError
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream
from libp2p.network.swarm import Swarm
from libp2p.peer.id import ID
from libp2p.peer.peerstore import PeerStore
from libp2p.protocol_muxer.exceptions import MultiselectCommunicatorError
from libp2p.protocol_muxer.multiselect import Multiselect
from libp2p.protocol_muxer.multiselect_client import MultiselectClient
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator
from libp2p.security.noise.patterns import PatternXX
from libp2p.security.noise.pb.noise_pb2 import NoiseHandshakePayload
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE_ID
from libp2p.security.noise.transport import Transport as NoiseTransport
from libp2p.stream_muxer.muxer_multistream import MuxerMultistream
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID as YAMUX_ID
from libp2p.stream_muxer.yamux.yamux import Yamux
from libp2p.transport.exceptions import OpenConnectionError
from libp2p.transport.upgrader import TransportUpgrader
from libp2p.utils.varint import encode_varint_prefixed, read_varint_prefixed_bytes_limited
from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError
from noise.connection import NoiseConnection

from p2pnode.network.libp2p.host import VERSION
from p2pnode.network.libp2p.host.inbound import HANDSHAKE_TIMEOUT, InboundConnection
from p2pnode.network.libp2p.host.tcp import SafeTCP
from p2pnode.network.libp2p.host.yamux import NoiseSession, SafeYamux
from p2pnode.network.limits import TransportLimits

assert libp2p.__version__ == VERSION, (
    f"p2pnode's corrections fit libp2p {VERSION}, not {libp2p.__version__}: see constraints.txt"
)

# Of one negotiation: each names a protocol, and clients know a few versions of one.
NEGOTIATION_LINES_MAX = 32
NEGOTIATION_LINE_BYTES_MAX = 1024  # a protocol's name; py-libp2p would read any length
PING_PAUSE_S = 0.05  # between two answers in one stream: clients ping once a second
# Decrypted, of one message: key and signature have 104 bytes, go-libp2p adds the names of its
# muxers.
HANDSHAKE_BYTES_MAX = 1024
ED25519_KEY_BYTES = 36
ED25519_KEY_PREFIX = b"\x08\x01\x12\x20"  # protobuf: the type Ed25519, and 32 bytes

MESSAGE_BYTES_MAX = 4096  # an honest message of a service is a list of a few addresses at most
# raised by the package and the network when a dial, a handshake or a request fails
FAULTS = (
    BaseLibp2pError,
    MultiaddrError,
    OSError,
    ValueError,
    DecodeError,
    trio.TooSlowError,
    trio.BrokenResourceError,
)

ANSWER_S_MAX = 10.0  # for a peer to answer a question, or to dial us in answer
# For the package to close a stream, connection or host politely; then it is torn down.
CLOSE_S_MAX = 1.0

M = TypeVar("M", bound=Message)
log = logging.getLogger(__name__)


def silence_libp2p_logging() -> None:
    """Apply point 10. May be called again."""
    package = logging.getLogger("libp2p")
    if not package.handlers:
        package.addHandler(logging.NullHandler())
    vars(swarm_connection)["logging"] = package


silence_libp2p_logging()


class _Quiet(dict[TProtocol | None, StreamHandlerFn | None]):
    """Handlers by protocol; `keys` leaves out the names of quiet protocols."""

    def __init__(self, handlers: Mapping[TProtocol | None, StreamHandlerFn | None]) -> None:
        super().__init__(handlers)
        self.unnamed: set[TProtocol] = set()

    # `ls` and identify list the names with keys(), and look a protocol up without it.
    def keys(self) -> Any:
        return [name for name in self if name not in self.unnamed]


class _ShortLines(MultiselectCommunicator):
    """Point 11: refuses lines that are too long, and more than `NEGOTIATION_LINES_MAX` lines."""

    def __init__(self, wrapped: IMultiselectCommunicator) -> None:
        assert isinstance(wrapped, MultiselectCommunicator)
        super().__init__(wrapped.read_writer)
        self._lines_left = NEGOTIATION_LINES_MAX

    async def read(self) -> str:
        """Read the next line, without its end. Raises MultiselectCommunicatorError."""
        self._lines_left -= 1
        if self._lines_left < 0:
            raise MultiselectCommunicatorError(f"more than {NEGOTIATION_LINES_MAX} lines")
        try:
            line = await read_varint_prefixed_bytes_limited(
                self.read_writer, NEGOTIATION_LINE_BYTES_MAX
            )
            if not line.endswith(b"\n"):
                raise ParseError("a line without its end")
            return line[:-1].decode()
        except (ParseError, IOException, ValueError) as error:
            raise MultiselectCommunicatorError(
                "fail to read from multiselect communicator"
            ) from error


class SafeMultiselect(Multiselect):
    """Point 11, for negotiations that a peer begins."""

    async def negotiate(
        self, communicator: IMultiselectCommunicator, negotiate_timeout: int = 10
    ) -> Any:
        """Negotiate as the package does, with short lines."""
        return await super().negotiate(_ShortLines(communicator), negotiate_timeout)


class SafeMultiselectClient(MultiselectClient):
    """Point 11, for negotiations that we begin."""

    async def select_one_of(
        self,
        protocols: Sequence[TProtocol],
        communicator: IMultiselectCommunicator,
        negotiate_timeout: int = 10,
    ) -> TProtocol:
        """Negotiate as the package does, with short lines."""
        return await super().select_one_of(protocols, _ShortLines(communicator), negotiate_timeout)


def bound_negotiation(selector: Any) -> None:
    """Apply point 11 to a host, or to a selector of securities or muxers."""
    selector.multiselect = SafeMultiselect(selector.multiselect.handlers)
    selector.multiselect_client = SafeMultiselectClient()


class SafeMuxer(MuxerMultistream):
    """Makes a `SafeYamux` of each connection; the package makes its own `Yamux`, whatever class it
    is given.
    """

    def __init__(self, limits: TransportLimits) -> None:
        super().__init__({TProtocol(YAMUX_ID): Yamux}, whole_seconds(limits.handshake_s_max))
        bound_negotiation(self._selector)
        self._limits = limits

    async def new_conn(self, conn: ISecureConn, peer_id: ID) -> IMuxedConn:
        await self._selector.select(conn, conn.is_initiator, self.negotiate_timeout)
        return SafeYamux(NoiseSession.adopt(conn), peer_id, self._limits)


class _CheckedHandshake(NoiseConnection):  # type: ignore[misc]  # the package has no types
    """Point 14. Instances are made by changing the class of a connection."""

    def read_message(self, data: bytes) -> bytes:
        """Decrypt a message of a handshake.

        Raises ValueError unless it holds an Ed25519 key, or nothing.
        """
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
    """Point 14: accepts only Ed25519 keys."""

    def get_pattern(self) -> PatternXX:
        return _CheckedPattern(self.local_peer, self.libp2p_privkey, self.noise_privkey)


class IdleConnector(AutoConnector):
    """Point 9: connects to no peer by itself."""

    async def maybe_connect(self) -> None:
        """Do nothing: the core decides which peers to dial."""

    def record_disconnect(self, peer_id: ID) -> None:
        """Remember nothing: a hostile peer can have any number of ids."""

    def record_failed_connection(self, peer_id: ID) -> None:
        """Remember nothing, for the same reason."""


class SafeSwarm(Swarm):
    """Point 1. `on_connection` is called with each new connection, in either direction."""

    on_connection: Callable[[INetConn], None] | None = None

    async def notify_connected(self, conn: INetConn) -> None:
        """Tell `on_connection` of a new connection."""
        if self.on_connection is not None:
            self.on_connection(conn)
        await super().notify_connected(conn)

    def _init_connection_management(self) -> None:
        super()._init_connection_management()
        self.auto_connector = IdleConnector(self)

    async def upgrade_outbound_raw_conn(
        self, raw_conn: IRawConnection, peer_id: ID, pre_scope: Any = None
    ) -> SwarmConn:
        """Upgrade as the package does, with a deadline for the Noise handshake too."""
        try:
            with trio.fail_after(self.connection_config.outbound_upgrade_timeout):
                return await super().upgrade_outbound_raw_conn(raw_conn, peer_id, pre_scope)
        except BaseException:  # a cancelled handshake must not leave its socket open
            with shielded():
                await raw_conn.close()
            raise

    async def upgrade_inbound_raw_conn(
        self, raw_conn: IRawConnection, maddr: Multiaddr
    ) -> IMuxedConn:
        """Upgrade as the package does, but return only when the connection has ended: the caller
        holds its slot until then.
        """
        inbound: InboundConnection | None = getattr(
            getattr(raw_conn, "stream", None), "inbound", None
        )
        try:
            muxed = await super().upgrade_inbound_raw_conn(raw_conn, maddr)
        except Exception as error:
            # As a dialer does that expected another peer here.
            has_left = isinstance(causes(error)[-1], IncompleteReadError)
            if inbound is not None and not has_left:
                reason = root_cause_text(error)
                inbound.handshake_failed(
                    HANDSHAKE_TIMEOUT if "timeout" in reason else f"bad handshake: {reason}"[:200]
                )
            raise
        assert isinstance(muxed, SafeYamux)
        await muxed.event_closed.wait()
        # Else the caller would wait until the swarm stops.
        raise OpenConnectionError("the connection has ended")


def causes(error: BaseException) -> list[BaseException]:
    """Return an exception and the chain of its causes, the innermost last."""
    return [error] if error.__cause__ is None else [error, *causes(error.__cause__)]


def root_cause_text(error: BaseException) -> str:
    """Return the text of the innermost cause."""
    innermost = causes(error)[-1]
    return str(innermost) or type(innermost).__name__


async def answer_pings(stream: INetStream) -> None:
    """Answer pings with pauses, and forget the peer afterwards (point 15)."""
    # js-libp2p sends one ping in each stream, and none before the last stream is closed.
    pause_s = 0.0
    while await _handle_ping(stream, stream.muxed_conn.peer_id):
        await trio.sleep(pause_s)
        pause_s = PING_PAUSE_S
    await stream.close()


class SafeHost(BasicHost):
    """Points 2, 9, 11 and 15."""

    def __init__(self, swarm: SafeSwarm) -> None:
        super().__init__(swarm, disable_identify_address_discovery=True)
        self.swarm = swarm
        self.multiselect.handlers = self._quiet = _Quiet(self.multiselect.handlers)
        bound_negotiation(self)
        self.set_stream_handler(PING, answer_pings)

    def serve(
        self,
        protocol: TProtocol,
        handler: Callable[[NetStream, SwarmConn], Awaitable[None]],
        *,
        listed: bool = False,
    ) -> None:
        """Have `handler` serve each stream of `mode`, and close or reset the stream at the end.

        If the protocol isn't `listed`, only peers that know its name can ask for it.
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
            self._quiet.unnamed.add(protocol)
        self.set_stream_handler(protocol, handle)

    async def _swarm_stream_handler(self, net_stream: INetStream) -> None:
        try:
            await super()._swarm_stream_handler(net_stream)
        except Exception:
            log.debug("a stream handler failed", exc_info=True)
            with trio.move_on_after(1.0):
                await net_stream.reset()

    def _schedule_identify(self, peer_id: ID, *, reason: str) -> None:
        """Send no identify request: Noise has proved the peer's id, and our own protocol says the
        rest.
        """


def shielded() -> trio.CancelScope:
    """Make a scope that gives a cancelled task `CLOSE_S_MAX` to close its streams."""
    return trio.CancelScope(deadline=trio.current_time() + CLOSE_S_MAX, shield=True)


def whole_seconds(seconds: float) -> int:
    """Round up, for deadlines that the package keeps in whole seconds: 0 would mean at once."""
    return max(1, math.ceil(seconds))


def make_host(seed: bytes, tcp: SafeTCP, limits: TransportLimits) -> SafeHost:
    """Make a host that speaks TCP, Noise and Yamux only, and dials no peer by itself.

    Run it with `running`.
    """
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
        min_connections=0,  # all slots are open to inbound connections
        low_watermark=0,
        # Never prune: our own code decides which connection to close.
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
    """Run `host` in this block; at its end close connections, listeners and tasks (point 6)."""
    async with host.run(listen):
        try:
            yield
        finally:
            with shielded():
                await host.close()


async def connect(host: SafeHost, address: Multiaddr, peer: ID) -> SwarmConn:
    """Dial one address (point 5).

    The deadline is the caller's. Raises the package's SwarmException.
    """
    connection = await host.swarm.dial_addr(address, peer)
    assert isinstance(connection, SwarmConn)
    return connection


async def open_stream(connection: SwarmConn, protocol: TProtocol, seconds: float) -> NetStream:
    """Open a stream on this very connection of the peer.

    Raises MultiselectClientError when it doesn't speak `mode`.
    """
    stream = await connection.new_stream()
    try:
        await SafeMultiselectClient().select_one_of(
            [protocol], MultiselectCommunicator(stream), whole_seconds(seconds)
        )
    except BaseException:  # until it is reset, it counts towards the connection's streams
        with shielded():
            await stream.reset()
        raise
    stream.set_protocol(protocol)
    return stream


async def read_message(stream: INetStream, kind: type[M], bytes_max: int = MESSAGE_BYTES_MAX) -> M:
    """Read a message with its length before it. Raises FAULTS; the deadline is the caller's."""
    return kind.FromString(await read_varint_prefixed_bytes_limited(stream, bytes_max))


async def write_message(stream: INetStream, message: Message) -> None:
    """Write a message with its length before it."""
    await stream.write(encode_varint_prefixed(message.SerializeToString()))


async def request_response(
    connection: SwarmConn,
    protocol: TProtocol,
    question: Message | None,
    answer: type[M],
    bytes_max: int = MESSAGE_BYTES_MAX,
) -> M:
    """Ask the peer one question over a stream of its own; None if opening the stream is the
    question.

    Raises FAULTS.
    """
    with trio.fail_after(ANSWER_S_MAX):
        stream = await open_stream(connection, protocol, ANSWER_S_MAX)
        if question is not None:
            await write_message(stream, question)
        found = await read_message(stream, answer, bytes_max)
        await stream.close()
    return found


async def disconnect(connection: SwarmConn) -> None:
    """Close a connection, by force if the peer delays that by `CLOSE_S_MAX`, and have the host
    forget it.
    """
    muxed = get_yamux(connection)
    with trio.CancelScope(shield=True):
        with trio.move_on_after(CLOSE_S_MAX):
            await connection.close()
        if not muxed.is_closed:
            await muxed.secured_conn.close()  # this wakes the reader, which closes the rest
    connection.swarm.remove_conn(connection)


class Circuit(RawConnection):
    """Connection through a relay, over a stream to that relay.

    `address`: the peer's relayed address, up to /p2p-circuit.
    """

    def __init__(self, stream: NetStream, initiator: bool, address: str) -> None:
        super().__init__(stream, initiator, ConnectionType.RELAYED)
        self.address = address
        self._reading = trio.CancelScope()
        self._closed = False

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return None: the relay's address must not be taken for the peer's."""
        return None

    async def read(self, n: int | None = None) -> bytes:
        """Read as a raw connection does, one caller at a time.

        Ends at `close`; the package's stream would wait for ever.
        """
        if not self._closed:
            with trio.CancelScope() as self._reading:
                return await super().read(n)
        raise RawConnError("the circuit is closed")

    async def close(self) -> None:
        """Close both directions at once; the relay then ends the circuit."""
        self._closed = True
        self._reading.cancel()
        await self.stream.reset()  # type: ignore[attr-defined]  # it is a NetStream


def circuit_address(connection: INetConn) -> str:
    """Return the relayed address that `connection` uses, or '' when it is direct."""
    raw = get_yamux(connection).session.raw
    return raw.address if isinstance(raw, Circuit) else ""


def get_yamux(connection: INetConn) -> SafeYamux:
    """Return the muxer of a connection of our hosts, which have no other."""
    muxed = connection.muxed_conn
    assert isinstance(muxed, SafeYamux)
    return muxed
