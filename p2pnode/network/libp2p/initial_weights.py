"""Gives a newcomer the weights that its swarm began with, before it has a link: a link needs equal
initial weights.

Owns both ends of that protocol. The newcomer sends a hello with its invitation's proof and the
digest of its own initial weights. A member answers with its proof, the size and digest of its file,
and the file if the digests differ. Must never give the file to a peer that the gate refuses, or
keep a file that isn't whole. The trainer checks its content, as that of any peer's model.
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
PIECE_S_MAX = 60.0  # about 2 kbit/s


def _describe(path: Path) -> tuple[bytes, int]:
    """Return a file's digest and size; zeros if there is no such file."""
    with suppress(OSError), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()[:INSTANCE_BYTES], file.tell()
    return bytes(INSTANCE_BYTES), 0


async def serve_initial_weights(engine: Engine, admission: AdmissionCheck, directory: Path) -> None:
    """Serve the initial weights in the data directory to newcomers: a service of `engine`."""
    # By peer, so that a slow reader delays only itself.
    turns = WeakValueDictionary[bytes, trio.Lock]()
    meter = engine.meter

    async def answer(stream: NetStream, connection: SwarmConn) -> None:
        peer = peer_from_text(str(connection.muxed_conn.peer_id))
        with trio.fail_after(ANSWER_S_MAX):
            hello = await read_hello(FrameReader(stream))
        if (reply := admission.verify(peer, hello.credentials)) is None:
            return
        with engine.connections.hold(connection):
            async with turns.setdefault(peer, trio.Lock()):
                path = directory / (
                    SWARM_WEIGHTS_FILE
                    if (directory / SWARM_WEIGHTS_FILE).exists()
                    else INITIAL_WEIGHTS_FILE
                )
                digest, size = await trio.to_thread.run_sync(_describe, path)
                await stream.write(ACCEPTED + LinkHello(digest, size, reply).encode())
                if size and digest != hello.instance:
                    async with await trio.open_file(path, "rb") as file:
                        while piece := await file.read(PIECE_BYTES):
                            with trio.fail_after(PIECE_S_MAX) as scope:
                                await meter.wait_for_bulk(meter.counter.up, len(piece), scope)
                                await stream.write(piece)
                                meter.counter.up.refund(len(piece))  # the socket has counted them

    engine.host.serve(side_protocol(admission.tag, "first"), answer)


async def fetch_initial_weights(
    identity: DialIdentity, addresses: Sequence[str], directory: Path
) -> bool:
    """Put the swarm's initial weights into the data directory, if a member at `addresses` answers.

    Return True if they were fetched, since they differ from this node's own.
    """
    fetched: list[bool] = []
    await diagnose_dials(
        replace(
            identity, instead_of_link=partial(_fetch, identity, directory, trio.Lock(), fetched)
        ),
        addresses,
    )
    return any(fetched)


async def _fetch(
    identity: DialIdentity,
    directory: Path,
    turn: trio.Lock,
    fetched: list[bool],
    connection: SwarmConn,
) -> bool:
    peer = peer_from_text(str(connection.muxed_conn.peer_id))
    admission = identity.admission
    async with turn:  # several addresses may answer
        with trio.fail_after(PIECE_S_MAX):
            own, _ = await trio.to_thread.run_sync(_describe, directory / INITIAL_WEIGHTS_FILE)
            stream = await open_stream(
                connection, side_protocol(admission.tag, "first"), ANSWER_S_MAX
            )
            reader = FrameReader(stream)
            theirs = await request_link(
                stream, reader, LinkHello(own, 0, admission.credentials(peer)), admission, peer
            )
        if not 0 < theirs.number <= identity.bounds.model_bytes_max:
            return True
        if theirs.instance == own:
            with suppress(OSError):  # a file system without links: the next start asks again
                os.link(directory / INITIAL_WEIGHTS_FILE, directory / SWARM_WEIGHTS_FILE)
            return True
        await trio.to_thread.run_sync(
            durable.write_atomically, directory / SWARM_WEIGHTS_FILE, _pieces(reader, theirs)
        )
        fetched.append(True)
        return True


def _pieces(reader: FrameReader, announced: LinkHello) -> Iterator[bytes]:
    """Yield the announced file, in the thread that writes it.

    Raises ValueError at the end if it is another file.
    """

    async def read(size: int) -> bytes:
        with trio.fail_after(PIECE_S_MAX):
            return bytes(await reader.exactly(size))

    hasher = hashlib.sha256()
    for at in range(0, announced.number, PIECE_BYTES):
        hasher.update(piece := trio.from_thread.run(read, min(PIECE_BYTES, announced.number - at)))
        yield piece
    if hasher.digest()[:INSTANCE_BYTES] != announced.instance:
        raise ValueError("the initial weights aren't those that were announced")
