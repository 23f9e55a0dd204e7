"""The node's side of a custom training loop, which the node neither starts nor ends.

`p2pnode.join` starts the node and passes it a socket. The node serves only that loop, and ends with
it. There is no timeout, because a loop may be paused in a debugger.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pnode.ipc.codec import LENGTH_BYTES, decode_answer, decode_frame, encode_request
from p2pnode.ipc.errors import LoopEnded, TrainerError
from p2pnode.ipc.messages import Ready, RestoreResult, Start, TrainerSettings
from p2pnode.node.trainers.client import LedgerContents
from p2pnode.node.trainers.entry_ranges import restore_requests
from p2pnode.node.trainers.serializer import RequestSerializer
from p2pnode.protocols.api.jobs import Fingerprint, Request
from p2pnode.protocols.ledger.settings import entry_code

LOOP_ENDED = "the training loop has ended; steps since the last checkpoint are lost"
FLUSH_S_MAX = 2.0  # For the last frames, which a stopped process never reads.


class LoopChannel:
    """The node's end of the socket to its training loop. The format is described in `codec`.

    Attributes:
        is_open: False once requests can no longer be answered.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.is_open = True
        self._reader = reader
        self._writer = writer
        self._answer: asyncio.Future[list[Any]] | None = None

    async def listen(self, on_call: Callable[[int, str, Any], None]) -> None:
        """Pass on each call's number, name and fields, until the loop is gone."""
        try:
            with suppress(OSError, asyncio.IncompleteReadError):
                while True:
                    size = int.from_bytes(await self._reader.readexactly(LENGTH_BYTES), "big")
                    match decode_frame(await self._reader.readexactly(size)):
                        case ["call", number, name, fields]:
                            on_call(number, name, fields)
                        case [*answer, _] if self._answer and not self._answer.done():
                            self._answer.set_result(answer)
        finally:
            self.end_requests()

    async def exchange[Result](self, request: Request[Result]) -> Result:
        """Send a request, and return its result. Only one may be under way."""
        if not self.is_open:
            raise LoopEnded(LOOP_ENDED)
        self._answer = asyncio.get_running_loop().create_future()
        self.send(encode_request(request))
        try:
            return decode_answer(request, await self._answer, TrainerError)
        finally:
            self._answer = None

    def send(self, frame: bytes) -> None:
        """Send an encoded frame, unless the loop is gone."""
        if not (self._writer.is_closing() or self._reader.at_eof()):
            self._writer.write(frame)

    def end_requests(self) -> None:
        """Fail the current request and all later requests. Replies and events still pass."""
        self.is_open = False
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(LoopEnded(LOOP_ENDED))

    async def close(self) -> None:
        """Send what is buffered, and disconnect."""
        self._writer.close()
        with suppress(OSError):
            async with asyncio.timeout(FLUSH_S_MAX):
                await self._writer.wait_closed()


class AttachedLoop:
    """A `TrainerClient` that is the user's training loop.

    Args:
        settings: Sent to the loop.
        blobs: Directory in which models are exchanged.
        channel: Leads to the loop that started this node.
    """

    restarts = 0
    pid = None  # The loop is not a child of the node.

    def __init__(self, settings: TrainerSettings, blobs: Path, channel: LoopChannel) -> None:
        self._settings = settings
        self._blobs = blobs
        self._channel = channel
        self._code = ""  # The format of ledger entries.
        self._requests = RequestSerializer()

    @property
    def trouble(self) -> str:
        """See `TrainerClient`."""
        return "" if self._channel.is_open else LOOP_ENDED

    async def start(self) -> Ready:
        """See `TrainerClient.start`. Raises ConfigError if the loop is invalid."""
        self._blobs.mkdir(parents=True, exist_ok=True)
        ready = await self.ask(Start(self._settings, self._blobs))
        self._code = ready.code
        return ready

    async def ask[Result](self, request: Request[Result]) -> Result:
        """See `TrainerClient.ask`."""
        result: Result = await self._requests.run(self._channel.exchange(request))
        return result

    async def restore(self, contents: LedgerContents) -> RestoreResult:
        """See `TrainerClient.restore`."""
        ledger_checkpoint, spans = contents()
        assert spans is not None, "a loop's sum is restored only once, at the start"
        entry_bytes = entry_code(self._code).entry_bytes
        restore, parts = restore_requests(ledger_checkpoint, spans, entry_bytes)
        result = await self.ask(restore)
        for part in parts:
            await self.ask(part)
        await self.ask(Fingerprint())  # Marks the end of the entries.
        return result

    def interrupt(self) -> None:
        """See `TrainerClient.interrupt`. No request waits for the steps of a loop."""

    async def stop(self) -> None:
        """See `TrainerClient.stop`."""
        self._channel.end_requests()
        await self._requests.finish()
