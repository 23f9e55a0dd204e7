"""The fast path through Yamux and Noise sends py-libp2p's bytes, in few and bounded frames."""

import random
import struct
import time
from contextlib import suppress
from hashlib import sha256
from typing import Any

import pytest
import trio
import trio.lowlevel

from p2pnode._bundled.libp2p.abc import INetStream
from p2pnode._bundled.libp2p.custom_types import TProtocol
from p2pnode._bundled.libp2p.io.exceptions import IOException
from p2pnode._bundled.libp2p.network.stream.exceptions import StreamError
from p2pnode._bundled.libp2p.peer.peerinfo import PeerInfo
from p2pnode._bundled.libp2p.stream_muxer.yamux.yamux import (
    TYPE_DATA,
    YAMUX_HEADER_FORMAT,
    YamuxStream,
)
from p2pnode.network.libp2p.host.yamux import (
    FRAME_BYTES,
    FRAMES_AT_ONCE,
    LONG_FRAME_BYTES,
    NEAR_WINDOW_BYTES,
    RECV_BYTES,
    SafeStream,
    SafeYamux,
    read_stream,
    write_stream,
)
from tests.support.libp2p_hosts import LOOPBACK, address, host, meet, open_stream, run, stock_host

pytestmark = pytest.mark.realtime

SWALLOW = TProtocol("/test/swallow")
POUR = TProtocol("/test/pour")
DATA = random.Random(1).randbytes(3_000_000)
SIZES = (
    1,
    12,
    13,
    65_506,
    65_507,
    65_508,
    65_519,
    262_144,
    262_600,
    LONG_FRAME_BYTES,
    LONG_FRAME_BYTES + 1,
)


def pieces(total: int) -> list[int]:
    """Return irregular sizes that add up to `total` and include each special size."""
    rng = random.Random(2)
    sizes = list(SIZES)
    while sum(sizes) < total:
        sizes.append(rng.choice((rng.randrange(1, 100), rng.randrange(1, 400_000))))
    return [*sizes[:-1], total - sum(sizes[:-1])]


async def swallow(stream: INetStream) -> None:
    """Read all of DATA in pieces of any size, then answer with its digest."""
    rng = random.Random(3)
    digest = sha256()
    left = len(DATA)
    while left:
        data = await stream.read(rng.choice((1, 11, 65_507, 400_000)))
        digest.update(data)
        left -= len(data)
    await stream.write(digest.digest())


async def pour(stream: INetStream) -> None:
    """Write all of DATA in pieces of any size."""
    at = 0
    for size in pieces(len(DATA)):
        await stream.write(DATA[at : at + size])
        at += size


async def take(stream: INetStream, size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += await stream.read(size - len(data))
    return data


async def both_ways(alice: Any, connection: Any) -> None:
    out = await open_stream(alice, connection, SWALLOW)
    back = await open_stream(alice, connection, POUR)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pour, out)
        assert sha256(await take(back, len(DATA))).digest() == sha256(DATA).digest()
    assert await take(out, 32) == sha256(DATA).digest()


def serve(of: Any) -> None:
    of.set_stream_handler(SWALLOW, swallow)
    of.set_stream_handler(POUR, pour)


@pytest.mark.parametrize("recv_bytes", [RECV_BYTES, 397], ids=["long reads", "short reads"])
def test_bytes_of_all_sizes_arrive_in_both_directions(
    monkeypatch: pytest.MonkeyPatch, recv_bytes: int
) -> None:
    # Messages, and their lengths, come in parts.
    monkeypatch.setattr("p2pnode.network.libp2p.host.yamux.RECV_BYTES", recv_bytes)

    async def test() -> None:
        async with host(1) as alice, host(2) as bob:
            serve(bob)
            connection = await meet(alice, bob)
            assert type(connection.muxed_conn) is SafeYamux
            await both_ways(alice, connection)

    run(test)


def test_interoperates_with_stock_yamux() -> None:
    async def test() -> None:
        stock = stock_host()
        async with host(1) as alice, stock.run([LOOPBACK]):
            serve(alice)
            serve(stock)
            await stock.connect(PeerInfo(alice.get_id(), [address(alice)]))
            (connection,) = stock.get_network().get_connections(alice.get_id())
            assert type(connection.muxed_conn) is not SafeYamux
            await both_ways(stock, connection)
            (outbound,) = alice.get_network().get_connections(stock.get_id())
            await both_ways(alice, outbound)
            await stock.close()

    run(test)


def test_frames_shrink_when_writes_are_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        async with host(1) as alice, host(2) as bob:
            bob.set_stream_handler(SWALLOW, swallow)
            connection = await meet(alice, bob)
            stream = await open_stream(alice, connection, SWALLOW)
            muxed = connection.muxed_conn
            sizes: list[int] = []
            write = muxed.session.write

            async def slow(data: bytes) -> None:
                sizes.append(len(data))
                await write(data)
                await trio.sleep(0.02)

            half = len(DATA) // 2
            await write_stream(stream, DATA[:half])  # frames get long
            muxed.session.write = slow
            await write_stream(stream, DATA[half : half + 2 * LONG_FRAME_BYTES])
            assert max(sizes[1:]) <= FRAME_BYTES + 12, (
                "nothing urgent waits for more than a short frame"
            )
            muxed.session.write = write
            await write_stream(stream, DATA[half + 2 * LONG_FRAME_BYTES :])
            assert await read_stream(stream, 32) == sha256(DATA).digest()

    run(test)


def test_frames_stay_short_at_low_bandwidth() -> None:
    """As one frame, a chunk causes 6 s of silence at 40 kB/s, and a timeout at 14 kB/s."""

    async def test() -> None:
        async with host(1) as alice, host(2) as bob:
            bob.set_stream_handler(SWALLOW, swallow)
            connection = await meet(alice, bob)
            stream = await open_stream(alice, connection, SWALLOW)
            muxed = connection.muxed_conn
            took: list[float] = []
            write = muxed.session.write

            async def thin(data: bytes) -> None:
                await trio.sleep(len(data) / 40_000)
                await write(data)
                took.append(len(data) / 40_000)

            muxed.session.write = thin
            await write_stream(stream, DATA[:80_000])
            assert max(took) < 1.0

    run(test)


def test_near_peer_has_small_window_and_few_grants() -> None:
    async def test() -> None:
        async with host(1) as alice, host(2) as bob:
            bob.set_stream_handler(POUR, pour)
            connection = await meet(alice, bob)
            stream = await open_stream(alice, connection, POUR)
            grants: list[int] = []
            muxed: SafeStream = stream.muxed_stream
            send = muxed.send_window_update

            async def counted(increment: int, skip_lock: bool = False) -> None:
                grants.append(increment)
                await send(increment, skip_lock)

            muxed.send_window_update = counted  # type: ignore[method-assign]
            await take(stream, len(DATA))
            assert connection.muxed_conn.is_near
            assert muxed.target_recv_window <= NEAR_WINDOW_BYTES
            assert len(grants) <= 2 * len(DATA) / (256 * 1024) + 1, (
                "py-libp2p sends a grant after each read"
            )

    run(test)


def test_oversized_frame_is_refused_before_reading() -> None:
    async def test() -> None:
        async with host(1) as alice, host(2) as bob:
            arrived: list[int] = []

            async def never(stream: INetStream) -> None:
                await trio.sleep(0.2)
                arrived.append(
                    len(stream.muxed_stream.conn.stream_buffers[stream.muxed_stream.stream_id])
                )
                await trio.sleep_forever()

            bob.set_stream_handler(SWALLOW, never)
            connection = await meet(alice, bob)
            stream: YamuxStream = (await open_stream(alice, connection, SWALLOW)).muxed_stream
            with suppress(IOException):  # it may be cut off while it writes
                await connection.muxed_conn.send_data(stream.stream_id, memoryview(bytes(400_000)))
            await connection.event_closed.wait()
            assert not arrived or max(arrived) == 0

    run(test)


def test_broken_stream_raises_stream_error() -> None:
    async def test() -> None:
        async with host(1) as alice, host(2) as bob:
            bob.set_stream_handler(SWALLOW, swallow)
            connection = await meet(alice, bob)
            stream = await open_stream(alice, connection, SWALLOW)
            await connection.muxed_conn.secured_conn.close()
            await connection.event_closed.wait()
            with pytest.raises(StreamError):
                await read_stream(stream, 1)
            with pytest.raises(StreamError):
                await write_stream(stream, b"x")

    run(test)


@pytest.mark.long
def test_flood_of_empty_frames_yields_to_other_tasks() -> None:
    async def test() -> None:
        async with host(1) as alice, host(2) as bob:
            bob.set_stream_handler(SWALLOW, swallow)
            connection = await meet(alice, bob)
            stream = await open_stream(alice, connection, SWALLOW)
            empty = struct.pack(
                YAMUX_HEADER_FORMAT, 0, TYPE_DATA, 0, stream.muxed_stream.stream_id, 0
            )
            late = []

            async def tick() -> None:
                while True:
                    began = time.perf_counter()
                    await trio.lowlevel.checkpoint()
                    late.append(time.perf_counter() - began)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(tick)
                for _ in range(20):
                    await connection.muxed_conn._write_frame(empty * 20_000)
                await pour(stream)
                assert await take(stream, 32) == sha256(DATA).digest()
                nursery.cancel_scope.cancel()
            assert len(late) > 20 * 20_000 / FRAMES_AT_ONCE / 4, (
                "other tasks ran between the frames"
            )

    run(test)
