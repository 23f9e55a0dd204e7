"""The bytes that a newcomer and a member exchange over loopback for metadata and weights."""

import asyncio
import tempfile
from collections.abc import Awaitable, Iterator
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from unittest.mock import Mock, patch

import torch

from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode.learning.files.initial_buffers import InitialBuffers
from p2pnode.learning.files.initial_weights import write_initial_weights
from p2pnode.network.admission import OpenAdmission
from p2pnode.network.libp2p.initial_weights import fetch_headers, fetch_over_link
from p2pnode.network.libp2p.plain_dial import DialIdentity, dial_all
from p2pnode.network.libp2p.transport import Libp2pTransport
from p2pnode.network.transport import RunOffer, WeightsRequest
from p2pnode.protocols.encoding.metadata import Metadata
from p2pnode.protocols.encoding.tensors import schema_of
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from p2pnode.storage.metadata import STATISTICS_KEY, header_with
from tests.golden import RUN

METADATA = {"words": ["a", "ä"], "table": {"b": 2.0, "a": 0.5, 1: None}, "raw": b"\x00\xff"}


def downloads() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as member, tempfile.TemporaryDirectory() as newcomer:
        yield from asyncio.run(_record_downloads(Path(member), Path(newcomer)))


async def _record_downloads(member: Path, newcomer: Path) -> list[str]:
    # Admits everyone without credentials, but is not an open swarm, which serves no weights.
    admission = Mock(wraps=OpenAdmission(), tag="")
    transport = Libp2pTransport(bytes(32), admission=admission)
    identity = DialIdentity(seed=bytes(range(32)), admission=OpenAdmission())
    request = WeightsRequest(run=RUN, path=newcomer / INITIAL_WEIGHTS_FILE, bytes_max=1 << 20)

    async def fetch_header(name: str | None) -> None:
        await fetch_headers(identity, transport.addresses, name, finished=())

    async def on_connection(connection: SwarmConn) -> bool:
        await fetch_over_link(identity.admission, connection, request)
        return True

    async def fetch_weights() -> None:
        await dial_all(identity, transport.addresses, on_connection)

    await transport.start(lambda event: None)
    try:
        provisional = header_with(Metadata.of({STATISTICS_KEY: None}))
        transport.offer = RunOffer(name="fold-3", header=provisional)
        lines = await _record("provisional metadata", fetch_header(None))
        lines += await _record("weights of another run", fetch_weights())
        _write_weights(member)
        transport.offer = RunOffer(name="fold-3", run=RUN, path=member / INITIAL_WEIGHTS_FILE)
        lines += await _record("metadata", fetch_header("fold-3"))
        lines += await _record("metadata of another run", fetch_header("fold-4"))
        lines += await _record("weights", fetch_weights())
        lines += await _record("same weights", fetch_weights())
        return lines
    finally:
        await transport.stop()


async def _record(name: str, download: Awaitable[object]) -> list[str]:
    """Return a line for the request and a line for the response, however they were split up."""
    writes: list[tuple[NetStream, bytes]] = []
    write = NetStream.write

    async def record_write(stream: NetStream, data: bytes) -> None:
        if str(stream.get_protocol()).startswith("/p2pnode/"):
            writes.append((stream, data))
        await write(stream, data)

    with patch.object(NetStream, "write", record_write):
        await download
    lines = []
    turns = groupby(writes, key=lambda item: item[0])
    for direction, (stream, pieces) in zip(("request", "response"), turns, strict=True):
        data = b"".join(piece for _, piece in pieces)
        lines.append(f"{name} {direction}\t{stream.get_protocol()}\t{data!r}")
    return lines


def _write_weights(directory: Path) -> None:
    model = torch.nn.Linear(2, 1, bias=False)
    model.register_buffer("projection", torch.tensor([3.0]))
    schema = replace(schema_of(model, {"weight"}), metadata=Metadata.of(METADATA))
    buffers = InitialBuffers(model, frozenset({"projection"}))
    write_initial_weights(directory, buffers, schema, {"weight": torch.tensor([[0.5, -2.0]])})
