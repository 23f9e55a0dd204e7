"""Send a swarm's initial weights to a newcomer, which needs them before it can have a link.

The protocol reuses the link handshake. The newcomer's hello carries its credentials, and the digest
of its initial weights as the `instance`. A member replies with the digest of its file, and with the
file's size as the `number`. The file follows if the digests differ.

With `HEADER_ONLY` as its `number`, a peer asks just for the file's header, which holds the swarm's
metadata. It is not admitted by that, so it gets no keys and its invitation keeps all uses.
A creator that still collects statistics has no weights, and answers with provisional metadata.

An open swarm has no creator, so its members serve no initial weights.

Only peers that pass the admission check receive the file, and only a complete file is kept. The
training process validates its content like any model from a peer.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import IntEnum, auto
from pathlib import Path
from weakref import WeakValueDictionary

import trio
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream

from p2pnode.network.admission import AdmissionCheck, OpenAdmission
from p2pnode.network.dial_trace import DialFault
from p2pnode.network.libp2p.diagnostic_dial import DialIdentity, diagnose_dials
from p2pnode.network.libp2p.host.host import ANSWER_S_MAX, open_stream
from p2pnode.network.libp2p.host.shaping import ByteMeter
from p2pnode.network.libp2p.links.engine import Engine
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
from p2pnode.network.libp2p.links.link import FrameReader
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.storage import durable
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, PROVISIONAL_FILE, SWARM_WEIGHTS_FILE
from p2pnode.storage.safetensors import HEADER_BYTES_MAX, LENGTH_BYTES

PIECE_BYTES = 16 * 1024
PIECE_S_MAX = 60.0  # About 2 kbit/s.
BLOCK_BYTES = 1 << 20  # Read or written at a time, because each call passes to another thread.
HASHED_BYTES_PER_S = 50e6  # Assumes a slow disk. Not tuned.


class FetchResult(IntEnum):
    """What a request for the initial weights achieved. The highest of several results counts."""

    UNAVAILABLE = auto()  # No member responded, had the weights, or completed the transfer.
    REFUSED = auto()
    TOO_LARGE = auto()  # For this node's limits.
    SAME = auto()  # This node has these weights already.
    DOWNLOADED = auto()


OnProgress = Callable[[int, int], None]  # Takes the bytes received so far, and their total.


def _digest_and_size(path: Path) -> tuple[bytes, int]:
    """Return a file's digest and size, or zeros if it cannot be read."""
    with suppress(OSError), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()[:INSTANCE_BYTES], file.tell()
    return bytes(INSTANCE_BYTES), 0


def _header_size(path: Path) -> tuple[bytes, int]:
    """Like `_digest_and_size`, but for the file's header with its length, and without a digest."""
    with suppress(OSError), path.open("rb") as file:
        length = int.from_bytes(file.read(LENGTH_BYTES), "little")
        return bytes(INSTANCE_BYTES), LENGTH_BYTES + min(length, HEADER_BYTES_MAX)
    return bytes(INSTANCE_BYTES), 0


async def serve_initial_weights(engine: Engine, admission: AdmissionCheck, directory: Path) -> None:
    """An engine service that sends the initial weights in `directory` to newcomers."""
    # One lock per peer, so that a slow reader only delays itself.
    locks = WeakValueDictionary[bytes, trio.Lock]()

    async def handle(stream: NetStream, connection: SwarmConn) -> None:
        peer = peer_from_text(str(connection.muxed_conn.peer_id))
        with trio.fail_after(ANSWER_S_MAX):
            hello = await read_hello(FrameReader(stream))
        is_header_only = hello.number == HEADER_ONLY
        if isinstance(admission, OpenAdmission):
            return
        if is_header_only:
            reply = b"" if admission.would_admit(peer, hello.credentials) else None
        else:
            reply = admission.verify(peer, hello.credentials)
        if reply is None:
            return
        with engine.connections.hold(connection):
            async with locks.setdefault(peer, trio.Lock()):
                path = directory / SWARM_WEIGHTS_FILE
                if not path.exists():
                    path = directory / INITIAL_WEIGHTS_FILE
                if is_header_only and not path.exists():
                    path = directory / PROVISIONAL_FILE
                measure = _header_size if is_header_only else _digest_and_size
                digest, size = await trio.to_thread.run_sync(measure, path)
                await stream.write(ACCEPTED + LinkHello(digest, size, reply).encode())
                if size and (is_header_only or digest != hello.instance):
                    await _send_file(stream, path, size, engine.meter)

    engine.host.serve(side_protocol(admission.tag, SideProtocol.INITIAL_WEIGHTS), handle)


async def _send_file(stream: NetStream, path: Path, size: int, meter: ByteMeter) -> None:
    async with await trio.open_file(path, "rb") as file:
        while block := await file.read(min(BLOCK_BYTES, size)):
            size -= len(block)
            for first in range(0, len(block), PIECE_BYTES):
                piece = block[first : first + PIECE_BYTES]
                with trio.fail_after(PIECE_S_MAX) as scope:
                    await meter.wait_for_bulk(meter.counter.up, len(piece), scope)
                    await stream.write(piece)
                    meter.counter.up.refund(len(piece))  # The socket has counted these bytes.


async def fetch_initial_weights(
    identity: DialIdentity,
    addresses: Sequence[str],
    directory: Path,
    on_unreachable: Callable[[Sequence[str], str], None] | None = None,
    on_progress: OnProgress = lambda received, size: None,
) -> FetchResult:
    """Download the swarm's initial weights into `directory` from a member at `addresses`.

    If no member can be reached, `on_unreachable` is called with the addresses and a reason.
    Another thread calls `on_progress`.
    """
    result = FetchResult.UNAVAILABLE
    lock = trio.Lock()
    # Do this before dialing, because a member closes idle connections.
    local = await asyncio.to_thread(_digest_and_size, directory / INITIAL_WEIGHTS_FILE)

    async def fetch(connection: SwarmConn) -> bool:
        nonlocal result
        async with lock:  # Several addresses may respond.
            try:
                answer = await _fetch(identity, directory, local, connection, on_progress)
            except LinkRefused:
                answer = FetchResult.REFUSED
            result = max(result, answer)
        return result >= FetchResult.SAME  # Otherwise another member may have the weights.

    traces = await diagnose_dials(replace(identity, instead_of_link=fetch), addresses)
    # A member that interrupts the download counts as `BROKEN`.
    is_unreachable = all(trace.fault not in ("", DialFault.BROKEN) for trace in traces)
    if on_unreachable is not None and traces and is_unreachable:
        on_unreachable(addresses, traces[0].detail or traces[0].fault)
    return result


async def _fetch(
    identity: DialIdentity,
    directory: Path,
    local: tuple[bytes, int],
    connection: SwarmConn,
    on_progress: OnProgress,
) -> FetchResult:
    peer = peer_from_text(str(connection.muxed_conn.peer_id))
    admission = identity.admission
    local_digest, local_size = local
    hello = LinkHello(local_digest, 0, admission.credentials(peer))
    # The member hashes a file of about the same size before it answers.
    with trio.fail_after(PIECE_S_MAX + local_size / HASHED_BYTES_PER_S):
        stream = await open_stream(
            connection, side_protocol(admission.tag, SideProtocol.INITIAL_WEIGHTS), ANSWER_S_MAX
        )
        reader = FrameReader(stream)
        announced = await request_link(stream, reader, hello, admission, peer)
    if not announced.number:
        return FetchResult.UNAVAILABLE
    if announced.number > identity.bounds.model_bytes_max:
        return FetchResult.TOO_LARGE
    if announced.instance == local_digest:
        with suppress(OSError):  # Without hard links, the next start asks again.
            os.link(directory / INITIAL_WEIGHTS_FILE, directory / SWARM_WEIGHTS_FILE)
        return FetchResult.SAME
    await trio.to_thread.run_sync(
        durable.write_atomically,
        directory / SWARM_WEIGHTS_FILE,
        _receive_pieces(reader, announced, on_progress),
    )
    return FetchResult.DOWNLOADED


async def fetch_header(identity: DialIdentity, addresses: Sequence[str]) -> tuple[bytes, bool]:
    """Download the header of the swarm's initial weights from a member at `addresses`.

    The member proves only the peer id in its address.

    Returns:
        The untrusted header, which is empty after a failure, and whether the member refused.
    """
    header = b""
    is_refused = False
    lock = trio.Lock()

    async def fetch(connection: SwarmConn) -> bool:
        nonlocal header, is_refused
        async with lock:  # Several addresses may respond.
            try:
                header = header or await _request_header(identity.admission, connection)
            except LinkRefused:
                is_refused = True
        return bool(header)  # Another member may have it.

    await diagnose_dials(replace(identity, instead_of_link=fetch), addresses)
    return header, is_refused


async def _request_header(admission: AdmissionCheck, connection: SwarmConn) -> bytes:
    peer = peer_from_text(str(connection.muxed_conn.peer_id))
    hello = LinkHello(bytes(INSTANCE_BYTES), HEADER_ONLY, admission.credentials(peer))
    with trio.fail_after(PIECE_S_MAX):
        stream = await open_stream(
            connection, side_protocol(admission.tag, SideProtocol.INITIAL_WEIGHTS), ANSWER_S_MAX
        )
        reader = FrameReader(stream)
        announced = await request_link(stream, reader, hello, OpenAdmission(), peer)
    if announced.number > LENGTH_BYTES + HEADER_BYTES_MAX:
        return b""
    data = bytearray()
    while missing := announced.number - len(data):
        with trio.fail_after(PIECE_S_MAX):
            data += await reader.exactly(min(PIECE_BYTES, missing))
    return bytes(data[LENGTH_BYTES:])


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
