"""A link whose capacity the test controls."""

import asyncio
import random
from pathlib import Path

import pytest

from p2pnode.network.limits import TransportLimits
from p2pnode.node.traffic.uploads import Uploads
from p2pnode.protocols.api.events import Frame, PeerUp
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Tree
from p2pnode.storage.blobs import Blobs
from tests.support.memory_transport import MemoryNetwork, MemoryTransport

CHUNKS = 12


class Reader:
    """The receiving end of a link, which collects decoded messages."""

    def __init__(self) -> None:
        self.events: list[object] = []

    @property
    def messages(self) -> list[object]:
        return [decode(event.data, LAPTOP) for event in self.events if isinstance(event, Frame)]


async def settle() -> None:
    for _ in range(200):
        await asyncio.sleep(0)


@pytest.fixture
async def link(tmp_path: Path) -> tuple[Uploads, MemoryTransport, Reader, Tree]:
    """Create uploads over a transport that accepts four chunks at a time, and their reader."""
    network = MemoryNetwork()
    reader = Reader()
    limits = TransportLimits(bulk_queue_bytes_max=4 * (CHUNK_BYTES + 4096))
    ours, theirs = (MemoryTransport(network, bytes([n]) * 32, limits) for n in (1, 2))
    await ours.start(lambda event: None)
    await theirs.start(reader.events.append)
    theirs.dial(None, ours.addresses)
    await settle()
    assert isinstance(reader.events[0], PeerUp)
    data = random.Random(3).randbytes((CHUNKS - 1) * CHUNK_BYTES + 7)
    tree = Tree.of(data)
    blobs = Blobs(tmp_path / "blobs", 0)
    blobs.clear()
    blobs.path(tree.digest).write_bytes(data)
    blobs.own(tree.digest, tree.levels[0])
    return Uploads(blobs, ours), theirs, reader, tree
