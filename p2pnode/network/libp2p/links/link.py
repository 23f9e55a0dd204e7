"""Carries frames over one libp2p connection, in a control stream and a bulk stream.

Owns framing (4 bytes of length, big-endian, checked before anything is kept), the two send queues,
the limit on frames that were read and not yet taken, and every deadline of an open link. Must never
decide which peers may have a link (`engine.py` does), and never wait in a method that the asyncio
side calls.

Two threads share a link without a lock: every counter has one writer, one side appends to a deque
and the other empties it, and each side looks for more work once again after it has set the flag
that makes the other side wake it.

Source: `shared/research/libp2p.md` §3.1 for `PIECE_BYTES`.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial

import trio
from libp2p.io.exceptions import IOException
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.exceptions import StreamEOF
from libp2p.network.stream.net_stream import NetStream

from p2pnode.network.libp2p.host.host import get_yamux
from p2pnode.network.libp2p.host.shaping import ByteMeter, LinkShaper
from p2pnode.network.libp2p.host.yamux import (
    FRAME_BYTES,
    LONG_FRAME_BYTES,
    SafeStream,
    read_stream,
    write_stream,
)
from p2pnode.network.limits import TransportLimits
from p2pnode.network.reasons import LinkFailure
from p2pnode.network.traffic import Flow, Traffic
from p2pnode.protocols.wire.identity import PeerId

LENGTH_BYTES = 4
READ_BYTES = 256 * 1024  # one read of a stream: fewer window updates than with 64 KiB
# A queued frame's memory besides its content (measured: under 150), so that empty frames are
# limited too.
FRAME_COST_BYTES = 256
PIECE_BYTES = FRAME_BYTES  # 64 KiB would make two Noise messages of each piece, and halve the speed

# A transfer whose last bytes crossed so recently may still go on: a peer answers a want within
# seconds.
BULK_RECENT_S = 10.0

WakeSoon = Callable[[Callable[[], None]], None]

log = logging.getLogger(__name__)


class FrameTooLong(Exception):
    """A peer announced a frame above its queue's cap."""


class FrameReader:
    """Reads whole frames from a stream. `shaper`: limits the rate of reading, if given."""

    def __init__(self, stream: NetStream, shaper: LinkShaper | None = None) -> None:
        self.stream = stream
        self._shaper = shaper
        self._scope = trio.CancelScope()  # with the deadline of the frame that is being read
        self._unread = bytearray()

    async def _fill(self) -> None:
        data = await read_stream(
            self.stream,
            READ_BYTES if self._shaper is None else await self._shaper.wait_to_read(self._scope),
        )
        if self._shaper is not None:
            self._shaper.finished_read(len(data), self._scope)
        if not data:
            raise StreamEOF
        self._unread += data

    async def exactly(self, size: int) -> bytes:
        """Read exactly `size` bytes. Raises StreamEOF or another IOException."""
        while len(self._unread) < size:
            await self._fill()
        data = bytes(memoryview(self._unread)[:size])
        del self._unread[:size]
        return data

    async def frame(self, cap: int, seconds: float) -> bytes:
        """Read the next frame: no limit until its first byte, then `seconds`.

        Raises FrameTooLong, TooSlowError.
        """
        if not self._unread:
            await self._fill()
        with trio.fail_after(seconds) as self._scope:
            size = int.from_bytes(await self.exactly(LENGTH_BYTES), "big")
            if size > cap:
                raise FrameTooLong(f"a frame of {size} bytes, above the cap of {cap}")
            return await self.exactly(size)


class SendQueue:
    """Frames that wait to be written.

    Call `put` and `put_dropping` on the asyncio side, the rest on the trio side.
    """

    def __init__(self, wake_soon: WakeSoon) -> None:
        self._wake_soon = wake_soon
        self._frames: deque[bytes] = deque()
        self._bytes_in = 0  # written by the asyncio side only
        self._bytes_out = 0  # written by the trio side only
        self._signalled = False
        self._more = trio.Event()
        # Call `on_room` when no more bytes than this are queued; -1: no frame was refused.
        self._room_at = -1
        self.on_room: Callable[[], None] = lambda: None  # called on the trio side
        self.dropped = 0

    def put(self, frame: bytes, bytes_max: int) -> bool:
        """Queue `frame`.

        False when more than `bytes_max` would be queued; `on_room` is called once half of that is
        sent.
        """
        if self._bytes_in - self._bytes_out + len(frame) > bytes_max:
            self._room_at = bytes_max // 2
            # Still full, so the writer will see `_room_at`.
            if self._bytes_in - self._bytes_out + len(frame) > bytes_max:
                return False
            self._room_at = -1
        self._push(frame)
        return True

    def put_dropping(self, frame: bytes, frames_max: int) -> None:
        """Queue `frame`; drop the oldest when `frames_max` are queued."""
        if len(self._frames) >= frames_max:
            try:
                self._bytes_in -= len(self._frames.popleft())
                self.dropped += 1
            except IndexError:
                pass  # the writer was quicker
        self._push(frame)

    @property
    def waits(self) -> bool:
        """True if a frame is queued (callable on any side)."""
        return bool(self._frames)

    def _push(self, frame: bytes) -> None:
        self._frames.append(frame)
        self._bytes_in += len(frame)
        if not self._signalled:
            self._signalled = True
            self._wake_soon(self.wake)

    def wake(self) -> None:
        """Have the writer look for frames again."""
        self._more.set()

    async def wait(self) -> None:
        """Wait until there may be something to write."""
        self._signalled = False
        if not self._frames:
            await self._more.wait()
        self._more = trio.Event()

    def take(self) -> list[bytes]:
        """Take the frames to write together: one, or as many small ones as fit into a piece."""
        taken: list[bytes] = []
        size = 0
        while self._frames and size < PIECE_BYTES:
            try:
                frame = self._frames.popleft()
            except IndexError:
                break  # dropped by the asyncio side just now
            taken.append(frame)
            size += len(frame) + LENGTH_BYTES
            self._bytes_out += len(frame)
        if taken and self._bytes_in - self._bytes_out <= self._room_at:
            self._room_at = -1
            self.on_room()
        return taken


class ReceiveQueue:
    """Counts frames that were read from one stream and not yet taken by the driver; makes the
    reader wait above a limit.
    """

    def __init__(self, bytes_max: int, wake_soon: WakeSoon, traffic: Traffic) -> None:
        self._traffic = traffic
        # Only the asyncio side writes this, and the received bytes in `traffic`.
        self._cost_taken = 0
        self._bytes_max = bytes_max
        self._cost_read = 0  # only the trio side writes these two
        self._blocked = False
        self._room = trio.Event()
        self._wake_soon = wake_soon

    def taken(self, size: int) -> None:
        """Count a frame of `size` bytes that the driver has taken (asyncio side)."""
        self._traffic.bytes_received += size
        self._cost_taken += size + FRAME_COST_BYTES
        if self._blocked:
            self._wake_soon(self._make_room)

    def _make_room(self) -> None:
        self._room.set()

    async def add(self, size: int) -> None:
        """Count a frame that was read, and wait while there are too many: the stream's window then
        stops the peer.
        """
        self._cost_read += size + FRAME_COST_BYTES
        while self._cost_read - self._cost_taken > self._bytes_max:
            self._room = trio.Event()
            self._blocked = True
            if self._cost_read - self._cost_taken > self._bytes_max:
                await self._room.wait()
            self._blocked = False


class PeerLink:
    """An open link to a peer.

    `run` carries its frames, on the trio side. `control`: has read the hello, and perhaps more.

    `wake_soon(f)` has `f` called in the trio thread. `on_frame` gets each frame that is read, with
    the queue that counts it.
    """

    def __init__(
        self,
        limits: TransportLimits,
        meter: ByteMeter,
        wake_soon: WakeSoon,
        on_frame: Callable[[PeerLink, bytes, ReceiveQueue], None],
        peer: PeerId,
        address: str,
        control: FrameReader,
        bulk: NetStream,
    ) -> None:
        self.peer = peer
        self.address = address
        assert bulk.swarm_conn is not None
        self.connection: SwarmConn = bulk.swarm_conn
        self.remote_instance = b""  # identifies the peer's process
        self.remote_dial_number = 0  # the peer's dials up to this one are void
        # Earlier processes of the peer, whose links this one replaced.
        self.replaced_instances: frozenset[bytes] = frozenset()
        self.dialed = False  # whether we dialed
        self.done = trio.Event()
        self.control = SendQueue(wake_soon)
        self.bulk = SendQueue(wake_soon)
        self.closing = False  # written by the asyncio side: no more frames are taken
        self._wake_soon = wake_soon
        self._on_frame = on_frame
        self._shaper = LinkShaper(meter, limits, LONG_FRAME_BYTES, READ_BYTES)
        self._control_reader = control
        self._bulk_stream = bulk
        self._limits = limits
        self._scope = trio.CancelScope()
        self._reason = ""
        self._closing_politely = False
        self._one_stream_ended = False
        self._traffic = Traffic()

    def traffic(self) -> Traffic:
        """Return the counts of this link (callable on any side)."""
        return replace(self._traffic, frames_dropped=self.control.dropped)

    def apply_peer_rates(self, upload: int, download: int) -> None:
        """Adapt windows, pieces and deadlines to the rates in the peer's hello.

        Call it before any bulk crosses.
        """
        stream = self._bulk_stream.muxed_stream
        assert isinstance(stream, SafeStream)
        stream.set_first_windows(
            *self._shaper.apply_peer_rates(upload, download),
            self._shaper.received,
            self._shaper.window_growth,
        )

    def on_flow(self, flow: Flow) -> None:
        """Close the link when the cap stops its frames.

        After recent bulk, more of the same transfer would come.
        """
        if flow is Flow.NOTHING:
            self.abort(LinkFailure.DATA_CAP_REACHED)
        elif (
            flow is Flow.CONTROL and self._shaper.last_bulk_at > trio.current_time() - BULK_RECENT_S
        ):
            self.abort(LinkFailure.BULK_CAP_REACHED)

    def abort(self, reason: str) -> None:
        """Close without sending the queued frames. The first reason counts."""
        self._reason = self._reason or reason
        self._scope.cancel()

    def close(self, reason: str) -> None:
        """Send the queued frames, then close, within `hangup_s_max`."""
        self._reason = self._reason or reason
        self._closing_politely = True
        self._scope.deadline = min(
            self._scope.deadline, trio.current_time() + self._limits.hangup_s_max
        )
        self.control.wake()
        self.bulk.wake()

    async def run(self, preamble: bytes) -> str:
        """Carry frames until the link closes; returns the reason.

        `preamble` is written before the first control frame.
        """
        limits = self._limits
        control = self._control_reader
        bulk = FrameReader(self._bulk_stream, self._shaper)
        with self._scope:
            async with trio.open_nursery() as nursery:
                start = partial(nursery.start_soon, self._guard)
                start(
                    self._read, control, limits.control_frame_bytes_max, limits.control_read_s_max
                )
                start(self._write, control.stream, self.control, preamble)
                start(self._read, bulk, limits.bulk_frame_bytes_max, self._shaper.read_s)
                start(self._write, bulk.stream, self.bulk)
        return self._reason or LinkFailure.HUNG_UP

    async def _guard(self, work: Callable[..., object], *args: object) -> None:
        """Run the reader or writer of one stream. Its failure closes the link, with a reason."""
        try:
            await work(*args)  # type: ignore[misc]
        except FrameTooLong as error:
            self.abort(str(error))
        except trio.TooSlowError:
            self.abort("a frame took too long")
        except (IOException, OSError):
            self.abort("connection lost")
        except Exception:
            log.exception("a link failed")
            self.abort("internal error")

    async def _read(self, reader: FrameReader, cap: int, seconds: float) -> None:
        """Read frames.

        Close the link when the peer has closed both streams, or `hangup_s_max` after the first.
        """
        received = ReceiveQueue(
            self._limits.receive_queue_bytes_max, self._wake_soon, self._traffic
        )
        try:
            while True:
                frame = await reader.frame(cap, seconds)
                self._on_frame(self, frame, received)
                await received.add(len(frame))
        except StreamEOF:
            if self.connection.muxed_conn.is_closed:
                # The connection broke: the package ends its streams as if the peer had closed them.
                raise
        if not self._one_stream_ended:
            self._one_stream_ended = True
            await trio.sleep(self._limits.hangup_s_max)
        self.abort(LinkFailure.HUNG_UP)

    async def _write(self, stream: NetStream, queue: SendQueue, preamble: bytes = b"") -> None:
        await self._write_all(stream, [preamble])
        while True:
            frames = queue.take()
            if frames:
                if queue is self.bulk:
                    size = min(self._shaper.write_bytes, get_yamux(self.connection).frame_bytes)
                    await self._write_bulk(stream, _pieces(frames, size))
                else:
                    await self._write_all(stream, _pieces(frames))
                self._traffic.bytes_sent += sum(map(len, frames))
            elif self._closing_politely:
                await stream.close_write()
                return
            else:
                await queue.wait()

    async def _write_all(self, stream: NetStream, pieces: Iterable[bytes]) -> None:
        with trio.fail_after(self._limits.write_s_max):
            for piece in pieces:
                await write_stream(stream, piece)

    async def _write_bulk(self, stream: NetStream, pieces: Iterable[bytes]) -> None:
        with trio.fail_after(self._shaper.write_s) as scope:
            for piece in pieces:
                await self._shaper.wait_to_write(len(piece), scope)
                await write_stream(stream, piece)
                self._shaper.finished_write(len(piece), scope)


def _pieces(frames: list[bytes], size: int = PIECE_BYTES) -> Iterator[bytes]:
    """Put frames and their lengths into pieces of `size` bytes."""
    data = b"".join(
        part for frame in frames for part in (len(frame).to_bytes(LENGTH_BYTES, "big"), frame)
    )
    return (data[start : start + size] for start in range(0, len(data), size))
