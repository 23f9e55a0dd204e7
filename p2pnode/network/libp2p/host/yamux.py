"""Yamux of py-libp2p 0.8.1, faster and corrected: no peer can send more than it was granted, no
reading waits for writing.

Owns the windows of a stream and the limits of a connection: points 3, 4, 12 and 13 of `host.py`,
whose rules hold here too. Must never keep a byte that wasn't granted.

**Speed.** The package takes 11.2 s of CPU time per GB, this 7.1. The package passes 64 KiB at a
time through seven locks, each of which costs a turn of trio's loop, and builds log lines that
nobody reads; one turn costs more than encrypting the piece. Here a frame may be longer than a Noise
message, messages that are encrypted together are written together, and all frames of one `recv` are
handled at once. Frames that open, close or reset a stream take the package's path.

The wire format is that of the specifications, byte for byte (Yamux, Noise): any libp2p peer can be
at the other end.
"""

from __future__ import annotations

import logging
import socket
import struct
import sys
from collections.abc import Awaitable, Callable
from typing import Any, cast

import trio
from libp2p.abc import ISecureConn
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.exceptions import IncompleteReadError, IOException
from libp2p.network.connection.exceptions import RawConnError
from libp2p.network.stream.exceptions import StreamEOF, StreamReset
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from libp2p.security.noise.io import (
    MAX_PLAINTEXT_LENGTH,
    SIZE_NOISE_MESSAGE_LEN,
    NoiseTransportReadWriter,
)
from libp2p.security.secure_session import SecureSession
from libp2p.stream_muxer.exceptions import MuxedStreamEOF, MuxedStreamError
from libp2p.stream_muxer.yamux.yamux import (
    FLAG_SYN,
    HEADER_SIZE,
    TYPE_DATA,
    TYPE_PING,
    TYPE_WINDOW_UPDATE,
    YAMUX_HEADER_FORMAT,
    Yamux,
    YamuxStream,
)

from p2pnode.network.fault_log import peer_fault
from p2pnode.network.libp2p.host.inbound import multiaddr_text
from p2pnode.network.limits import YAMUX_WINDOW_BYTES, TransportLimits
from p2pnode.network.rate_limit import PIECE_S
from p2pnode.protocols.api.token_buckets import TokenBucket

FRAME_BYTES = 65_507  # with Yamux's header it fills one Noise message exactly; any window is larger
# Queued answers to a peer's pings, 341 of them; above it we read no further until some are written.
ANSWER_BYTES_MAX = 4096

RECV_BYTES = 256 * 1024  # one read of the socket
# A chunk, its proof and header in one frame of five Noise messages.
LONG_FRAME_BYTES = 5 * MAX_PLAINTEXT_LENGTH - HEADER_SIZE
# On the slowest line; also the first frame of a connection, whose speed isn't known yet.
SHORT_FRAME_BYTES = 4096
# Frames get shorter when writing one takes longer: a control frame waits for one data frame.
QUICK_S = 0.005
NEAR_S = 0.001  # the longest round trip to a peer on this machine or in this building
# 0.86 to 0.95 of a bare stream's speed; 256 KiB: 0.66 to 0.73, and control frames wait 1 ms less.
NEAR_WINDOW_BYTES = 512 * 1024
# offsets of tcpi_rtt (smoothed) and tcpi_min_rtt in Linux's struct tcp_info (linux/tcp.h)
RTT_AT = 68
MIN_RTT_AT = 148
# A reader grants new credit after half of its window (go-yamux; the package does so after each
# read).
GRANT_SHARE = 2
# Handled before other tasks get a turn (1 ms): a flood of empty frames must not block the loop.
FRAMES_AT_ONCE = 256

HEADER = struct.Struct(YAMUX_HEADER_FORMAT)
PING = HEADER.pack(0, TYPE_PING, FLAG_SYN, 0, 0)[1:4]

log = logging.getLogger(__name__)


class WindowExceeded(trio.TooSlowError):
    """A peer sent more than it was granted.

    `Yamux.handle_incoming` closes the connection on TooSlowError, and on no other.
    """


class NoiseSession(SecureSession):
    """A Noise session that reads and writes many messages at a time.

    Instances are made by changing the class of a session whose handshake is done. Bytes that wait
    for decryption begin at `_encrypted_at` in `_encrypted`; decrypted bytes that wait for a reader
    begin at `_decrypted_at` in `_decrypted`.
    """

    # Handles frames until the package must handle one; returns its header.
    next_header: Callable[[], Awaitable[bytes]] | None
    raw: ReadWriteCloser
    _noise: Any
    _encrypted: bytes  # received bytes; those not decrypted yet begin at `_encrypted_at`
    _encrypted_at: int
    _decrypted: bytes  # decrypted bytes; those not read yet begin at `_decrypted_at`
    _decrypted_at: int

    @classmethod
    def adopt(cls, session: ISecureConn) -> NoiseSession:
        """Turn a session of the package into one of this class."""
        assert isinstance(session, SecureSession)
        assert isinstance(session.conn, NoiseTransportReadWriter), "only Noise is spoken here"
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

        A read of a header's size returns the header of the next frame that the package must handle.
        """
        assert n is not None, "Yamux always says how much"
        return await (
            self.next_header()
            if self.next_header is not None and n == HEADER_SIZE
            else self.read_exactly(n)
        )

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
        """Take up to `size` bytes that are decrypted already."""
        begin = self._decrypted_at
        end = self._decrypted_at + size
        self._decrypted_at = min(end, len(self._decrypted))
        return memoryview(self._decrypted)[begin:end]

    async def decrypt_next(self) -> bool:
        """Decrypt the next message, when all decrypted bytes are taken.

        Returns False at the end of the connection.
        """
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
            came = await self.raw.read(RECV_BYTES)
            if not came:
                return False
            self._encrypted = encrypted[at:] + came
            self._encrypted_at = 0

    async def write(self, data: bytes) -> None:
        """Send all of `data` with one write, as several Noise messages if need be."""
        parts: list[bytes] = []
        for start in range(0, len(data), MAX_PLAINTEXT_LENGTH):
            message = self._noise.encrypt(data[start : start + MAX_PLAINTEXT_LENGTH])
            parts += (len(message).to_bytes(SIZE_NOISE_MESSAGE_LEN, "big"), message)
        await self.raw.write(b"".join(parts))


class SafeStream(YamuxStream):
    """Points 3 and 4; reads and writes in one turn of trio's loop.

    Instances are made by changing the class of a stream, because `Yamux` names its stream class
    itself.
    """

    conn: SafeYamux
    _credit: int
    _credit_event: trio.Event
    _received_callback: Callable[[int], None]
    _bytes_received: int  # the window grows only for streams that receive something
    # For a rate-limited window: growth in bytes at this round trip (s).
    _window_growth: Callable[[int, float], int] | None

    def on_received(self, size: int) -> None:
        """Count `size` received bytes."""
        self._bytes_received += size
        self._received_callback(size)

    @classmethod
    def adopt(cls, stream: YamuxStream) -> None:
        """Turn a new stream of the package into one of this class."""
        credit = stream.__dict__.pop("send_window")
        stream.__class__ = cls
        assert isinstance(stream, SafeStream)
        stream._credit_event = trio.Event()
        stream._received_callback = lambda size: None
        stream._bytes_received = 0
        stream._window_growth = None
        stream.send_window = credit

    @property
    def send_window(self) -> int:
        """Bytes that the peer lets us send now."""
        return self._credit

    @send_window.setter
    def send_window(self, value: int) -> None:
        self._credit = value
        if value > 0:
            self._credit_event.set()
            self._credit_event = trio.Event()

    def set_first_windows(
        self,
        ours: int,
        theirs: int,
        on_received: Callable[[int], None],
        window_growth: Callable[[int, float], int],
    ) -> None:
        """Shrink the specification's first windows on both sides.

        Call it while nothing but the negotiation has crossed.

        `ours`: bytes that the peer may send us; `theirs`: bytes that we may send it. `on_received`
        is called with the size of each piece that comes later.
        """
        self.recv_window -= YAMUX_WINDOW_BYTES - ours
        self.send_window -= YAMUX_WINDOW_BYTES - theirs
        if ours < YAMUX_WINDOW_BYTES:
            self.target_recv_window = ours
            self._window_growth = window_growth
        self._received_callback = on_received

    async def write(self, data: bytes) -> None:
        """Send all of `data` (any buffer). One caller at a time; the deadline is the caller's."""
        rest = memoryview(data)
        while rest:
            least = min(len(rest), FRAME_BYTES)
            while self.send_window < least and not (self.closed or self.send_closed):
                # For a full frame: small credits would make many small frames.
                await self._credit_event.wait()
            if self.closed or self.send_closed:
                raise MuxedStreamError("the stream is closed")
            size = min(len(rest), self.send_window, self.conn.frame_bytes)
            self._credit -= size
            await self.conn.send_data(self.stream_id, rest[:size])
            rest = rest[size:]

    async def read(self, n: int | None = -1) -> bytes:
        """Read up to `n` bytes, as the package does: bytes that have arrived already, or else the
        next ones.
        """
        number = self.stream_id
        events = self.conn.stream_events
        while (
            n is not None and n > 0 and not (self.closed or self.recv_closed) and number in events
        ):
            if buffer := self.conn.stream_buffers[number]:
                with memoryview(buffer) as view:
                    data = bytes(view[:n])
                del buffer[:n]
                await self._auto_tune_and_send_window_update(bytes_read=len(data))
                return data
            await events[number].wait()
            if number in events:
                events[number] = trio.Event()
        return await super().read(n)  # the package handles every kind of end

    async def _auto_tune_and_send_window_update(self, *, bytes_read: int = 0) -> None:
        """Grant credit for the bytes read once that is worth a frame, and let the window grow."""
        self._pending_recv_release += bytes_read
        if self._pending_recv_release * GRANT_SHARE < self.target_recv_window:
            return
        granted = self._pending_recv_release
        self._pending_recv_release = 0
        self.recv_window += granted
        granted += self._apply_autotune_epoch(
            len(self.conn.stream_buffers.get(self.stream_id, b""))
        )
        await self.send_window_update(granted)

    def _apply_autotune_epoch(self, buffered: int) -> int:
        if self._window_growth is not None:
            more = self._window_growth(self.target_recv_window, self.conn.rtt())
            self.target_recv_window += more
            self.recv_window += more
            return more
        most = self.conn.limits.stream_window_bytes_max
        if self._bytes_received < YAMUX_WINDOW_BYTES or self.target_recv_window >= most:
            return 0
        if self.target_recv_window >= NEAR_WINDOW_BYTES and self.conn.is_near:
            return 0
        return super()._apply_autotune_epoch(buffered)

    def wake(self) -> None:
        """Wake a writer that waits for credit, so that it notices the end of the connection."""
        self._credit_event.set()


class _BoundedBuffer(bytearray):
    """Bytes that a stream has received and its reader hasn't taken yet."""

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
        if (
            len(data) + sum(map(len, conn.stream_buffers.values()))
            > conn.limits.connection_bytes_max
        ):
            raise conn.limit_exceeded(
                f"has more than {conn.limits.connection_bytes_max} unread bytes under way"
            )
        super().extend(data)
        self._stream.on_received(len(data))


class _BoundedStreams(dict[int, YamuxStream]):
    def __init__(self, conn: SafeYamux) -> None:
        super().__init__()
        limits = conn.limits
        self._conn = conn
        self._opens = TokenBucket(limits.stream_opens_per_s, limits.stream_opens_burst)

    def __setitem__(self, number: int, stream: YamuxStream) -> None:
        if len(self) >= self._conn.limits.connection_streams_max:
            raise self._conn.limit_exceeded(
                f"more than {len(self)} streams are open in one connection"
            )
        theirs = number % 2 != self._conn.next_stream_id % 2
        if theirs and not self._opens.take(trio.current_time()):
            raise self._conn.limit_exceeded("opens streams too often")
        SafeStream.adopt(stream)
        super().__setitem__(number, stream)

    def pop(self, number: int, default: YamuxStream | None = None) -> YamuxStream | None:  # type: ignore[override]
        stream = super().pop(number, None)
        if isinstance(stream, SafeStream):
            stream.wake()
        return stream or default

    def clear(self) -> None:
        for number in list(self):
            self.pop(number)


class _BoundedBuffers(dict[int, bytearray]):
    def __init__(self, streams: _BoundedStreams) -> None:
        super().__init__()
        self._streams = streams

    def __setitem__(self, number: int, buffer: bytearray) -> None:
        assert not buffer, "a stream starts with nothing received"
        super().__setitem__(number, _BoundedBuffer(self._streams[number]))


class SafeYamux(Yamux):
    """Points 3, 12 and 13.

    Handles plain data frames and window updates, and leaves every other frame to the package.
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
        self._queued_answers = b""  # frames that the reader has to send, not written yet
        self._writing_answers = False
        self._rare_frames = TokenBucket(limits.rare_frames_per_s, limits.rare_frames_burst)

    def count_rare_frame(self) -> None:
        """Count a frame that carries neither data nor credit.

        Raises WindowExceeded when they come too often.
        """
        if not self._rare_frames.take(trio.current_time()):
            raise self.limit_exceeded("sends too many frames without data")

    def limit_exceeded(self, reason: str) -> WindowExceeded:
        """Log the peer's fault, and return the exception that closes the connection when
        `handle_incoming` raises it.
        """
        peer_fault(str(self.peer_id), multiaddr_text(self.get_remote_address()), reason)
        return WindowExceeded(reason)

    async def handle_incoming(self) -> None:
        """Read frames until the connection ends."""
        self._reader = trio.lowlevel.current_task()
        await super().handle_incoming()

    async def _read_data_body(self, length: int) -> bytes:
        # Before it is read: twice, for the package may grant a little more.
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
            and len(self._queued_answers) < ANSWER_BYTES_MAX
        ):
            self._queue_answer(data)
            return
        try:
            self._write_lock.acquire_nowait()
        except trio.WouldBlock:
            await self._write_lock.acquire()
        try:
            if self._queued_answers:
                data = self._queued_answers + data
                self._queued_answers = b""
            await self.secured_conn.write(data)
        finally:
            self._write_lock.release()

    def _queue_answer(self, answer: bytes) -> None:
        """Queue a frame of the reader, to be written before all others, so that the reader can go
        on.

        If both ends read only after they have written, they wait for each other for ever: models
        under way in both directions and one ping are enough
        (`tests/p2pnode/network/libp2p/test_yamux.py`).
        """
        self._queued_answers += answer
        if not self._writing_answers and self._nursery is not None:
            self._writing_answers = True
            self._nursery.start_soon(self._write_answers)

    async def _write_answers(self) -> None:
        try:
            while self._queued_answers:  # more may come while these are written
                await self._write_frame(b"")
        except (IOException, RawConnError):
            # The reader notices its end.
            log.debug("a connection broke before its last answers were written")
        finally:
            self._writing_answers = False

    @property
    def is_near(self) -> bool:
        """True if the round trip measured by the kernel is so short that a larger window would only
        make a longer queue.
        """
        return 0 < (self.round_trip_s(MIN_RTT_AT) or 0.0) < NEAR_S

    def round_trip_s(self, at: int = RTT_AT) -> float | None:
        """Return the round trip that the kernel measured; None through a relay, and where the
        system doesn't tell.
        """
        if not sys.platform.startswith("linux"):
            return None
        try:
            raw: Any = self.session.raw  # a SafeTCP connection
            sock: socket.socket = raw.stream.stream.socket
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, at + 4)
        except (AttributeError, OSError):  # a relayed connection, or closed
            return None
        # In microseconds.
        return int.from_bytes(info[at:], sys.byteorder) / 1e6 if len(info) == at + 4 else None

    async def send_data(self, number: int, payload: memoryview) -> None:
        """Send one data frame on stream `number`, and adapt the frame size to the time it took."""
        began = trio.current_time()
        await self._write_frame(HEADER.pack(0, TYPE_DATA, 0, number, len(payload)) + payload)
        took_s = trio.current_time() - began
        size = len(payload)
        if took_s < QUICK_S:
            self.frame_bytes = (
                LONG_FRAME_BYTES if size >= FRAME_BYTES else max(self.frame_bytes, 2 * size)
            )
        elif size >= SHORT_FRAME_BYTES:  # a shorter frame has only waited for other writers
            self.frame_bytes = max(
                SHORT_FRAME_BYTES, min(FRAME_BYTES, int(PIECE_S * size / took_s))
            )

    async def _next_header(self) -> bytes:
        """Handle frames until a ping, or a frame that opens, closes or resets a stream; return its
        header.
        """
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
        """Append the body of a frame to the stream's buffer; throw it away when the stream is
        closed (None).
        """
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
            # Else no reader is left.
            if stream is not None and self.streams.get(stream.stream_id) is stream:
                self.stream_buffers[stream.stream_id].extend(piece)
                stream.recv_window -= len(piece)
                self.stream_events[stream.stream_id].set()


async def read_stream(stream: NetStream, size: int) -> bytes:
    """Read up to `size` bytes of a stream, without `NetStream`'s lock.

    Raises StreamEOF, StreamReset.
    """
    try:
        return await stream.muxed_stream.read(size)
    except MuxedStreamEOF:
        raise StreamEOF from None
    except MuxedStreamError as error:
        raise StreamReset(str(error)) from None


async def write_stream(stream: NetStream, data: bytes) -> None:
    """Write all of `data` to a stream, without `NetStream`'s lock. Raises StreamReset."""
    try:
        await stream.muxed_stream.write(data)
    except MuxedStreamError as error:
        raise StreamReset(str(error)) from None
