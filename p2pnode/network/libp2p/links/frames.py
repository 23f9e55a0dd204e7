"""Read length-prefixed frames from a stream. A length is checked before its frame is buffered."""

import trio

from p2pnode._bundled.libp2p.network.stream.exceptions import StreamEOF
from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode.network.libp2p.host.shaping import LinkShaper
from p2pnode.network.libp2p.host.yamux import read_stream

LENGTH_BYTES = 4
READ_BYTES = 256 * 1024  # Size of one read. It needs fewer window updates than 64 KiB.


class FrameTooLong(Exception):
    """A peer announced a frame that is larger than its queue allows."""


class FrameReader:
    """Reads whole frames from a stream, at the rate that `shaper` allows if one is given."""

    def __init__(self, stream: NetStream, shaper: LinkShaper | None = None) -> None:
        self.stream = stream
        self._shaper = shaper
        self._scope = trio.CancelScope()  # Has the deadline of the current frame.
        self._unread = bytearray()

    async def _fill(self) -> None:
        size = READ_BYTES
        if self._shaper is not None:
            size = await self._shaper.wait_to_read(self._scope)
        data = await read_stream(self.stream, size)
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

    async def frame(self, bytes_max: int, seconds: float) -> bytes:
        """Read the next frame. The timeout of `seconds` starts at its first byte.

        Raises:
            FrameTooLong: The frame is larger than `bytes_max`.
            TooSlowError: The frame did not arrive in time.
        """
        if not self._unread:
            await self._fill()
        with trio.fail_after(seconds) as self._scope:
            size = int.from_bytes(await self.exactly(LENGTH_BYTES), "big")
            if size > bytes_max:
                raise FrameTooLong(f"a frame of {size} bytes, above the cap of {bytes_max}")
            return await self.exactly(size)
