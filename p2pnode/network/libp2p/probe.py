"""Probes one peer, step by step, and says where and why it fails: name, TCP, Noise, large packets,
protocol, gate, hello.

Owns the connections it opens, and closes every one. Each step and the whole probe have deadlines,
so it never hangs. Never keeps a link. Must never ask a peer for a link if our daemon has one: the
peer would take the probe for our node dialing again, and drop that link. The peer learns no more
than from an ordinary dial. If swarm, schema or version differ, it also gets our hello, so that its
log names the mismatch too.

Idea: iroh-doctor; the steps are those of `libp2p/links/engine.py`, one at a time.
"""

from __future__ import annotations

import errno
import logging
import os
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

import trio
from libp2p.abc import IRawConnection
from libp2p.exceptions import BaseLibp2pError
from libp2p.host.ping import ID as PING
from libp2p.host.ping import _ping
from libp2p.identity.identify.identify import ID as IDENTIFY
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.io.exceptions import IOException
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.envelope import consume_envelope
from libp2p.peer.id import ID
from libp2p.peer.pb.envelope_pb2 import Envelope
from libp2p.protocol_muxer.exceptions import MultiselectClientError
from libp2p.transport.exceptions import MuxerUpgradeFailure
from multiaddr import Multiaddr

from p2pnode.config.addresses import CIRCUIT
from p2pnode.config.multiaddr import packed
from p2pnode.network.dial_trace import (
    DETAIL_CHARACTERS_MAX,
    PROBE_S_MAX,
    STEP_S_MAX,
    DialTarget,
    DialTrace,
    Fault,
    Step,
    parse_dial_target,
)
from p2pnode.network.libp2p.host.host import (
    FAULTS,
    SafeHost,
    ask,
    causes,
    disconnect,
    make_host,
    open_stream,
    reason_of,
    running,
)
from p2pnode.network.libp2p.host.listener import SafeTCP
from p2pnode.network.libp2p.host.trio_thread import TrioThread
from p2pnode.network.libp2p.links.dialer import (
    ECHO_BYTES,
    INSTANCE_BYTES,
    Hello,
    LinkRefused,
    other_peer,
    protocols,
    request_link,
    side_protocol,
)
from p2pnode.network.libp2p.links.link import LENGTH_BYTES, FrameReader
from p2pnode.network.libp2p.services.relay import RelayUnavailable, open_circuit
from p2pnode.network.transport import (
    IDENTITY_IN_USE,
    LINK_REFUSED,
    NOT_LET_IN,
    Gate,
    OpenGate,
    TransportLimits,
)
from p2pnode.protocols.encoding import different_encodings
from p2pnode.protocols.errors import OtherVersion, RemoteError
from p2pnode.protocols.wire.codec import VERSION, decode, encode
from p2pnode.protocols.wire.identity import Identity, peer_from_text
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.messages import SCHEMA_BYTES, Bye, Goodbye
from p2pnode.protocols.wire.messages import Hello as CoreHello

IDENTIFY_S_MAX = 2.0  # for the server's first bytes: servers that speak first do so at once
IDENTIFY_BYTES = 64  # of them: enough to tell HTTP from SSH

_HEADER = b"\x13/multistream/1.0.0\n"

SOCKET_FAULTS: dict[int | None, Fault] = {  # by errno
    errno.ECONNREFUSED: Fault.REFUSED,
    errno.ETIMEDOUT: Fault.SILENT,
    **dict.fromkeys(
        (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ENETDOWN, errno.EHOSTDOWN), Fault.NO_ROUTE
    ),
    **dict.fromkeys((errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT), Fault.NO_ROUTE),
    **dict.fromkeys((errno.EACCES, errno.EPERM), Fault.FORBIDDEN),
}


@dataclass(eq=False)
class ProbeFailed(Exception):
    """Ends a probe with this fault."""

    fault: Fault
    detail: str = ""


def socket_fault(error: BaseException) -> ProbeFailed:
    """Return why a TCP connection failed."""
    reason = causes(error)[-1]
    while isinstance(reason, BaseExceptionGroup):  # of all addresses of a name
        reason = reason.exceptions[0]
    return ProbeFailed(
        SOCKET_FAULTS.get(getattr(reason, "errno", None), Fault.NO_SOCKET),
        getattr(reason, "strerror", "") or str(reason),
    )


async def identify_server(target: DialTarget, error: BaseException) -> ProbeFailed:
    """Find out why a handshake failed with `error`: connect again, and read what the server
    answers.
    """
    answer = b""
    with trio.move_on_after(IDENTIFY_S_MAX) as timeout, suppress(OSError, trio.BrokenResourceError):
        async with await trio.open_tcp_stream(target.host, target.port) as stream:
            await stream.send_all(_HEADER)
            answer = bytes(await stream.receive_some(IDENTIFY_BYTES))
            if answer == _HEADER:
                await stream.send_all(b"\x07/noise\n")
                answer += await stream.receive_some(IDENTIFY_BYTES)
    if answer.startswith(_HEADER):
        return (
            ProbeFailed(Fault.BROKEN, reason_of(error))
            if b"/noise" in answer
            else ProbeFailed(Fault.NO_NOISE)
        )
    if not answer:
        return ProbeFailed(Fault.NO_REPLY if timeout.cancelled_caught else Fault.CLOSED)
    kinds = (kind for begin, kind in SERVERS.items() if re.match(begin, answer.lstrip().lower()))
    return ProbeFailed(Fault.NO_LIBP2P, next(kinds, "another kind of server"))


SERVERS = {  # by the first bytes of an answer, in lower case
    rb"http/|<html|<!doctype": "a web server (HTTP)",
    rb"ssh-": "an SSH server",
    rb"[\x15\x16]\x03": "a TLS server",
    rb"220[ -]": "a mail or FTP server",
}


RELAY_S_MAX = 10.0  # for the relay to ask the peer, which may be slow
PROTOCOLS_MAX = 64  # kept of the peer's list
IDENTIFY_BYTES_MAX = 8 * 1024  # as go-libp2p reads; the package's own answers have under 1 KiB
RECORD_DOMAIN = "libp2p-peer-record"
YEAR_2100 = 4_102_444_800.0  # Unix seconds; a larger number isn't a time
REFUSAL_S_MAX = 1.0  # for a peer to refuse our hello; a slower refusal costs nothing
STOP_S_MAX = 5.0  # for the trio thread to end

MISMATCHES = (Fault.OTHER_SWARM, Fault.OTHER_SCHEMA, Fault.OTHER_ENCODING, Fault.OTHER_VERSION)

REFUSALS = {
    NOT_LET_IN: Fault.NOT_LET_IN,
    LINK_REFUSED: Fault.LINK_REFUSED,
    IDENTITY_IN_USE: Fault.LINK_REFUSED,
}

_TIMEOUT_FAULTS = {  # the fault when a step takes too long; BROKEN for the others
    Step.NAME: Fault.NO_NAME,
    Step.CONNECT: Fault.SILENT,
    Step.HANDSHAKE: Fault.NO_REPLY,
    Step.RELAY: Fault.NO_RELAY,
    Step.ECHO: Fault.LARGE_PACKETS,
    Step.HELLO: Fault.NO_HELLO,
}

OPEN = OpenGate()
LIMITS = TransportLimits()

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ProbeIdentity:
    """Our key, and what a member must send. `schema` None: ours isn't known, so it isn't compared.

    `is_linked`: our daemon has a link to the peer. Then `seed` is a temporary key, and the probe
    asks for no link. `instead_of_link`: the only use of a connection, with deadlines of its own;
    when it returns True, all probes end.
    """

    seed: bytes
    swarm: bytes
    schema: bytes | None = None
    gate: Gate = OPEN
    bounds: Limits = LAPTOP
    is_linked: bool = False
    instead_of_link: Callable[[SwarmConn], Awaitable[bool]] | None = None


async def probe(identity: ProbeIdentity, addresses: Sequence[str]) -> list[DialTrace]:
    """Probe all addresses at once, within `PROBE_S_MAX`.

    Call it in asyncio; it runs in a trio thread of its own.
    """
    thread = TrioThread("libp2p-probe")
    await thread.start()
    try:
        return await thread.call(_probe_all, identity, addresses)
    finally:
        await thread.stop(STOP_S_MAX)


async def _probe_all(identity: ProbeIdentity, addresses: Sequence[str]) -> list[DialTrace]:
    tcp = SafeTCP()
    host = make_host(identity.seed, tcp, LIMITS)
    probes = [_AddressProbe(identity, host, tcp, DialTrace(address)) for address in addresses]
    async with running(host, []), trio.open_nursery() as nursery:
        for one in probes:
            nursery.start_soon(one.run, nursery.cancel_scope)
    return [one.trace for one in probes]


@dataclass(slots=True)
class _AddressProbe:
    """The probe of one address; it fills in `trace` step by step."""

    identity: ProbeIdentity
    host: SafeHost
    tcp: SafeTCP
    trace: DialTrace
    step: Step = Step.ADDRESS
    connections: list[SwarmConn] = field(default_factory=list)

    async def run(self, all_probes: trio.CancelScope) -> None:
        use = self.identity.instead_of_link
        try:
            with trio.fail_after(PROBE_S_MAX):
                connection = await self._connect()
                if use is None:
                    await self._examine(connection)
            if use is not None and await use(connection):
                all_probes.cancel()
        except ProbeFailed as end:
            self._failed(end.fault, end.detail)
        except trio.TooSlowError:
            self._failed(_TIMEOUT_FAULTS.get(self.step, Fault.BROKEN), "no answer in time")
        except FAULTS as error:
            self._failed(Fault.BROKEN, reason_of(error))
        except Exception as error:
            log.debug("a probe failed", exc_info=True)
            self._failed(Fault.BROKEN, f"{type(error).__name__}: {error}")
        finally:
            for connection in self.connections:
                await disconnect(connection)

    def _failed(self, fault: Fault, detail: str) -> None:
        self.trace.failed = self.step
        self.trace.fault = fault
        self.trace.detail = detail[:DETAIL_CHARACTERS_MAX]

    @contextmanager
    def _step_of(self, step: Step, seconds: float = STEP_S_MAX) -> Iterator[None]:
        """Run a block as `step`, with a deadline.

        The step has passed when the block ends without an exception.
        """
        self.step = step
        with trio.fail_after(seconds):
            yield
        self.trace.passed += (step,)

    async def _connect(self) -> SwarmConn:
        with self._step_of(Step.ADDRESS):
            target = self._parse_address()
        with self._step_of(Step.NAME):
            try:
                await trio.socket.getaddrinfo(target.host, target.port)
            except (OSError, UnicodeError) as error:
                raise ProbeFailed(
                    Fault.NO_NAME, getattr(error, "strerror", "") or str(error)
                ) from None
        with self._step_of(Step.CONNECT):
            try:
                raw = await self.tcp.dial(Multiaddr(self.trace.address.partition("/p2p/")[0]))
            except (OSError, BaseLibp2pError) as error:
                raise socket_fault(error) from None
        connection = await self._secure(raw, target.relay or target.peer, target)
        if target.relay:
            circuit = self.trace.address.partition(CIRCUIT)[0] + CIRCUIT
            try:
                with self._step_of(Step.RELAY, RELAY_S_MAX):
                    raw = await open_circuit(connection, ID.from_base58(target.peer), circuit)
            except MultiselectClientError as error:
                raise ProbeFailed(Fault.NO_RELAY, "it doesn't serve as a relay") from error
            except RelayUnavailable as error:
                raise ProbeFailed(Fault.NO_RELAY, str(error)) from error
            connection = await self._secure(raw, target.peer, None)
        return connection

    async def _examine(self, connection: SwarmConn) -> None:
        identity = self.identity
        gate = self.identity.gate
        peer = peer_from_text(self.trace.peer)
        await self._echo(connection)
        await self._ping_and_identify(connection)
        if identity.is_linked:
            return
        with self._step_of(Step.PROTOCOL):
            control = await _open_our_streams(connection, gate.tag)
        reader = FrameReader(control)
        try:
            with self._step_of(Step.ADMISSION):
                await request_link(
                    control,
                    reader,
                    Hello(os.urandom(INSTANCE_BYTES), 1, gate.credentials(peer)),
                    gate,
                    peer,
                )
            with self._step_of(Step.HELLO):
                await _compare_hello(identity, reader)
                self.trace.schema_compared = identity.schema is not None
                await _send(control, Bye(Goodbye.LEAVING, "only a look"))
        except LinkRefused as error:
            raise ProbeFailed(REFUSALS.get(str(error), Fault.UNTRUSTED), str(error)) from error
        except ProbeFailed as end:
            # Send our hello and wait for its refusal, so that the peer's log names the mismatch
            # too.
            if end.fault in MISMATCHES:
                with suppress(*FAULTS), trio.move_on_after(REFUSAL_S_MAX):
                    await _send(
                        control,
                        CoreHello(identity.swarm, identity.schema or bytes(SCHEMA_BYTES), ()),
                    )
                    await reader.frame(LIMITS.control_frame_bytes_max, REFUSAL_S_MAX)
            raise

    def _parse_address(self) -> DialTarget:
        target = parse_dial_target(self.trace.address)
        if target is None:
            raise ProbeFailed(
                Fault.NO_ADDRESS,
                "p2pnode dials TCP"
                if "/udp/" in self.trace.address
                else "it lacks its /p2p/ part, or more",
            )
        try:
            packed(self.trace.address)
            peers = [peer_from_text(text) for text in (target.peer, target.relay) if text]
        except ValueError as error:
            raise ProbeFailed(Fault.NO_ADDRESS, str(error)) from None
        self.trace.peer = target.peer
        if Identity(self.identity.seed).peer == peers[0]:
            raise ProbeFailed(Fault.OURSELVES)
        return target

    async def _secure(self, raw: IRawConnection, peer: str, server: DialTarget | None) -> SwarmConn:
        """Agree on Noise and Yamux.

        `server`: where to connect again to find out why this failed; None through a relay.
        """
        try:
            with self._step_of(Step.HANDSHAKE, 2 * STEP_S_MAX):
                connection = await self.host.swarm.upgrade_outbound_raw_conn(
                    raw, ID.from_base58(peer)
                )
        except FAULTS as error:
            if isinstance(error.__cause__, MuxerUpgradeFailure):
                raise ProbeFailed(Fault.NO_YAMUX, reason_of(error)) from error
            if other := other_peer(error):
                is_ours = other == self.host.get_id().to_base58()
                raise ProbeFailed(
                    Fault.OWN_ADDRESS if is_ours else Fault.OTHER_PEER, other
                ) from error
            raise (
                await identify_server(server, error)
                if server
                else ProbeFailed(Fault.BROKEN, reason_of(error))
            ) from error
        self.connections.append(connection)
        return connection

    async def _echo(self, connection: SwarmConn) -> None:
        """Send full-sized packets and wait for their echo, if the peer is a node of our swarm."""
        self.step = Step.PROTOCOL
        try:
            stream = await open_stream(
                connection, side_protocol(self.identity.gate.tag, "echo"), STEP_S_MAX
            )
        except MultiselectClientError:
            return
        with self._step_of(Step.ECHO):
            await stream.write(bytes(ECHO_BYTES))
            await FrameReader(stream).exactly(ECHO_BYTES)

    async def _ping_and_identify(self, connection: SwarmConn) -> None:
        """Ping the peer and ask for its identify answer. The probe goes on when this fails."""
        with suppress(*FAULTS), trio.move_on_after(STEP_S_MAX):
            stream = await open_stream(connection, PING, STEP_S_MAX)
            self.trace.ping_ms = await _ping(stream)
            await stream.close()
        with suppress(*FAULTS), trio.move_on_after(STEP_S_MAX):
            said = await ask(connection, IDENTIFY, None, Identify, IDENTIFY_BYTES_MAX)
            self.trace.agent = _printable(said.agent_version)
            self.trace.protocols = tuple(map(_printable, said.protocols[:PROTOCOLS_MAX]))
            self.trace.record_at = _signed_at(said.signedPeerRecord, connection)


async def _open_our_streams(connection: SwarmConn, tag: str) -> NetStream:
    """Open the control stream, and the bulk stream too, as a dial does."""
    control, bulk = protocols(tag)
    try:
        stream = await open_stream(connection, control, STEP_S_MAX)
        await open_stream(connection, bulk, STEP_S_MAX)
    except MultiselectClientError as error:
        if "timed out" in str(error):
            raise trio.TooSlowError from error
        fault = Fault.OTHER_SWARM
        if tag:
            with suppress(*FAULTS):
                await (await open_stream(connection, protocols("")[0], STEP_S_MAX)).reset()
                fault = Fault.OPEN_SWARM
        raise ProbeFailed(fault) from error
    return stream


async def _compare_hello(identity: ProbeIdentity, reader: FrameReader) -> None:
    """Read the core's hello. Raises ProbeFailed unless it fits ours."""
    try:
        frame = await reader.frame(LIMITS.control_frame_bytes_max, STEP_S_MAX)
        hello = decode(frame, identity.bounds)
    except OtherVersion:
        raise ProbeFailed(Fault.OTHER_VERSION, f"{frame[0]} (ours is {VERSION})") from None
    except RemoteError as error:
        raise ProbeFailed(Fault.NO_HELLO, error.reason) from error
    except (IOException, BaseLibp2pError) as error:
        raise ProbeFailed(Fault.NO_HELLO, "it closed the connection") from error
    match hello:
        case Bye(_, text):
            raise ProbeFailed(Fault.DISMISSED, text)
        case CoreHello(swarm) if swarm != identity.swarm:
            raise ProbeFailed(Fault.OTHER_SWARM)
        case CoreHello(_, schema):
            if identity.schema is not None and schema != identity.schema:
                if encodings := different_encodings(identity.schema, schema):
                    raise ProbeFailed(
                        Fault.OTHER_ENCODING, f"'{encodings[1]}' (ours is '{encodings[0]}')"
                    )
                raise ProbeFailed(
                    Fault.OTHER_SCHEMA, f"{schema.hex()[:8]} (ours is {identity.schema.hex()[:8]})"
                )
        case _:
            raise ProbeFailed(Fault.NO_HELLO, "it sends another message first")


def _signed_at(envelope: bytes, connection: SwarmConn) -> float | None:
    """Return when the peer signed its record, by its own clock (Unix seconds); None when the record
    doesn't say.

    A record's sequence number is a time by convention only: nanoseconds in go and py, milliseconds
    in js.
    """
    # An Ed25519 peer's id is its key, behind two bytes.
    own_key = connection.muxed_conn.peer_id.to_bytes()[2:]
    try:
        if Envelope.FromString(envelope).public_key.SerializeToString() != own_key:
            # Before the key is parsed: others may take minutes (`host/host.py`, point 14).
            return None
        record = consume_envelope(envelope, RECORD_DOMAIN)[1]
    except Exception:  # protobuf, keys and signatures raise a dozen kinds
        return None
    at = record.seq / (1e9 if record.seq > 1e15 else 1e3)
    return at if at < YEAR_2100 else None


def _printable(text: str) -> str:
    return "".join(filter(str.isprintable, text[:DETAIL_CHARACTERS_MAX]))


async def _send(control: NetStream, message: CoreHello | Bye) -> None:
    frame = encode(message)
    await control.write(len(frame).to_bytes(LENGTH_BYTES, "big") + frame)
