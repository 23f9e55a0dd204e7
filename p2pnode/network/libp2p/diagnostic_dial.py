"""TODO."""

from __future__ import annotations

import logging
import os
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
from p2pnode.network.admission import AdmissionCheck, OpenAdmission
from p2pnode.network.dial_trace import (
    DETAIL_CHARACTERS_MAX,
    DIAGNOSIS_S_MAX,
    STEP_S_MAX,
    DialFault,
    DialStep,
    DialTarget,
    DialTrace,
    parse_dial_target,
)
from p2pnode.network.libp2p.dial_faults import DialStepFailed, identify_server, socket_fault
from p2pnode.network.libp2p.host.host import (
    FAULTS,
    SafeHost,
    disconnect,
    make_host,
    open_stream,
    request_response,
    root_cause_text,
    running,
)
from p2pnode.network.libp2p.host.tcp import SafeTCP
from p2pnode.network.libp2p.host.trio_thread import TrioThread
from p2pnode.network.libp2p.links.dial_errors import unexpected_peer
from p2pnode.network.libp2p.links.handshake import (
    ECHO_BYTES,
    INSTANCE_BYTES,
    LinkHello,
    LinkRefused,
    link_protocols,
    request_link,
    side_protocol,
)
from p2pnode.network.libp2p.links.link import LENGTH_BYTES, FrameReader
from p2pnode.network.libp2p.services.relay_client import RelayUnavailable, open_circuit
from p2pnode.network.limits import TransportLimits
from p2pnode.network.reasons import LinkFailure
from p2pnode.protocols.encoding import different_encodings
from p2pnode.protocols.errors import OtherVersion, RemoteError
from p2pnode.protocols.wire.codec import VERSION, decode, encode
from p2pnode.protocols.wire.identity import Identity, peer_from_text
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.messages import SCHEMA_BYTES, Bye, CloseReason, Hello

RELAY_S_MAX = 10.0  # for the relay to ask the peer, which may be slow
PROTOCOLS_MAX = 64  # kept of the peer's list
IDENTIFY_BYTES_MAX = 8 * 1024  # as go-libp2p reads; the package's own answers have under 1 KiB
RECORD_DOMAIN = "libp2p-peer-record"
YEAR_2100 = 4_102_444_800.0  # Unix seconds; a larger number isn't a time
REFUSAL_S_MAX = 1.0  # for a peer to refuse our hello; a slower refusal costs nothing
STOP_S_MAX = 5.0  # for the trio thread to end

MISMATCHES = (
    DialFault.OTHER_SWARM,
    DialFault.OTHER_SCHEMA,
    DialFault.OTHER_ENCODING,
    DialFault.OTHER_VERSION,
)

REFUSALS: dict[str, DialFault] = {
    LinkFailure.NOT_ADMITTED: DialFault.NOT_LET_IN,
    LinkFailure.LINK_REFUSED: DialFault.LINK_REFUSED,
    LinkFailure.IDENTITY_IN_USE: DialFault.LINK_REFUSED,
}

_TIMEOUT_FAULTS = {  # the fault when a step takes too long; BROKEN for the others
    DialStep.NAME: DialFault.NO_NAME,
    DialStep.CONNECT: DialFault.SILENT,
    DialStep.HANDSHAKE: DialFault.NO_REPLY,
    DialStep.RELAY: DialFault.NO_RELAY,
    DialStep.ECHO: DialFault.LARGE_PACKETS,
    DialStep.HELLO: DialFault.NO_HELLO,
}

OPEN = OpenAdmission()
LIMITS = TransportLimits()

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class DialIdentity:
    """Our key, and what a member must send. `schema` None: ours isn't known, so it isn't compared.

    `is_linked`: our daemon has a link to the peer. Then `seed` is a temporary key, and the probe
    asks for no link. `instead_of_link`: the only use of a connection, with deadlines of its own;
    when it returns True, all probes end.
    """

    seed: bytes
    swarm: bytes
    schema: bytes | None = None
    admission: AdmissionCheck = OPEN
    bounds: Limits = LAPTOP
    is_linked: bool = False
    instead_of_link: Callable[[SwarmConn], Awaitable[bool]] | None = None


async def diagnose_dials(identity: DialIdentity, addresses: Sequence[str]) -> list[DialTrace]:
    """Probe all addresses at once, within `DIAGNOSIS_S_MAX`.

    Call it in asyncio; it runs in a trio thread of its own.
    """
    thread = TrioThread("libp2p-diagnostic")
    await thread.start()
    try:
        return await thread.call(_dial_all, identity, addresses)
    finally:
        await thread.stop(STOP_S_MAX)


async def _dial_all(identity: DialIdentity, addresses: Sequence[str]) -> list[DialTrace]:
    tcp = SafeTCP()
    host = make_host(identity.seed, tcp, LIMITS)
    dials = [_DiagnosticDial(identity, host, tcp, DialTrace(address)) for address in addresses]
    async with running(host, []), trio.open_nursery() as nursery:
        for one in dials:
            nursery.start_soon(one.run, nursery.cancel_scope)
    return [one.trace for one in dials]


@dataclass(slots=True)
class _DiagnosticDial:
    """The probe of one address; it fills in `trace` step by step."""

    identity: DialIdentity
    host: SafeHost
    tcp: SafeTCP
    trace: DialTrace
    step: DialStep = DialStep.ADDRESS
    connections: list[SwarmConn] = field(default_factory=list)

    async def run(self, all_dials: trio.CancelScope) -> None:
        use = self.identity.instead_of_link
        try:
            with trio.fail_after(DIAGNOSIS_S_MAX):
                connection = await self._connect()
                if use is None:
                    await self._examine(connection)
            if use is not None and await use(connection):
                all_dials.cancel()
        except DialStepFailed as end:
            self._failed(end.fault, end.detail)
        except trio.TooSlowError:
            self._failed(_TIMEOUT_FAULTS.get(self.step, DialFault.BROKEN), "no answer in time")
        except FAULTS as error:
            self._failed(DialFault.BROKEN, root_cause_text(error))
        except Exception as error:
            log.debug("a probe failed", exc_info=True)
            self._failed(DialFault.BROKEN, f"{type(error).__name__}: {error}")
        finally:
            for connection in self.connections:
                await disconnect(connection)

    def _failed(self, fault: DialFault, detail: str) -> None:
        self.trace.failed = self.step
        self.trace.fault = fault
        self.trace.detail = detail[:DETAIL_CHARACTERS_MAX]

    @contextmanager
    def _step_of(self, step: DialStep, seconds: float = STEP_S_MAX) -> Iterator[None]:
        """Run a block as `step`, with a deadline.

        The step has passed when the block ends without an exception.
        """
        self.step = step
        with trio.fail_after(seconds):
            yield
        self.trace.passed += (step,)

    async def _connect(self) -> SwarmConn:
        with self._step_of(DialStep.ADDRESS):
            target = self._parse_address()
        with self._step_of(DialStep.NAME):
            try:
                await trio.socket.getaddrinfo(target.host, target.port)
            except (OSError, UnicodeError) as error:
                raise DialStepFailed(
                    DialFault.NO_NAME, getattr(error, "strerror", "") or str(error)
                ) from None
        with self._step_of(DialStep.CONNECT):
            try:
                raw = await self.tcp.dial(Multiaddr(self.trace.address.partition("/p2p/")[0]))
            except (OSError, BaseLibp2pError) as error:
                raise socket_fault(error) from None
        connection = await self._secure(raw, target.relay or target.peer, target)
        if target.relay:
            circuit = self.trace.address.partition(CIRCUIT)[0] + CIRCUIT
            try:
                with self._step_of(DialStep.RELAY, RELAY_S_MAX):
                    raw = await open_circuit(connection, ID.from_base58(target.peer), circuit)
            except MultiselectClientError as error:
                raise DialStepFailed(DialFault.NO_RELAY, "it doesn't serve as a relay") from error
            except RelayUnavailable as error:
                raise DialStepFailed(DialFault.NO_RELAY, str(error)) from error
            connection = await self._secure(raw, target.peer, None)
        return connection

    async def _examine(self, connection: SwarmConn) -> None:
        identity = self.identity
        admission = self.identity.admission
        peer = peer_from_text(self.trace.peer)
        await self._echo(connection)
        await self._ping_and_identify(connection)
        if identity.is_linked:
            return
        with self._step_of(DialStep.PROTOCOL):
            control = await _open_our_streams(connection, admission.tag)
        reader = FrameReader(control)
        try:
            with self._step_of(DialStep.ADMISSION):
                await request_link(
                    control,
                    reader,
                    LinkHello(os.urandom(INSTANCE_BYTES), 1, admission.credentials(peer)),
                    admission,
                    peer,
                )
            with self._step_of(DialStep.HELLO):
                await _compare_hello(identity, reader)
                self.trace.schema_compared = identity.schema is not None
                await _send(control, Bye(CloseReason.LEAVING, "only a look"))
        except LinkRefused as error:
            raise DialStepFailed(
                REFUSALS.get(str(error), DialFault.UNTRUSTED), str(error)
            ) from error
        except DialStepFailed as end:
            # Send our hello and wait for its refusal, so that the peer's log names the mismatch
            # too.
            if end.fault in MISMATCHES:
                with suppress(*FAULTS), trio.move_on_after(REFUSAL_S_MAX):
                    await _send(
                        control,
                        Hello(identity.swarm, identity.schema or bytes(SCHEMA_BYTES), ()),
                    )
                    await reader.frame(LIMITS.control_frame_bytes_max, REFUSAL_S_MAX)
            raise

    def _parse_address(self) -> DialTarget:
        target = parse_dial_target(self.trace.address)
        if target is None:
            raise DialStepFailed(
                DialFault.NO_ADDRESS,
                "p2pnode dials TCP"
                if "/udp/" in self.trace.address
                else "it lacks its /p2p/ part, or more",
            )
        try:
            packed(self.trace.address)
            peers = [peer_from_text(text) for text in (target.peer, target.relay) if text]
        except ValueError as error:
            raise DialStepFailed(DialFault.NO_ADDRESS, str(error)) from None
        self.trace.peer = target.peer
        if Identity(self.identity.seed).peer == peers[0]:
            raise DialStepFailed(DialFault.OURSELVES)
        return target

    async def _secure(self, raw: IRawConnection, peer: str, server: DialTarget | None) -> SwarmConn:
        """Agree on Noise and Yamux.

        `server`: where to connect again to find out why this failed; None through a relay.
        """
        try:
            with self._step_of(DialStep.HANDSHAKE, 2 * STEP_S_MAX):
                connection = await self.host.swarm.upgrade_outbound_raw_conn(
                    raw, ID.from_base58(peer)
                )
        except FAULTS as error:
            if isinstance(error.__cause__, MuxerUpgradeFailure):
                raise DialStepFailed(DialFault.NO_YAMUX, root_cause_text(error)) from error
            if other := unexpected_peer(error):
                is_ours = other == self.host.get_id().to_base58()
                raise DialStepFailed(
                    DialFault.OWN_ADDRESS if is_ours else DialFault.OTHER_PEER, other
                ) from error
            raise (
                await identify_server(server, error)
                if server
                else DialStepFailed(DialFault.BROKEN, root_cause_text(error))
            ) from error
        self.connections.append(connection)
        return connection

    async def _echo(self, connection: SwarmConn) -> None:
        """Send full-sized packets and wait for their echo, if the peer is a node of our swarm."""
        self.step = DialStep.PROTOCOL
        try:
            stream = await open_stream(
                connection, side_protocol(self.identity.admission.tag, "echo"), STEP_S_MAX
            )
        except MultiselectClientError:
            return
        with self._step_of(DialStep.ECHO):
            await stream.write(bytes(ECHO_BYTES))
            await FrameReader(stream).exactly(ECHO_BYTES)

    async def _ping_and_identify(self, connection: SwarmConn) -> None:
        """Ping the peer and ask for its identify answer. The probe goes on when this fails."""
        with suppress(*FAULTS), trio.move_on_after(STEP_S_MAX):
            stream = await open_stream(connection, PING, STEP_S_MAX)
            self.trace.ping_ms = await _ping(stream)
            await stream.close()
        with suppress(*FAULTS), trio.move_on_after(STEP_S_MAX):
            said = await request_response(connection, IDENTIFY, None, Identify, IDENTIFY_BYTES_MAX)
            self.trace.agent = _printable(said.agent_version)
            self.trace.protocols = tuple(map(_printable, said.protocols[:PROTOCOLS_MAX]))
            self.trace.record_at = _signed_at(said.signedPeerRecord, connection)


async def _open_our_streams(connection: SwarmConn, tag: str) -> NetStream:
    """Open the control stream, and the bulk stream too, as a dial does."""
    control, bulk = link_protocols(tag)
    try:
        stream = await open_stream(connection, control, STEP_S_MAX)
        await open_stream(connection, bulk, STEP_S_MAX)
    except MultiselectClientError as error:
        if "timed out" in str(error):
            raise trio.TooSlowError from error
        fault = DialFault.OTHER_SWARM
        if tag:
            with suppress(*FAULTS):
                await (await open_stream(connection, link_protocols("")[0], STEP_S_MAX)).reset()
                fault = DialFault.OPEN_SWARM
        raise DialStepFailed(fault) from error
    return stream


async def _compare_hello(identity: DialIdentity, reader: FrameReader) -> None:
    """Read the core's hello. Raises ProbeFailed unless it fits ours."""
    try:
        frame = await reader.frame(LIMITS.control_frame_bytes_max, STEP_S_MAX)
        hello = decode(frame, identity.bounds)
    except OtherVersion:
        raise DialStepFailed(DialFault.OTHER_VERSION, f"{frame[0]} (ours is {VERSION})") from None
    except RemoteError as error:
        raise DialStepFailed(DialFault.NO_HELLO, error.reason) from error
    except (IOException, BaseLibp2pError) as error:
        raise DialStepFailed(DialFault.NO_HELLO, "it closed the connection") from error
    match hello:
        case Bye(_, text):
            raise DialStepFailed(DialFault.DISMISSED, text)
        case Hello(swarm) if swarm != identity.swarm:
            raise DialStepFailed(DialFault.OTHER_SWARM)
        case Hello(_, schema):
            if identity.schema is not None and schema != identity.schema:
                if encodings := different_encodings(identity.schema, schema):
                    raise DialStepFailed(
                        DialFault.OTHER_ENCODING, f"'{encodings[1]}' (ours is '{encodings[0]}')"
                    )
                raise DialStepFailed(
                    DialFault.OTHER_SCHEMA,
                    f"{schema.hex()[:8]} (ours is {identity.schema.hex()[:8]})",
                )
        case _:
            raise DialStepFailed(DialFault.NO_HELLO, "it sends another message first")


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


async def _send(control: NetStream, message: Hello | Bye) -> None:
    frame = encode(message)
    await control.write(len(frame).to_bytes(LENGTH_BYTES, "big") + frame)
