"""Small parts of the driver: upload queuing, discovery retries and port reuse."""

import socket
from pathlib import Path

import pytest

from p2pnode.config.config import Config
from p2pnode.errors import ConfigError
from p2pnode.network.admission import OpenAdmission
from p2pnode.node.reporting.status import best_address
from p2pnode.node.startup.transport_setup import start_transport
from p2pnode.node.traffic.uploads import SLOT_IDLE_S, WAITING_MAX, Uploads
from p2pnode.protocols.api.effects import SendBlob
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.protocols.wire.messages import Chunk, Gone
from p2pnode.storage.store import Store
from tests.support.memory_transport import MemoryTransport
from tests.support.uploads import CHUNKS, Reader, settle
from tests.support.uploads import link as link


@pytest.mark.realtime
async def test_resends_refused_chunks_in_order(
    link: tuple[Uploads, MemoryTransport, Reader, Tree],
) -> None:
    uploads, remote, reader, tree = link
    uploads.add(SendBlob(remote.peer, tree.digest, 0, 8))
    uploads.add(SendBlob(remote.peer, tree.digest, 8, 4))
    uploads.add(SendBlob(remote.peer, Digest(b"?" * 32), 0, 4))
    assert uploads._waiting, "it doesn't fit at once"
    await settle()
    assert not uploads._waiting, "the transport signals free space"
    chunks = [message for message in reader.messages if isinstance(message, Chunk)]
    assert [chunk.index for chunk in chunks] == list(range(CHUNKS))
    assert Gone(Digest(b"?" * 32)) in reader.messages


@pytest.mark.realtime
async def test_pending_requests_are_bounded_and_dropped_with_link(
    link: tuple[Uploads, MemoryTransport, Reader, Tree],
) -> None:
    uploads, remote, _, tree = link
    for _ in range(WAITING_MAX + 5):
        uploads.add(SendBlob(remote.peer, tree.digest, 0, CHUNKS))
    assert len(uploads._waiting[remote.peer]) == WAITING_MAX
    uploads.forget(remote.peer)
    assert not uploads._waiting


@pytest.mark.realtime
async def test_limits_concurrent_peers_on_slow_upload(
    link: tuple[Uploads, MemoryTransport, Reader, Tree],
) -> None:
    uploads, remote, reader, tree = link
    now = 0.0
    slow = Uploads(uploads._blobs, uploads._transport, 20_000, lambda: now)  # two chunks in 30 s
    others = [PeerId(bytes([n]) * 38) for n in (7, 8)]
    for peer in (*others, remote.peer):
        slow.add(SendBlob(peer, tree.digest, 0, 2))
    await settle()
    assert reader.messages == [Gone(tree.digest)], "the third peer must ask elsewhere"
    now = SLOT_IDLE_S - 1
    slow.add(SendBlob(others[0], tree.digest, 2, 2))
    now = SLOT_IDLE_S + 1
    slow.forget(others[1])
    slow.add(SendBlob(remote.peer, tree.digest, 0, 2))
    await settle()
    assert [type(message) for message in reader.messages] == [Gone, Chunk, Chunk]
    fast = Uploads(uploads._blobs, uploads._transport, 10_000_000, lambda: now)
    for peer in (*others, remote.peer):
        fast.add(SendBlob(peer, tree.digest, 0, 1))
    await settle()
    assert isinstance(reader.messages[-1], Chunk)


@pytest.mark.realtime
async def test_peer_keeps_slot_while_its_chunks_are_queued(
    link: tuple[Uploads, MemoryTransport, Reader, Tree],
) -> None:
    """All chunks that a peer requested are queued at once, and take minutes to send.

    If every other peer were served concurrently, no chunk would arrive in time.
    """
    uploads, remote, _, tree = link
    network = remote._network
    late = Reader()
    other = MemoryTransport(network, bytes([3]) * 32)
    await other.start(late.events.append)
    other.dial(None, uploads._transport.addresses)
    await settle()
    now = 0.0
    slow = Uploads(uploads._blobs, uploads._transport, 10_000, lambda: now)  # a chunk in 30 s
    network.freeze(remote.peer)  # nothing arrives
    slow.add(SendBlob(remote.peer, tree.digest, 0, 3))
    for _ in range(3):
        now += SLOT_IDLE_S + 1
        slow.add(SendBlob(other.peer, tree.digest, 0, 1))
        await settle()
    assert late.messages == [Gone(tree.digest)] * 3


@pytest.mark.realtime
async def test_reuses_last_port_unless_taken(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config = Config(data_dir=tmp_path / "node", listen=("/ip4/127.0.0.1/tcp/0",))
    store = Store(config.data_dir)
    caplog.set_level("INFO")

    async def listen(config: Config) -> tuple[str, ...]:
        transport = await start_transport(config, store, None, OpenAdmission(), lambda event: None)
        addresses = transport.addresses
        await transport.stop()
        return addresses

    first = await listen(config)
    assert await listen(config) == first
    with socket.socket() as taken:
        port = int(first[0].split("/")[4])
        taken.bind(("127.0.0.1", port))
        taken.listen()
        other = await listen(config)
        assert other != first
        with pytest.raises(ConfigError, match=str(port)):
            await listen(Config(data_dir=tmp_path / "node", listen=(f"/ip4/127.0.0.1/tcp/{port}",)))
    assert await listen(config) == other
    caplog.clear()
    with pytest.raises(ConfigError, match="udp"):
        await listen(Config(data_dir=tmp_path / "node", listen=("/ip4/127.0.0.1/udp/0",)))
    assert "last start" not in caplog.text, "the port is not the cause"
    store.close()


def test_join_address_is_not_loopback() -> None:
    assert (
        best_address(("/ip4/127.0.0.1/tcp/1/p2p/x", "/ip4/192.0.2.1/tcp/1/p2p/x"))
        == "/ip4/192.0.2.1/tcp/1/p2p/x"
    )
    assert best_address(("/ip6/::1/tcp/1", "/ip4/127.0.0.1/tcp/1")) == "/ip6/::1/tcp/1"
    assert best_address(()) is None
