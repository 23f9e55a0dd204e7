"""Send a run's initial weights, or just their header with the metadata, to a member.

The protocol reuses the hellos of the link handshake. It admits nobody, so an invitation keeps its
uses, but it answers only peers that would be admitted. An open swarm serves nothing.

* **Weights.** The request has the run's id as its `number`, and the digest of the sender's own file
  as its `instance`. The reply has the digest and the size of the run's file, which follows if the
  digests differ.
* **Header.** The request has `HEADER_ONLY` as its `number`, and the digest of a run's name, or
  zeros for any name. The reply has the run's id and the size of the header, which follows.

A size of 0 means that the member is in another run. Only a complete file is kept, and the training
process validates its content like any model from a peer.
"""

import hashlib
import io
import logging
import math
from collections.abc import AsyncIterator, Callable, Container, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO
from weakref import WeakValueDictionary

import trio

from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode.errors import DiskError, with_hints
from p2pnode.network.admission import AdmissionCheck, OpenAdmission
from p2pnode.network.libp2p.host.host import ANSWER_S_MAX, FAULTS, temporary_stream
from p2pnode.network.libp2p.host.shaping import ByteMeter
from p2pnode.network.libp2p.host.yamux import FRAME_BYTES, SafeStream
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.links.frames import FrameReader
from p2pnode.network.libp2p.links.handshake import (
    ACCEPTED,
    HEADER_ONLY,
    INSTANCE_BYTES,
    LinkHello,
    LinkRefused,
    SideProtocol,
    read_hello,
    request_link,
    side_protocol,
)
from p2pnode.network.libp2p.plain_dial import DialIdentity, dial_all
from p2pnode.network.rate_limit import piece_bytes
from p2pnode.network.transport import FetchResult, RunOffer, WeightsRequest
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.protocols.wire.messages import RUN_BYTES
from p2pnode.storage import durable
from p2pnode.storage.safetensors import HEADER_BYTES_MAX, LENGTH_BYTES

log = logging.getLogger(__name__)

PIECE_BYTES = 16 * 1024
PIECE_S_MAX = 60.0  # About 2 kbit/s.
BLOCK_BYTES = 1 << 20  # Read or written at a time, because each call passes to another thread.
HASHED_BYTES_PER_S = 50e6  # Assumes a slow disk.


_ZEROS = bytes(INSTANCE_BYTES)

OnProgress = Callable[[int, int], None]  # Takes the bytes received so far, and their total.


def _digest_and_size(path: Path) -> tuple[bytes, int]:
    """Return a file's digest and size, or zeros if it cannot be read."""
    with suppress(OSError), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()[:INSTANCE_BYTES], file.tell()
    return _ZEROS, 0


def _name_digest(name: str | None) -> bytes:
    return _ZEROS if name is None else hashlib.sha256(name.encode()).digest()[:INSTANCE_BYTES]


def _prepare_reply(offer: RunOffer | None, request: LinkHello) -> tuple[LinkHello, BinaryIO]:
    """Return the reply to a request, and the open file whose beginning follows it."""
    nothing = io.BytesIO()
    if offer is None:
        return LinkHello(_ZEROS, 0), nothing
    if request.number == HEADER_ONLY and request.instance in (_ZEROS, _name_digest(offer.name)):
        file = io.BytesIO(offer.header) if offer.path is None else offer.path.open("rb")
        length = min(int.from_bytes(file.read(LENGTH_BYTES), "little"), HEADER_BYTES_MAX)
        file.seek(0)
        return LinkHello(offer.run.ljust(INSTANCE_BYTES, b"\0"), LENGTH_BYTES + length), file
    if offer.path is None or request.number != int.from_bytes(offer.run):
        return LinkHello(_ZEROS, 0), nothing
    digest, size = _digest_and_size(offer.path)
    return LinkHello(digest, size), nothing if digest == request.instance else offer.path.open("rb")


async def serve_initial_weights(
    engine: Engine, admission: AdmissionCheck, offer: Callable[[], RunOffer | None]
) -> None:
    """An engine service that answers requests with the node's current `offer`."""
    # One lock per peer, so that a slow reader only delays itself.
    locks = WeakValueDictionary[bytes, trio.Lock]()

    async def handle(stream: NetStream, connection: SwarmConn) -> None:
        peer = peer_from_text(str(connection.muxed_conn.peer_id))
        with trio.fail_after(ANSWER_S_MAX):
            hello = await read_hello(FrameReader(stream))
        if not admission.would_admit(peer, hello.credentials):
            return
        with engine.connections.hold(connection):
            async with locks.setdefault(peer, trio.Lock()):
                reply, file = await trio.to_thread.run_sync(_prepare_reply, offer(), hello)
                with file:
                    await stream.write(ACCEPTED + reply.encode())
                    await _send_file(stream, file, reply.number, engine.meter)

    engine.host.serve(side_protocol(admission.tag, SideProtocol.INITIAL_WEIGHTS), handle)


async def _send_file(stream: NetStream, file: BinaryIO, size: int, meter: ByteMeter) -> None:
    muxed = stream.muxed_stream
    assert isinstance(muxed, SafeStream)
    while block := await trio.to_thread.run_sync(file.read, min(BLOCK_BYTES, size)):
        size -= len(block)
        # Larger pieces save CPU time, if the link and the upload limit let them pass quickly.
        quick_bytes = piece_bytes(meter.rates.upload, min(FRAME_BYTES, muxed.conn.frame_bytes))
        piece_size = max(PIECE_BYTES, quick_bytes)
        for first in range(0, len(block), piece_size):
            piece = block[first : first + piece_size]
            with trio.fail_after(PIECE_S_MAX) as scope:
                await meter.wait_for_bulk(meter.counter.up, len(piece), scope)
                await stream.write(piece)
                meter.counter.up.refund(len(piece))  # The socket has counted these bytes.


async def fetch_over_link(
    admission: AdmissionCheck, connection: SwarmConn, request: WeightsRequest
) -> FetchResult:
    """See `Transport.fetch_initial_weights`."""
    try:
        if not request.is_header_only:
            return await _fetch_weights(admission, connection, request)
        header = await _request_header(admission, connection, None)
        if header.run != request.run:
            return FetchResult.UNAVAILABLE
        await trio.to_thread.run_sync(_write, request.path, [header.data])
        return FetchResult.DOWNLOADED
    except DiskError:
        raise
    except FAULTS as error:
        log.info("the download of the initial weights failed: %r", error)
        return FetchResult.UNAVAILABLE


async def _fetch_weights(
    admission: AdmissionCheck, connection: SwarmConn, request: WeightsRequest
) -> FetchResult:
    digest, size = await trio.to_thread.run_sync(_digest_and_size, request.path)
    # The member hashes a file of about the same size before it answers.
    seconds = PIECE_S_MAX + size / HASHED_BYTES_PER_S
    run = int.from_bytes(request.run)
    async with _asking(admission, connection, digest, run, seconds) as (reader, reply):
        if not reply.number:
            return FetchResult.UNAVAILABLE
        if reply.number > request.bytes_max:
            return FetchResult.TOO_LARGE
        if size and reply.instance == digest:
            return FetchResult.SAME
        stream = reader.stream.muxed_stream
        assert isinstance(stream, SafeStream)
        stream.allow_bulk_window()
        pieces = _receive_pieces(reader, reply, request.on_progress)
        await trio.to_thread.run_sync(_write, request.path, pieces)
    return FetchResult.DOWNLOADED


def _write(path: Path, pieces: Iterable[bytes]) -> None:
    try:
        durable.write_atomically(path, pieces)
    except ConnectionError:
        raise
    except OSError as error:
        message = with_hints(f"{path} can't be written ({error.strerror})", "free disk space")
        raise DiskError(message, subject=str(path)) from None


@asynccontextmanager
async def _asking(
    admission: AdmissionCheck, connection: SwarmConn, instance: bytes, number: int, seconds: float
) -> AsyncIterator[tuple[FrameReader, LinkHello]]:
    """Yield a reply that has come within `seconds`. Leaving stops the sender."""
    peer = peer_from_text(str(connection.muxed_conn.peer_id))
    protocol = side_protocol(admission.tag, SideProtocol.INITIAL_WEIGHTS)
    hello = LinkHello(instance, number, admission.credentials(peer))
    with trio.fail_after(seconds) as scope:
        async with temporary_stream(connection, protocol, ANSWER_S_MAX) as stream:
            reader = FrameReader(stream)
            reply = await request_link(reader, hello, OpenAdmission(), peer)
            scope.deadline = math.inf
            yield reader, reply


@dataclass(frozen=True, slots=True, kw_only=True)
class HeaderAnswer:
    """A member's answer to a request for a header.

    Attributes:
        peer: The member's peer id.
        run: The id of its run, or zeros for a proposal.
        data: The untrusted header, with its length. Empty if the member is in another run.
        is_refused: True if the member does not accept the credentials.
    """

    peer: str
    run: bytes = b""
    data: bytes = b""
    is_refused: bool = False


async def fetch_headers(
    identity: DialIdentity, addresses: Sequence[str], name: str | None, finished: Container[bytes]
) -> tuple[list[HeaderAnswer], list[str]]:
    """Ask the members at `addresses`, without a node, until one has sent a header.

    A member proves only the peer id in its address.

    Args:
        identity: The key and the credentials to dial with.
        addresses: Multiaddrs, with /p2p/.
        name: The name of the run, or None for any.
        finished: The ids of runs whose headers don't count.

    Returns:
        The answers, and the reasons of the dials that failed.
    """
    answers: list[HeaderAnswer] = []
    peers = {address.rpartition("/p2p/")[2] for address in addresses}
    lock = trio.Lock()

    async def fetch(connection: SwarmConn) -> bool:
        async with lock:  # Several addresses may respond.
            answer = await _request_header(identity.admission, connection, name)
            answers.append(replace(answer, data=b"") if answer.run in finished else answer)
        return bool(answers[-1].data) or peers <= {each.peer for each in answers}

    reasons = await dial_all(identity, addresses, fetch)
    return answers, reasons


async def _request_header(
    admission: AdmissionCheck, connection: SwarmConn, name: str | None
) -> HeaderAnswer:
    peer = str(connection.muxed_conn.peer_id)
    asking = _asking(admission, connection, _name_digest(name), HEADER_ONLY, PIECE_S_MAX)
    data = bytearray()
    try:
        async with asking as (reader, reply):
            if reply.number > LENGTH_BYTES + HEADER_BYTES_MAX:
                return HeaderAnswer(peer=peer)
            while missing := reply.number - len(data):
                with trio.fail_after(PIECE_S_MAX):
                    data += await reader.exactly(min(PIECE_BYTES, missing))
    except LinkRefused:
        return HeaderAnswer(peer=peer, is_refused=True)
    return HeaderAnswer(peer=peer, run=reply.instance[:RUN_BYTES], data=bytes(data))


def _receive_pieces(
    reader: FrameReader, announced: LinkHello, on_progress: OnProgress
) -> Iterator[bytes]:
    """Yield the announced file in a worker thread. Raises `ValueError` if its digest is wrong."""

    async def read(offset: int, size: int) -> bytes:
        block = bytearray()
        while missing := size - len(block):
            with trio.fail_after(PIECE_S_MAX):
                block += await reader.exactly(min(PIECE_BYTES, missing))
            on_progress(offset + len(block), announced.number)
        return bytes(block)

    hasher = hashlib.sha256()
    for offset in range(0, announced.number, BLOCK_BYTES):
        piece = trio.from_thread.run(read, offset, min(BLOCK_BYTES, announced.number - offset))
        hasher.update(piece)
        yield piece
    if hasher.digest()[:INSTANCE_BYTES] != announced.instance:
        raise ValueError("the initial weights don't match the announced digest")
