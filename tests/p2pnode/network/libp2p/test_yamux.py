"""The patched Yamux: enforced windows, correct ping times, and reads that writes never block."""

import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
import trio

from p2pnode._bundled.libp2p.abc import INetStream
from p2pnode._bundled.libp2p.custom_types import TProtocol
from p2pnode._bundled.libp2p.exceptions import BaseLibp2pError
from p2pnode._bundled.libp2p.stream_muxer.yamux.yamux import (
    FLAG_ACK,
    FLAG_SYN,
    TYPE_DATA,
    TYPE_PING,
    YAMUX_HEADER_FORMAT,
)
from p2pnode.network.libp2p.host.yamux import SafeYamux
from tests.support.libp2p_hosts import ECHO, LIMITS, echo, host, meet, open_stream, run
from tests.support.waiting import COME_S

pytestmark = pytest.mark.realtime


async def _flood(muxed: SafeYamux, stream: Any) -> None:
    """Send on `stream` for as long as the connection lasts, whatever window was granted."""
    piece = bytes(64 * 1024)
    header = struct.pack(
        YAMUX_HEADER_FORMAT, 0, TYPE_DATA, 0, stream.muxed_stream.stream_id, len(piece)
    )
    for _ in range(1000):
        await muxed._write_frame(header + piece)


async def _announce(muxed: SafeYamux, stream: Any) -> None:
    """Announce a single 16 MiB frame, which py-libp2p would read."""
    await muxed._write_frame(
        struct.pack(YAMUX_HEADER_FORMAT, 0, TYPE_DATA, 0, stream.muxed_stream.stream_id, 16 << 20)
    )


async def _swarm(muxed: SafeYamux, stream: Any) -> None:
    """Open an excessive number of streams."""
    for number in range(100):
        await muxed._write_frame(
            struct.pack(YAMUX_HEADER_FORMAT, 0, TYPE_DATA, FLAG_SYN, 101 + 2 * number, 0)
        )


@pytest.mark.parametrize("attack", [_flood, _announce, _swarm])
def test_peer_that_exceeds_limits_is_disconnected(
    attack: Callable[[SafeYamux, Any], Awaitable[None]],
) -> None:
    async def deaf(stream: INetStream) -> None:
        await trio.sleep_forever()

    async def test() -> None:
        async with host(1) as alice, host(2) as bob, host(3) as carol:
            bob.set_stream_handler(ECHO, echo)
            bob.set_stream_handler(TProtocol("/test/deaf"), deaf)
            bystander = await meet(carol, bob)
            connection = await meet(alice, bob)
            stream = await open_stream(alice, connection, TProtocol("/test/deaf"))
            (inbound,) = bob.get_network().get_connections(alice.get_id())
            muxed: Any = inbound.muxed_conn
            with suppress(BaseLibp2pError):  # cut off before the end
                await attack(connection.muxed_conn, stream)
            most = 0
            while not muxed.is_closed:
                most = max(most, sum(map(len, muxed.stream_buffers.values())))
                assert len(muxed.streams) <= LIMITS.connection_streams_max
                await trio.sleep(0.001)
            assert most <= 2 * LIMITS.stream_window_bytes_max
            fine = await open_stream(carol, bystander)
            await fine.write(b"hello")
            assert await fine.read(100) == b"hello"

    run(test)


def test_unread_bytes_per_connection_are_bounded() -> None:
    async def deaf(stream: INetStream) -> None:
        await trio.sleep_forever()

    async def test() -> None:
        limits = replace(
            LIMITS,
            connection_streams_max=8,
            bulk_window_bytes_max=1 << 20,
            connection_bytes_max=4 << 20,
        )
        async with host(1) as alice, host(2, limits) as bob:
            bob.set_stream_handler(ECHO, deaf)
            connection = await meet(alice, bob)
            streams = [await open_stream(alice, connection) for _ in range(8)]
            (inbound,) = bob.get_network().get_connections(alice.get_id())
            muxed: Any = inbound.muxed_conn
            for stream in muxed.streams.values():
                stream.recv_window = 1 << 20  # as after a period of fast reading
            most = 0
            piece = bytes(64 * 1024)
            with suppress(BaseLibp2pError):
                for _ in range(16):
                    for stream in streams:
                        header = struct.pack(
                            YAMUX_HEADER_FORMAT,
                            0,
                            TYPE_DATA,
                            0,
                            stream.muxed_stream.stream_id,
                            len(piece),
                        )
                        await connection.muxed_conn._write_frame(header + piece)
                        most = max(most, sum(map(len, muxed.stream_buffers.values())))
            await muxed.event_closed.wait()
            assert 2 << 20 < most <= 4 << 20

    run(test)


def test_window_grows_only_to_limit() -> None:
    async def test() -> None:
        grown: list[int] = []

        async def swallow(stream: Any) -> None:
            for _ in range(400):
                await stream.read(1 << 20)
                grown.append(stream.muxed_stream.target_recv_window)

        async with host(1) as alice, host(2) as bob:
            bob.set_stream_handler(ECHO, swallow)
            stream = await open_stream(alice, await meet(alice, bob))
            for _ in range(400):
                await stream.write(bytes(65_507))
            assert max(grown) <= LIMITS.stream_window_bytes_max

    run(test)


def test_early_pong_gives_correct_round_trip() -> None:
    """py-libp2p records a ping's send time only after sending it.

    An early pong therefore gave a round-trip time equal to the clock's absolute value.
    """

    async def test() -> None:
        async with host(1) as alice, host(2) as bob:
            muxed = (await meet(alice, bob)).muxed_conn
            write = muxed.secured_conn.write
            answered = trio.Event()

            async def late(data: bytes) -> None:
                await write(data)
                # Our ping, not a pong to the peer's: our ping would wait behind that.
                if data[1] == TYPE_PING and data[3] == FLAG_SYN:
                    await muxed._ping_event.wait()
                    answered.set()

            muxed.secured_conn.write = late
            with trio.fail_after(COME_S):
                await answered.wait()
            assert 0 < muxed.rtt() < 5

    run(test)


def test_reading_never_waits_for_writing(monkeypatch: pytest.MonkeyPatch) -> None:
    """In py-libp2p, two nodes that send each other models and a ping deadlock.

    Every response must be sent, even if it is queued while others are being written, because no
    later frame may come to flush it.
    """
    monkeypatch.setattr(
        "p2pnode._bundled.libp2p.stream_muxer.yamux.yamux.RTT_MEASURE_INTERVAL", 1e6
    )

    async def deaf(stream: INetStream) -> None:
        await trio.sleep_forever()

    async def test() -> None:
        async with host(1) as alice, host(2) as bob:
            bob.set_stream_handler(TProtocol("/test/deaf"), deaf)
            connection = await meet(alice, bob)
            stream = await open_stream(alice, connection, TProtocol("/test/deaf"))
            (inbound,) = bob.get_network().get_connections(alice.get_id())
            received = inbound.muxed_conn.stream_buffers[stream.muxed_stream.stream_id]
            session = inbound.muxed_conn.secured_conn
            with trio.fail_after(COME_S):
                while not inbound.muxed_conn.rtt():  # noqa: ASYNC110  (it pings once)
                    await trio.sleep(0.01)
            write = session.write
            written = []
            may_write = trio.Event()

            async def held(data: bytes) -> None:
                await may_write.wait()
                written.append(data)
                await write(data)

            def pongs() -> list[int]:
                frames = struct.iter_unpack(YAMUX_HEADER_FORMAT, b"".join(written))
                return [
                    value
                    for _, kind, flags, _, value in frames
                    if (kind, flags) == (TYPE_PING, FLAG_ACK) and value in values
                ]

            values = range(1000, 1100)  # py-libp2p pings too, with small numbers
            session.write = held
            for value in values:
                await connection.muxed_conn._write_frame(
                    struct.pack(YAMUX_HEADER_FORMAT, 0, TYPE_PING, FLAG_SYN, 0, value)
                )
            await stream.write(bytes(1000))
            with trio.fail_after(COME_S):
                while len(received) < 1000:  # noqa: ASYNC110  (the package has no event for it)
                    await trio.sleep(0.01)
            assert written == []
            may_write.set()
            with trio.fail_after(COME_S):
                while len(pongs()) < 100:  # noqa: ASYNC110
                    await trio.sleep(0.01)
            assert pongs() == list(values)

    run(test)
