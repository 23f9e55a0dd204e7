"""The node's side of a custom training loop, which the node neither starts nor ends.

`p2pnode.join` starts the node and passes it a socket. The node serves only that loop, and ends with
it. There is no timeout, because a loop may be paused in a debugger.
"""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from typing import Any

from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.training.codec import LENGTH_BYTES, decode_answer, decode_frame, encode_request
from p2pnode.training.entry_ranges import restore_requests
from p2pnode.training.errors import LoopEnded, TrainerError
from p2pnode.training.messages import (
    Fingerprint,
    Interrupt,
    Ready,
    Request,
    RestoreResult,
    Result,
    Start,
    TrainerSettings,
)
from p2pnode.training.serializer import RequestSerializer
from p2pnode.training.trainer import LedgerContents

LOOP_ENDED = "the training loop has ended; steps since the last checkpoint are lost"

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class AttachedLoop:
    """A `Trainer` that is the user's training loop.

    Args:
        settings: Sent to the loop.
        blobs: Directory in which models are exchanged.
        loop: A socket to the loop that started this node.
    """

    restarts = 0
    pid = None  # The loop is not a child of the node.

    def __init__(self, settings: TrainerSettings, blobs: Path, loop: socket.socket) -> None:
        self._settings = settings
        self._blobs = blobs
        self._loop = loop
        self._streams: Streams | None = None
        self._code = ""  # The format of ledger entries.
        self._requests = RequestSerializer()

    @property
    def trouble(self) -> str:
        """See `Trainer`."""
        return LOOP_ENDED if self._streams is None or self._streams[0].at_eof() else ""

    async def start(self) -> Ready:
        """See `Trainer.start`. Raises ConfigError if the loop is invalid."""
        self._blobs.mkdir(parents=True, exist_ok=True)
        self._streams = await asyncio.open_connection(sock=self._loop)
        ready = await self.ask(Start(self._settings, self._blobs))
        self._code = ready.code
        return ready

    async def ask(self, request: Request[Result]) -> Result:
        """See `Trainer.ask`."""
        result: Result = await self._requests.run(self._exchange(request))
        return result

    async def _exchange(self, request: Request[Any]) -> Any:
        if self._streams is None:
            raise LoopEnded(LOOP_ENDED)
        reader, writer = self._streams
        try:
            writer.write(encode_request(request))
            while True:
                size = int.from_bytes(await reader.readexactly(LENGTH_BYTES), "big")
                items = decode_frame(await reader.readexactly(size))
                if items[0] != "beat":
                    return decode_answer(request, items[:-1], TrainerError)
        except (OSError, asyncio.IncompleteReadError):
            self._disconnect()
            raise LoopEnded(LOOP_ENDED) from None

    async def restore(self, contents: LedgerContents) -> RestoreResult:
        """See `Trainer.restore`."""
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
        """See `Trainer.interrupt`."""
        if self._streams is not None:
            self._streams[1].write(encode_request(Interrupt()))

    async def stop(self) -> None:
        """See `Trainer.stop`."""
        self._disconnect()
        await self._requests.finish()

    def _disconnect(self) -> None:
        streams = self._streams
        self._streams = None
        if streams is not None:
            streams[1].close()
