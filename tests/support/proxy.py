"""A loopback TCP proxy that injects network faults: cuts, resets, delays, stalls and throttling.

It never inspects the bytes that it forwards. `plan` draws a schedule of faults from a seed. The
idea comes from Shopify's toxiproxy.
"""

import asyncio
import random
import socket
import struct
import threading
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from tests.support.waiting import COME_S

READ_BYTES = 64 * 1024
LINGER_NONE = struct.pack("ii", 1, 0)  # SO_LINGER: closing sends a reset

PASS = "pass"
CUT = "cut"
RESET = "reset"
DELAY = "delay"
STALL = "stall"
THROTTLE = "throttle"
REFUSE = "refuse"
FAULTS = (CUT, RESET, DELAY, STALL, THROTTLE, REFUSE)


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that lasts `seconds`. `delay_s` is per piece; `bytes_per_s` is the throttled rate."""

    kind: str = PASS
    seconds: float = 0.0
    delay_s: float = 0.0
    bytes_per_s: float = 0.0


def plan(seed: int, seconds: float, proxies: int) -> Iterator[tuple[float, int, Fault]]:
    """Return a schedule of faults, sorted by time. The last fault ends at `seconds`."""
    rng = random.Random(seed)
    at = 0.0
    while True:
        at += rng.uniform(0.05, 0.5)
        lasts = rng.uniform(0.1, 3.0)
        if at + lasts > seconds:
            return
        fault = Fault(rng.choice(FAULTS), lasts, rng.uniform(0.01, 0.5), rng.uniform(2_000, 50_000))
        yield at, rng.randrange(proxies), fault


class Proxy:
    """Forwards from a port on 127.0.0.1 to the port `target`, which may be set later."""

    def __init__(self, target: int = 0) -> None:
        self.target = target
        self._fault = Fault()
        self._flowing = asyncio.Event()
        self._links: set[tuple[asyncio.StreamWriter, asyncio.StreamWriter]] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="proxy", daemon=True)
        self._thread.start()
        self._server = self._call(self._listen())
        self.port: int = self._server.sockets[0].getsockname()[1]

    def apply(self, fault: Fault) -> None:
        """Apply a fault until the next call. Cuts and resets affect all current connections."""
        self._call(self._apply(fault))

    def close(self) -> None:
        """Close all connections and stop the thread."""
        self._call(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(COME_S)
        self._loop.close()

    # --- in the thread ----------------------------------------------------------------------------

    def _call[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(COME_S)

    async def _listen(self) -> asyncio.Server:
        self._flowing.set()
        return await asyncio.start_server(self._client, "127.0.0.1", 0)

    async def _apply(self, fault: Fault) -> None:
        self._fault = fault
        if fault.kind == STALL:
            self._flowing.clear()
        else:
            self._flowing.set()
        if fault.kind in (CUT, RESET, REFUSE):
            for pair in tuple(self._links):
                for writer in pair:
                    _end(writer, fault.kind == RESET)

    async def _close(self) -> None:
        self._server.close()
        for task in tuple(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        try:
            await self._carry(reader, writer)
        except OSError, TimeoutError, asyncio.CancelledError:
            pass  # broken connections are expected here
        finally:
            _end(writer, False)
            self._tasks.discard(task)

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._fault.kind in (CUT, RESET, REFUSE):
            _end(writer, self._fault.kind == RESET)
            return
        async with asyncio.timeout(COME_S):
            there = await asyncio.open_connection("127.0.0.1", self.target)
        pair = (writer, there[1])
        self._links.add(pair)
        pumps = [
            asyncio.create_task(self._pump(*way))
            for way in ((reader, there[1]), (there[0], writer))
        ]
        try:
            # No half-open links: libp2p has none.
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._links.discard(pair)
            for pump in pumps:
                pump.cancel()
            await asyncio.gather(*pumps, return_exceptions=True)
            _end(there[1], False)

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(READ_BYTES):
                await self._hold(len(data))
                writer.write(data)
                await writer.drain()

    async def _hold(self, size: int) -> None:
        """Delay a piece as the current fault requires."""
        fault = self._fault
        if fault.kind == DELAY:
            await asyncio.sleep(fault.delay_s)
        elif fault.kind == THROTTLE:
            await asyncio.sleep(size / fault.bytes_per_s)
        await self._flowing.wait()


def _end(writer: asyncio.StreamWriter, reset: bool) -> None:
    """Close one side immediately, optionally with a TCP reset."""
    taken: socket.socket | None = writer.get_extra_info("socket")
    if reset and taken is not None:
        with suppress(OSError):
            taken.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_NONE)
    writer.transport.abort()
