"""Send a swarm's initial weights to a newcomer, which needs them before it can have a link.

The protocol reuses the link handshake. The newcomer's hello carries its credentials, and the digest
of its initial weights as the `instance`. A member replies with the digest of its file, and with the
file's size as the `number`. The file follows if the digests differ.

Only peers that pass the admission check receive the file, and only a complete file is kept. The
training process validates its content like any model from a peer.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

import trio
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream

from p2pnode.network.admission import AdmissionCheck
from p2pnode.network.libp2p.diagnostic_dial import DialIdentity, diagnose_dials
from p2pnode.network.libp2p.host.host import ANSWER_S_MAX, open_stream
from p2pnode.network.libp2p.host.shaping import ByteMeter
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.links.handshake import (
    ACCEPTED,
    INSTANCE_BYTES,
    LinkHello,
    read_hello,
    request_link,
    side_protocol,
)
from p2pnode.network.libp2p.links.link import FrameReader
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.storage import durable
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, SWARM_WEIGHTS_FILE

PIECE_BYTES = 16 * 1024
PIECE_S_MAX = 60.0  # About 2 kbit/s.


def _digest_and_size(path: Path) -> tuple[bytes, int]:
    """Return a file's digest and size, or zeros if it cannot be read."""
    with suppress(OSError), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()[:INSTANCE_BYTES], file.tell()
    return bytes(INSTANCE_BYTES), 0


async def serve_initial_weights(engine: Engine, admission: AdmissionCheck, directory: Path) -> None:
    """An engine service that sends the initial weights in `directory` to newcomers."""
    # One lock per peer, so that a slow reader only delays itself.
    locks = WeakValueDictionary[bytes, trio.Lock]()

    async def handle(stream: NetStream, connection: SwarmConn) -> None:
        peer = peer_from_text(str(connection.muxed_conn.peer_id))
        with trio.fail_after(ANSWER_S_MAX):
            hello = await read_hello(FrameReader(stream))
        reply = admission.verify(peer, hello.credentials)
        if reply is None:
            return
        with engine.connections.hold(connection):
            async with locks.setdefault(peer, trio.Lock()):
                path = directory / SWARM_WEIGHTS_FILE
                if not path.exists():
                    path = directory / INITIAL_WEIGHTS_FILE
                digest, size = await trio.to_thread.run_sync(_digest_and_size, path)
                await stream.write(ACCEPTED + LinkHello(digest, size, reply).encode())
                if size and digest != hello.instance:
                    await _send_file(stream, path, engine.meter)

    engine.host.serve(side_protocol(admission.tag, "first"), handle)


async def _send_file(stream: NetStream, path: Path, meter: ByteMeter) -> None:
    async with await trio.open_file(path, "rb") as file:
        while piece := await file.read(PIECE_BYTES):
            with trio.fail_after(PIECE_S_MAX) as scope:
                await meter.wait_for_bulk(meter.counter.up, len(piece), scope)
                await stream.write(piece)
                meter.counter.up.refund(len(piece))  # The socket has counted these bytes.


async def fetch_initial_weights(
    identity: DialIdentity, addresses: Sequence[str], directory: Path
) -> bool:
    """Download the swarm's initial weights into `directory` from a member at `addresses`.

    Returns:
        True if weights were downloaded. False if no member responded, or if this node already has
        the same weights.
    """
    fetched: list[bool] = []
    fetch = partial(_fetch, identity, directory, trio.Lock(), fetched)
    await diagnose_dials(replace(identity, instead_of_link=fetch), addresses)
    return any(fetched)


async def _fetch(
    identity: DialIdentity,
    directory: Path,
    lock: trio.Lock,
    fetched: list[bool],
    connection: SwarmConn,
) -> bool:
    peer = peer_from_text(str(connection.muxed_conn.peer_id))
    admission = identity.admission
    async with lock:  # Several addresses may respond.
        with trio.fail_after(PIECE_S_MAX):
            local_digest, _ = await trio.to_thread.run_sync(
                _digest_and_size, directory / INITIAL_WEIGHTS_FILE
            )
            stream = await open_stream(
                connection, side_protocol(admission.tag, "first"), ANSWER_S_MAX
            )
            reader = FrameReader(stream)
            announced = await request_link(
                stream,
                reader,
                LinkHello(local_digest, 0, admission.credentials(peer)),
                admission,
                peer,
            )
        if not 0 < announced.number <= identity.bounds.model_bytes_max:
            return True
        if announced.instance == local_digest:
            with suppress(OSError):  # Without hard links, the next start asks again.
                os.link(directory / INITIAL_WEIGHTS_FILE, directory / SWARM_WEIGHTS_FILE)
            return True
        await trio.to_thread.run_sync(
            durable.write_atomically,
            directory / SWARM_WEIGHTS_FILE,
            _receive_pieces(reader, announced),
        )
        fetched.append(True)
        return True


def _receive_pieces(reader: FrameReader, announced: LinkHello) -> Iterator[bytes]:
    """Yield the announced file in a worker thread. Raises `ValueError` if its digest is wrong."""

    async def read(size: int) -> bytes:
        with trio.fail_after(PIECE_S_MAX):
            return bytes(await reader.exactly(size))

    hasher = hashlib.sha256()
    for offset in range(0, announced.number, PIECE_BYTES):
        piece = trio.from_thread.run(read, min(PIECE_BYTES, announced.number - offset))
        hasher.update(piece)
        yield piece
    if hasher.digest()[:INSTANCE_BYTES] != announced.instance:
        raise ValueError("the initial weights aren't those that were announced")
