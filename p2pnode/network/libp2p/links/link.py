"""Carry frames over one libp2p connection, in a control stream and a bulk stream.

Each frame has a 4-byte big-endian length, which is checked before anything is buffered. Methods
that the asyncio side calls never wait.

The asyncio and trio threads share a link without a lock. Every counter has a single writer, one
side appends to a deque while the other empties it, and each side checks for work again after it
sets the flag that makes the other side wake it.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial

import trio

from p2pnode._bundled.libp2p.io.exceptions import IOException
from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.network.stream.exceptions import StreamEOF
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode.network.libp2p.host.host import get_yamux
from p2pnode.network.libp2p.host.shaping import ByteMeter, LinkShaper
from p2pnode.network.libp2p.host.yamux import (
    FRAME_BYTES,
    LONG_FRAME_BYTES,
    SafeStream,
    write_stream,
)
from p2pnode.network.libp2p.links.frames import LENGTH_BYTES, READ_BYTES, FrameReader, FrameTooLong
from p2pnode.network.libp2p.links.handshake import LinkHello
from p2pnode.network.limits import TransportLimits
from p2pnode.network.traffic import Flow, Traffic
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.status.link_failures import LinkFailure

# Memory overhead of a queued frame (measured: under 150), so that empty frames are limited too.
FRAME_COST_BYTES = 256
PIECE_BYTES = FRAME_BYTES  # 64 KiB would need two Noise messages, and halve the speed.

# A transfer that moved data this recently may still be in progress.
BULK_RECENT_S = 10.0

WakeSoon = Callable[[Callable[[], None]], None]

log = logging.getLogger(__name__)


class SendQueue:
    """Frames that are waiting to be written.

    Call `put` and `put_dropping` on the asyncio side, and the other methods on the trio side.
    """

    def __init__(self, wake_soon: WakeSoon, on_room: Callable[[], None] = lambda: None) -> None:
        self._wake_soon = wake_soon
        self._frames: deque[bytes] = deque()
        self._bytes_in = 0  # Only the asyncio side writes this.
        self._bytes_out = 0  # Only the trio side writes this.
        self._signaled = False
        self._wakeup = trio.Event()
        # `on_room` is due at this many queued bytes. -1 means that no frame was refused.
        self._room_at = -1
        self._on_room = on_room  # Called on the trio side.
        self.dropped = 0

    def put(self, frame: bytes, bytes_max: int) -> bool:
        """Queue `frame`, or return False if the queue would exceed `bytes_max`.

        After a refusal, `on_room` is called when the queue is half empty.
        """
        if self._bytes_in - self._bytes_out + len(frame) > bytes_max:
            self._room_at = bytes_max // 2
            # Check again. If the queue is still full, the writer is sure to see `_room_at`.
            if self._bytes_in - self._bytes_out + len(frame) > bytes_max:
                return False
            self._room_at = -1
        self._push(frame)
        return True

    def put_dropping(self, frame: bytes, frames_max: int) -> None:
        """Queue `frame`, and drop the oldest frame if `frames_max` are already queued."""
        if len(self._frames) >= frames_max:
            try:
                self._bytes_in -= len(self._frames.popleft())
                self.dropped += 1
            except IndexError:
                pass  # The writer emptied the queue in the meantime.
        self._push(frame)

    @property
    def has_frames(self) -> bool:
        """True if a frame is queued. Safe on either side."""
        return bool(self._frames)

    def _push(self, frame: bytes) -> None:
        self._frames.append(frame)
        self._bytes_in += len(frame)
        if not self._signaled:
            self._signaled = True
            self._wake_soon(self.wake)

    def wake(self) -> None:
        """Make the writer check for frames."""
        self._wakeup.set()

    async def wait(self) -> None:
        """Wait until there may be something to write."""
        self._signaled = False
        if not self._frames:
            await self._wakeup.wait()
        self._wakeup = trio.Event()

    def take(self) -> list[bytes]:
        """Take the next frames to write: one large frame, or about a piece's worth of small
        ones.
        """
        taken: list[bytes] = []
        size = 0
        while self._frames and size < PIECE_BYTES:
            try:
                frame = self._frames.popleft()
            except IndexError:
                break  # The asyncio side just dropped it.
            taken.append(frame)
            size += len(frame) + LENGTH_BYTES
            self._bytes_out += len(frame)
        if taken and self._bytes_in - self._bytes_out <= self._room_at:
            self._room_at = -1
            self._on_room()
        return taken


class ReceiveQueue:
    """Counts a stream's frames that the driver has not taken yet, and applies backpressure."""

    def __init__(self, bytes_max: int, wake_soon: WakeSoon, traffic: Traffic) -> None:
        self._traffic = traffic
        # Only the asyncio side writes this, and the received bytes in `traffic`.
        self._cost_taken = 0
        self._bytes_max = bytes_max
        self._cost_read = 0  # Only the trio side writes this and `_blocked`.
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
        """Count a frame that was read, and wait while too many are queued.

        During the wait, the stream's window stops the peer.
        """
        self._cost_read += size + FRAME_COST_BYTES
        while self._cost_read - self._cost_taken > self._bytes_max:
            self._room = trio.Event()
            self._blocked = True
            if self._cost_read - self._cost_taken > self._bytes_max:
                await self._room.wait()
            self._blocked = False


class PeerLink:
    """An open link to a peer. `run` carries its frames on the trio side.

    Args:
        peer: The peer's id.
        address: The peer's multiaddr.
        hello: The peer's hello. The dials of its process up to `hello.number` are void.
        dialed: Whether this node dialed.
        replaced: The peer's earlier processes whose links this one replaced.
        control: The reader of the control stream. It may have buffered bytes after the hello.
        bulk: The bulk stream.
        limits: The transport's limits.
        meter: The transport's byte meter.
        wake_soon: Schedules a call in the trio thread.
        on_frame: Called with each received frame and the queue that counts it.
        on_bulk_room: Called on the trio side when the bulk queue has room after a refusal.

    Attributes:
        closing: True after `hangup`. The asyncio side then accepts no more frames for this link.
    """

    def __init__(
        self,
        peer: PeerId,
        address: str,
        hello: LinkHello,
        *,
        dialed: bool,
        replaced: frozenset[bytes] = frozenset(),
        control: FrameReader,
        bulk: NetStream,
        limits: TransportLimits,
        meter: ByteMeter,
        wake_soon: WakeSoon,
        on_frame: Callable[[PeerLink, bytes, ReceiveQueue], None],
        on_bulk_room: Callable[[PeerId], None],
    ) -> None:
        self.peer = peer
        self.address = address
        assert bulk.swarm_conn is not None
        self.connection: SwarmConn = bulk.swarm_conn
        self.hello = hello
        self.dialed = dialed
        self.replaced_instances = replaced
        self.done = trio.Event()
        self.control = SendQueue(wake_soon)
        self.bulk = SendQueue(wake_soon, partial(on_bulk_room, peer))
        self.closing = False
        self._wake_soon = wake_soon
        self._on_frame = on_frame
        self._shaper = LinkShaper(
            meter, limits, piece_bytes_max=LONG_FRAME_BYTES, read_bytes_max=READ_BYTES
        )
        self._control_reader = control
        self._bulk_stream = bulk
        self._meter = meter
        self._limits = limits
        self._scope = trio.CancelScope()
        self._reason = ""
        self._is_draining = False
        self._one_stream_ended = False
        self._traffic = Traffic()

    def traffic(self) -> Traffic:
        """Return this link's counters. Safe on either side."""
        return replace(self._traffic, frames_dropped=self.control.dropped)

    def apply_peer_rates(self, upload: int, download: int) -> None:
        """Adapt to the rates in the peer's hello. Call this before any bulk is transferred."""
        stream = self._bulk_stream.muxed_stream
        assert isinstance(stream, SafeStream)
        receive_window, send_window = self._shaper.apply_peer_rates(upload, download)
        stream.set_first_windows(
            receive_window=receive_window,
            send_window=send_window,
            on_received=self._shaper.received,
            window_growth=self._shaper.window_growth,
        )
        stream.allow_bulk_window(self._meter.link_bytes_max)

    def on_flow(self, flow: Flow) -> None:
        """Close the link if the data cap stops all traffic, or stops a transfer in progress."""
        is_transferring = self._shaper.last_bulk_at > trio.current_time() - BULK_RECENT_S
        if flow is Flow.NOTHING:
            self.abort(LinkFailure.DATA_CAP_REACHED)
        elif flow is Flow.CONTROL and is_transferring:
            self.abort(LinkFailure.BULK_CAP_REACHED)

    def abort(self, reason: str) -> None:
        """Close without sending the queued frames. The first reason given is kept."""
        self._reason = self._reason or reason
        self._scope.cancel()

    def hangup(self, reason: str) -> None:
        """Schedule `close`, once. Call this on the asyncio side."""
        if not self.closing:
            self.closing = True
            self._wake_soon(partial(self.close, reason))

    def close(self, reason: str) -> None:
        """Send the queued frames, then close, within `hangup_s_max`."""
        self._reason = self._reason or reason
        self._is_draining = True
        self._scope.deadline = min(
            self._scope.deadline, trio.current_time() + self._limits.hangup_s_max
        )
        self.control.wake()
        self.bulk.wake()

    async def run(self, preamble: bytes) -> str:
        """Write `preamble`, carry frames until the link closes, and return the reason."""
        limits = self._limits
        control = self._control_reader
        bulk = FrameReader(self._bulk_stream, self._shaper)
        with self._scope:
            async with trio.open_nursery() as nursery:
                control_limits = (limits.control_frame_bytes_max, limits.control_read_s_max)
                for work in (
                    partial(self._read, control, *control_limits),
                    partial(self._write, control.stream, self.control, preamble),
                    partial(self._read, bulk, limits.bulk_frame_bytes_max, self._shaper.read_s),
                    partial(self._write, bulk.stream, self.bulk),
                ):
                    nursery.start_soon(self._guard, work)
        return self._reason or LinkFailure.HUNG_UP

    async def _guard(self, work: Callable[[], Awaitable[object]]) -> None:
        """Run a stream's reader or writer, and close the link if it fails."""
        try:
            await work()
        except FrameTooLong as error:
            self.abort(str(error))
        except trio.TooSlowError:
            self.abort(LinkFailure.FRAME_TIMEOUT)
        except IOException, OSError:
            self.abort(LinkFailure.CONNECTION_LOST)
        except Exception:
            log.exception("a link failed")
            self.abort(LinkFailure.INTERNAL_ERROR)

    async def _read(self, reader: FrameReader, bytes_max: int, seconds: float) -> None:
        """Read frames. Close the link when both streams have ended, or soon after the first."""
        received = ReceiveQueue(
            self._limits.receive_queue_bytes_max, self._wake_soon, self._traffic
        )
        try:
            while True:
                frame = await reader.frame(bytes_max, seconds)
                self._on_frame(self, frame, received)
                await received.add(len(frame))
        except StreamEOF:
            if self.connection.muxed_conn.is_closed:
                # The connection broke. py-libp2p reports that like a clean end of the stream.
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
            elif self._is_draining:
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
    """Prefix each frame with its length, and split the result into pieces of `size` bytes."""
    data = b"".join(
        part for frame in frames for part in (len(frame).to_bytes(LENGTH_BYTES, "big"), frame)
    )
    return (data[start : start + size] for start in range(0, len(data), size))
