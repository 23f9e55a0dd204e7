"""A faster and stricter version of py-libp2p's Yamux.

This module implements fixes 3, 4, 12 and 13 in `host.py`: it never buffers a byte beyond the
granted window, and reading never waits for writing. The wire format follows the Yamux and Noise
specifications exactly, so it works with any libp2p peer.

It needs 7.1 s of CPU time per GB, and py-libp2p needs 11.2 s. py-libp2p passes each 64 KiB through
seven locks, and each lock costs a turn of trio's loop, which is slower than encrypting the data.
Here a frame may span several Noise messages, those messages are written together, and all frames
from one `recv` are handled at once. Frames that open, close or reset a stream still take
py-libp2p's path.
"""

import logging
import socket
import struct
import sys
from collections.abc import Awaitable, Callable
from typing import Any, cast

import trio

from p2pnode._bundled.libp2p.abc import ISecureConn
from p2pnode._bundled.libp2p.io.abc import ReadWriteCloser
from p2pnode._bundled.libp2p.io.exceptions import IncompleteReadError, IOException
from p2pnode._bundled.libp2p.network.connection.exceptions import RawConnError
from p2pnode._bundled.libp2p.network.stream.exceptions import StreamEOF, StreamReset
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.security.noise.io import (
    MAX_PLAINTEXT_LENGTH,
    SIZE_NOISE_MESSAGE_LEN,
    NoiseTransportReadWriter,
)
from p2pnode._bundled.libp2p.security.secure_session import SecureSession
from p2pnode._bundled.libp2p.stream_muxer.exceptions import MuxedStreamEOF, MuxedStreamError
from p2pnode._bundled.libp2p.stream_muxer.yamux.yamux import (
    FLAG_SYN,
    HEADER_SIZE,
    TYPE_DATA,
    TYPE_PING,
    TYPE_WINDOW_UPDATE,
    YAMUX_HEADER_FORMAT,
    Yamux,
    YamuxStream,
)
from p2pnode.network.bulk_window import BulkWindow
from p2pnode.network.fault_log import peer_fault
from p2pnode.network.libp2p.host.inbound import multiaddr_text
from p2pnode.network.limits import YAMUX_WINDOW_BYTES, TransportLimits
from p2pnode.network.rate_limit import PIECE_S
from p2pnode.protocols.api.token_buckets import TokenBucket

FRAME_BYTES = 65_507  # With its header, this fills exactly one Noise message.
# Limit on queued ping responses (341 of them). Above it, reading waits for writing.
RESPONSE_BYTES_MAX = 4096

RECV_BYTES = 256 * 1024  # Size of one socket read.
# Five Noise messages, which fit a chunk with its proof and header.
LONG_FRAME_BYTES = 5 * MAX_PLAINTEXT_LENGTH - HEADER_SIZE
# For the lowest bandwidth, and for the first frame, when the bandwidth is unknown.
SHORT_FRAME_BYTES = 4096
# Frames shrink if a write takes longer, because a control frame waits for one data frame.
QUICK_S = 0.005
NEAR_S = 0.001  # Maximum round-trip time of a peer on this machine or in the local network.
# This reaches 86 to 95% of a bare stream's speed. 256 KiB reaches 66 to 73%, and saves control
# frames 1 ms.
NEAR_WINDOW_BYTES = 512 * 1024
# Offsets of tcpi_rtt (smoothed) and tcpi_min_rtt in Linux's struct tcp_info (linux/tcp.h).
RTT_OFFSET = 68
MIN_RTT_OFFSET = 148
# Credit is granted after half of the window, as in go-yamux. py-libp2p grants it after each read.
GRANT_SHARE = 2
# Frames handled before yielding (1 ms), so that a flood of empty frames cannot block the loop.
FRAMES_AT_ONCE = 256

HEADER = struct.Struct(YAMUX_HEADER_FORMAT)
PING = HEADER.pack(0, TYPE_PING, FLAG_SYN, 0, 0)[1:4]
# Burst of streams that a peer may open on one connection, including short-lived ones.
STREAM_OPENS_BURST = 32
STREAM_OPENS_PER_S = 8.0  # Enough for lookups and pings.
# Burst of Yamux frames that open, close or reset a stream, or ping: four per stream.
RARE_FRAMES_BURST = 128
# Each of these frames costs the network thread up to 80 µs.
RARE_FRAMES_PER_S = 64.0

log = logging.getLogger(__name__)


class WindowExceeded(trio.TooSlowError):
    """A peer exceeded its window or another limit of the connection.

    This is a `TooSlowError` because `Yamux.handle_incoming` closes the connection only on that.
    """


class NoiseSession(SecureSession):
    """A Noise session that reads and writes many messages at a time.

    Create one with `adopt`, after the handshake.
    """

    # Handles frames until one needs py-libp2p's path, and returns that frame's header.
    next_header: Callable[[], Awaitable[bytes]] | None
    raw: ReadWriteCloser
    _noise: Any
    _encrypted: bytes  # Unprocessed bytes start at `_encrypted_at`.
    _encrypted_at: int
    _decrypted: bytes  # Unread bytes start at `_decrypted_at`.
    _decrypted_at: int

    @classmethod
    def adopt(cls, session: ISecureConn) -> NoiseSession:
        """Convert a py-libp2p session to this class, in place."""
        assert isinstance(session, SecureSession)
        assert isinstance(session.conn, NoiseTransportReadWriter), "only Noise is offered"
        session.__class__ = cls
        assert isinstance(session, NoiseSession)
        session.next_header = None
        session.raw = session.conn.read_writer.read_write_closer
        session._noise = session.conn.noise_state
        session._encrypted = b""
        session._encrypted_at = 0
        session._decrypted = session._drain(None)
        session._decrypted_at = 0
        return session

    async def read(self, n: int | None = None) -> bytes:
        """Read exactly `n` bytes.

        A read of `HEADER_SIZE` returns the header of the next frame that py-libp2p must handle.
        """
        assert n is not None, "Yamux always passes a size"
        if self.next_header is not None and n == HEADER_SIZE:
            return await self.next_header()
        return await self.read_exactly(n)

    async def read_exactly(self, size: int) -> bytes:
        """Read exactly `size` bytes. Raises IncompleteReadError at the end of the connection."""
        parts = [self.take_decrypted(size)]
        missing = size - len(parts[0])
        while missing:
            if not await self.decrypt_next():
                raise IncompleteReadError(
                    f"the connection ended {missing} bytes early", size, size - missing
                )
            parts.append(self.take_decrypted(missing))
            missing -= len(parts[-1])
        return b"".join(parts)

    def take_decrypted(self, size: int) -> memoryview:
        """Take up to `size` bytes that are already decrypted."""
        begin = self._decrypted_at
        end = self._decrypted_at + size
        self._decrypted_at = min(end, len(self._decrypted))
        return memoryview(self._decrypted)[begin:end]

    async def decrypt_next(self) -> bool:
        """Decrypt the next message, after the last one was consumed. Return False at the end."""
        while True:
            encrypted = self._encrypted
            at = self._encrypted_at
            begin = at + SIZE_NOISE_MESSAGE_LEN
            end = begin + int.from_bytes(encrypted[at:begin], "big")
            if end <= len(encrypted):
                self._encrypted_at = end
                self._decrypted = self._noise.decrypt(encrypted[begin:end])
                self._decrypted_at = 0
                return True
            # Free the consumed message, because a relay has many connections that wait here.
            self._decrypted = b""
            self._decrypted_at = 0
            received = await self.raw.read(RECV_BYTES)
            if not received:
                return False
            self._encrypted = encrypted[at:] + received
            self._encrypted_at = 0

    async def write(self, data: bytes) -> None:
        """Encrypt `data` into as many Noise messages as needed, and send them in one write."""
        parts: list[bytes] = []
        for start in range(0, len(data), MAX_PLAINTEXT_LENGTH):
            message = self._noise.encrypt(data[start : start + MAX_PLAINTEXT_LENGTH])
            parts += (len(message).to_bytes(SIZE_NOISE_MESSAGE_LEN, "big"), message)
        await self.raw.write(b"".join(parts))


class SafeStream(YamuxStream):
    """A stream with fixes 3 and 4, which reads and writes in one turn of trio's loop.

    Create one with `adopt`, because `Yamux` hard-codes its stream class.
    """

    conn: SafeYamux
    _credit: int
    _credit_event: trio.Event
    _received_callback: Callable[[int], None]
    _bytes_received: int  # The window only grows on streams that receive data.
    # With a rate limit: maps the window and the round-trip time to the window's growth.
    _window_growth: Callable[[int, float], int] | None
    _bulk_window: BulkWindow | None  # Takes over at `stream_window_bytes_max`.

    def on_received(self, size: int) -> None:
        """Count `size` received bytes."""
        self._bytes_received += size
        self._received_callback(size)

    @classmethod
    def adopt(cls, stream: YamuxStream) -> None:
        """Convert a new py-libp2p stream to this class, in place."""
        credit = stream.__dict__.pop("send_window")
        stream.__class__ = cls
        assert isinstance(stream, SafeStream)
        stream._credit_event = trio.Event()
        stream._received_callback = lambda size: None
        stream._bytes_received = 0
        stream._window_growth = None
        stream._bulk_window = None
        stream.send_window = credit

    @property
    def send_window(self) -> int:
        """The bytes that the peer currently allows this side to send."""
        return self._credit

    @send_window.setter
    def send_window(self, value: int) -> None:
        self._credit = value
        if value > 0:
            self._credit_event.set()
            self._credit_event = trio.Event()

    def set_first_windows(
        self,
        *,
        receive_window: int,
        send_window: int,
        on_received: Callable[[int], None],
        window_growth: Callable[[int, float], int],
    ) -> None:
        """Shrink both initial windows. Call this right after the protocol negotiation.

        Args:
            receive_window: Bytes that the peer may send.
            send_window: Bytes that this side may send.
            on_received: Called with the size of each piece that arrives from now on.
            window_growth: Maps the receive window and the round-trip time to the window's growth.
        """
        self.recv_window -= YAMUX_WINDOW_BYTES - receive_window
        self.send_window -= YAMUX_WINDOW_BYTES - send_window
        if receive_window < YAMUX_WINDOW_BYTES:
            self.target_recv_window = receive_window
            self._window_growth = window_growth
        self._received_callback = on_received

    def allow_bulk_window(self, bytes_max: int = sys.maxsize) -> None:
        """Let the receive window grow to `bulk_window_bytes_max`, or to a lower `bytes_max`."""
        limits = self.conn.limits
        self._bulk_window = BulkWindow(
            bytes_min=limits.stream_window_bytes_max,
            bytes_max=min(limits.bulk_window_bytes_max, bytes_max),
        )

    async def write(self, data: bytes) -> None:
        """Send all of `data`, one caller at a time. The caller sets the deadline."""
        rest = memoryview(data)
        while rest:
            frame_size = min(len(rest), FRAME_BYTES)
            while self.send_window < frame_size and not (self.closed or self.send_closed):
                # Wait for a full frame, because small credits would cause many small frames.
                await self._credit_event.wait()
            if self.closed or self.send_closed:
                raise MuxedStreamError("the stream is closed")
            size = min(len(rest), self.send_window, self.conn.frame_bytes)
            self._credit -= size
            await self.conn.send_data(self.stream_id, rest[:size])
            rest = rest[size:]

    async def read(self, n: int | None = -1) -> bytes:
        """Return up to `n` buffered bytes, waiting for some if there are none."""
        stream_id = self.stream_id
        events = self.conn.stream_events
        while (
            n is not None
            and n > 0
            and not (self.closed or self.recv_closed)
            and stream_id in events
        ):
            if buffer := self.conn.stream_buffers[stream_id]:
                with memoryview(buffer) as view:
                    data = bytes(view[:n])
                del buffer[:n]
                await self._auto_tune_and_send_window_update(bytes_read=len(data))
                return data
            await events[stream_id].wait()
            if stream_id in events:
                events[stream_id] = trio.Event()
        return await super().read(n)  # py-libp2p handles closed and reset streams.

    async def _auto_tune_and_send_window_update(self, *, bytes_read: int = 0) -> None:
        """Grant credit once half of the window has been read, and let the window grow."""
        self._pending_recv_release += bytes_read
        if self._pending_recv_release * GRANT_SHARE < self.target_recv_window:
            return
        granted = self._pending_recv_release
        self._pending_recv_release = 0
        is_grown = self.target_recv_window >= self.conn.limits.stream_window_bytes_max
        if self._bulk_window is not None and is_grown:
            round_trip_s = self.conn.round_trip_s(MIN_RTT_OFFSET) or self.conn.rtt()
            granted = self._bulk_window.grant(
                granted, now=trio.current_time(), round_trip_s=round_trip_s
            )
        self.recv_window += granted
        granted += self._apply_autotune_epoch(
            len(self.conn.stream_buffers.get(self.stream_id, b""))
        )
        await self.send_window_update(granted)

    def _apply_autotune_epoch(self, buffered: int) -> int:
        if self._window_growth is not None:
            growth = self._window_growth(self.target_recv_window, self.conn.rtt())
            self.target_recv_window += growth
            self.recv_window += growth
            return growth
        window_max = self.conn.limits.stream_window_bytes_max
        if self._bytes_received < YAMUX_WINDOW_BYTES or self.target_recv_window >= window_max:
            return 0
        if self.target_recv_window >= NEAR_WINDOW_BYTES and self.conn.is_near:
            return 0
        return super()._apply_autotune_epoch(buffered)

    def wake(self) -> None:
        """Wake a writer that is waiting for credit, so that it notices a closed connection."""
        self._credit_event.set()


class _BoundedBuffer(bytearray):
    """A stream's received but unread bytes. Refuses bytes beyond the window."""

    def __init__(self, stream: YamuxStream) -> None:
        assert isinstance(stream, SafeStream)
        super().__init__()
        self._stream = stream

    def extend(self, data: Any) -> None:
        conn = self._stream.conn
        if len(data) > self._stream.recv_window:
            raise conn.limit_exceeded(
                f"sent {len(data)} bytes where {self._stream.recv_window} were granted"
            )
        buffered = sum(map(len, conn.stream_buffers.values()))
        if buffered + len(data) > conn.limits.connection_bytes_max:
            raise conn.limit_exceeded(
                f"has more than {conn.limits.connection_bytes_max} unread bytes in flight"
            )
        super().extend(data)
        self._stream.on_received(len(data))


class _BoundedStreams(dict[int, YamuxStream]):
    def __init__(self, conn: SafeYamux) -> None:
        super().__init__()
        self._conn = conn
        self._opens = TokenBucket(STREAM_OPENS_PER_S, STREAM_OPENS_BURST)

    def __setitem__(self, stream_id: int, stream: YamuxStream) -> None:
        if len(self) >= self._conn.limits.connection_streams_max:
            raise self._conn.limit_exceeded(
                f"more than {len(self)} streams are open in one connection"
            )
        is_remote = stream_id % 2 != self._conn.next_stream_id % 2
        if is_remote and not self._opens.take(trio.current_time()):
            raise self._conn.limit_exceeded("opens streams too often")
        SafeStream.adopt(stream)
        super().__setitem__(stream_id, stream)

    def pop(self, stream_id: int, default: YamuxStream | None = None) -> YamuxStream | None:  # type: ignore[override]
        stream = super().pop(stream_id, None)
        if isinstance(stream, SafeStream):
            stream.wake()
        return stream or default

    def clear(self) -> None:
        for stream_id in list(self):
            self.pop(stream_id)


class _BoundedBuffers(dict[int, bytearray]):
    def __init__(self, streams: _BoundedStreams) -> None:
        super().__init__()
        self._streams = streams

    def __setitem__(self, stream_id: int, buffer: bytearray) -> None:
        assert not buffer, "a stream starts with nothing received"
        super().__setitem__(stream_id, _BoundedBuffer(self._streams[stream_id]))


class SafeYamux(Yamux):
    """A Yamux connection with fixes 3, 12 and 13.

    It handles plain data frames and window updates itself, and leaves all others to py-libp2p.
    """

    def __init__(self, session: NoiseSession, peer_id: ID, limits: TransportLimits) -> None:
        super().__init__(cast(ISecureConn, session), peer_id)
        self.frame_bytes = SHORT_FRAME_BYTES
        self.session = session
        session.next_header = self._next_header
        self.limits = limits
        streams = _BoundedStreams(self)
        self.streams = streams
        self.stream_buffers = _BoundedBuffers(streams)
        self._reader: trio.lowlevel.Task | None = None
        self._queued_responses = b""  # Unwritten frames from the reader task.
        self._is_writing_responses = False
        self._rare_frames = TokenBucket(RARE_FRAMES_PER_S, RARE_FRAMES_BURST)

    def count_rare_frame(self) -> None:
        """Count a frame without data or credit. Raises `WindowExceeded` if there are too many."""
        if not self._rare_frames.take(trio.current_time()):
            raise self.limit_exceeded("sends too many frames without data")

    def limit_exceeded(self, reason: str) -> WindowExceeded:
        """Log the peer's fault, and return an exception that closes the connection when raised."""
        peer_fault(str(self.peer_id), multiaddr_text(self.get_remote_address()), reason)
        return WindowExceeded(reason)

    async def handle_incoming(self) -> None:
        """Read frames until the connection ends."""
        self._reader = trio.lowlevel.current_task()
        await super().handle_incoming()

    async def _read_data_body(self, length: int) -> bytes:
        # Check before reading. The factor allows for py-libp2p granting a little more.
        if length > 2 * self.limits.stream_window_bytes_max:
            raise self.limit_exceeded(f"announced a frame of {length} bytes")
        self.session.next_header = None
        try:
            return await super()._read_data_body(length)
        finally:
            self.session.next_header = self._next_header

    async def _write_frame(self, data: bytes) -> None:
        if data[1:4] == PING:
            self._ping_sent_time = trio.current_time()
        if (
            trio.lowlevel.current_task() is self._reader
            and len(self._queued_responses) < RESPONSE_BYTES_MAX
        ):
            self._queue_response(data)
            return
        try:
            self._write_lock.acquire_nowait()
        except trio.WouldBlock:
            await self._write_lock.acquire()
        try:
            if self._queued_responses:
                data = self._queued_responses + data
                self._queued_responses = b""
            await self.secured_conn.write(data)
        finally:
            self._write_lock.release()

    def _queue_response(self, response: bytes) -> None:
        """Queue a frame from the reader task ahead of all others, so that reading can continue.

        If both ends had to write before reading on, models in both directions and one ping would be
        enough for a deadlock.
        """
        self._queued_responses += response
        if not self._is_writing_responses and self._nursery is not None:
            self._is_writing_responses = True
            self._nursery.start_soon(self._write_responses)

    async def _write_responses(self) -> None:
        try:
            while self._queued_responses:  # More may be queued during the write.
                await self._write_frame(b"")
        except IOException, RawConnError:
            # The reader will notice this too.
            log.debug("a connection broke before its last answers were written")
        finally:
            self._is_writing_responses = False

    @property
    def is_near(self) -> bool:
        """True if the round trip is so short that a larger window would only add queueing."""
        return 0 < (self.round_trip_s(MIN_RTT_OFFSET) or 0.0) < NEAR_S

    def round_trip_s(self, offset: int = RTT_OFFSET) -> float | None:
        """Return the kernel's round-trip time, or None if it is unknown, as through a relay."""
        if not sys.platform.startswith("linux"):
            return None
        try:
            raw: Any = self.session.raw  # A `SafeTCP` connection, unless it is relayed.
            sock: socket.socket = raw.stream.stream.socket
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, offset + 4)
        except AttributeError, OSError:  # The connection is relayed or closed.
            return None
        if len(info) != offset + 4:
            return None
        microseconds = int.from_bytes(info[offset:], sys.byteorder)
        return microseconds / 1e6

    async def send_data(self, stream_id: int, payload: memoryview) -> None:
        """Send one data frame, and adapt the frame size to how long that took."""
        started_at = trio.current_time()
        await self._write_frame(HEADER.pack(0, TYPE_DATA, 0, stream_id, len(payload)) + payload)
        elapsed_s = trio.current_time() - started_at
        size = len(payload)
        if elapsed_s < QUICK_S:
            self.frame_bytes = (
                LONG_FRAME_BYTES if size >= FRAME_BYTES else max(self.frame_bytes, 2 * size)
            )
        elif size >= SHORT_FRAME_BYTES:  # A shorter frame only waited for other writers.
            self.frame_bytes = max(
                SHORT_FRAME_BYTES, min(FRAME_BYTES, int(PIECE_S * size / elapsed_s))
            )

    async def _next_header(self) -> bytes:
        """Handle data frames and window updates, and return the header of the next other frame."""
        taken = 0
        while True:
            taken += 1
            if taken % FRAMES_AT_ONCE == 0:
                await trio.lowlevel.checkpoint()
            header = await self.session.read_exactly(HEADER_SIZE)
            _, kind, flags, stream_id, length = HEADER.unpack(header)
            if flags or kind not in (TYPE_DATA, TYPE_WINDOW_UPDATE):
                self.count_rare_frame()
                return header
            stream = self.streams.get(stream_id)
            assert stream is None or isinstance(stream, SafeStream)
            if kind == TYPE_DATA:
                await self._deliver(stream, length)
            elif stream is not None:
                stream.send_window += length

    async def _deliver(self, stream: SafeStream | None, length: int) -> None:
        """Append a frame's body to the stream's buffer, or discard it if the stream is closed."""
        granted = self.limits.stream_window_bytes_max if stream is None else stream.recv_window
        if length > granted:
            raise self.limit_exceeded(f"announced {length} bytes where {granted} were granted")
        deadline = trio.current_time() + self.limits.read_s_max
        while length:
            if not (piece := self.session.take_decrypted(length)):
                with trio.fail_at(deadline):
                    if not await self.session.decrypt_next():
                        raise IncompleteReadError(
                            f"the connection ended {length} bytes early", length, 1
                        )
                continue
            length -= len(piece)
            # The stream may have been closed in the meantime.
            if stream is not None and self.streams.get(stream.stream_id) is stream:
                self.stream_buffers[stream.stream_id].extend(piece)
                stream.recv_window -= len(piece)
                self.stream_events[stream.stream_id].set()


async def read_stream(stream: NetStream, size: int) -> bytes:
    """Read up to `size` bytes, bypassing `NetStream`'s lock.

    Raises `StreamEOF` or `StreamReset`.
    """
    try:
        return await stream.muxed_stream.read(size)
    except MuxedStreamEOF:
        raise StreamEOF from None
    except MuxedStreamError as error:
        raise StreamReset(str(error)) from None


async def write_stream(stream: NetStream, data: bytes) -> None:
    """Write all of `data`, bypassing `NetStream`'s lock. Raises `StreamReset`."""
    try:
        await stream.muxed_stream.write(data)
    except MuxedStreamError as error:
        raise StreamReset(str(error)) from None
