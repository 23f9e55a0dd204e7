"""The node's side of a custom training loop, which the node neither starts nor ends.

A loop connects through a socket in the data directory (`p2pnode.join`), and only one loop is served
at a time. There is no timeout, because a loop may be paused in a debugger. A node that a loop has
started ends with that loop. A standalone node (`p2pnode run --task custom-loop`) stays in the
swarm, and passes the model of one loop on to the next.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, DiskError, ErrorCode
from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.storage.listener import Listener
from p2pnode.training.codec import LENGTH_BYTES, decode_answer, decode_frame, encode_request
from p2pnode.training.entry_ranges import restore_requests
from p2pnode.training.errors import LoopEnded, TrainerError
from p2pnode.training.messages import (
    CheckpointResult,
    Fingerprint,
    Interrupt,
    Merged,
    Ready,
    Request,
    RestoreResult,
    Result,
    Start,
    Trained,
    TrainerSettings,
    WriteCheckpoint,
)
from p2pnode.training.serializer import RequestSerializer
from p2pnode.training.trainer import LedgerContents

LOOP_SOCKET = "loop.sock"  # In the data directory.
NO_LOOP = "no training loop is connected; call p2pnode.join(model, data_dir=…) in your script"

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

log = logging.getLogger(__name__)


class AttachedLoop:
    """A `Trainer` that is the user's training loop.

    Args:
        settings: Sent to each new loop.
        blobs: Directory in which models are exchanged.
        loop: A socket to the loop that started this node, or None if loops come and go.
    """

    restarts = 0
    pid = None  # The loop is not a child of the node.

    def __init__(
        self, settings: TrainerSettings, blobs: Path, loop: socket.socket | None = None
    ) -> None:
        self._settings = settings
        self._blobs = blobs
        self._loop = loop
        self._outlives_loops = loop is None
        self._listener: Listener | None = None
        self._streams: Streams | None = None
        self._arrivals: asyncio.Queue[Streams | None] = asyncio.Queue()  # None ends the wait.
        # The last published model, or None if the checkpoint is newer.
        self._last: Path | None = None
        self._steps = 0  # The step count of that model or checkpoint.
        self._is_private: bool | None = None  # Fixed by the first loop.
        self._code = ""  # The format of ledger entries.
        self._requests = RequestSerializer()
        self._is_finishing = False

    @property
    def trouble(self) -> str:
        """See `Trainer`."""
        return "" if self._has_loop else NO_LOOP

    @property
    def _has_loop(self) -> bool:
        return self._streams is not None and not self._streams[0].at_eof()

    async def start(self) -> Ready:
        """Wait for the first loop.

        Raises ConfigError if that loop started this node and is invalid.
        """
        if self._outlives_loops and self._settings.mode != "models":
            raise ConfigError(
                "a node that waits for training loops exchanges whole models, but mode is "
                f"{self._settings.mode}; give your loop its own node: call p2pnode.join(model, "
                "invitation=…) with another data_dir.",
                code=ErrorCode.UNSUITABLE_MODE,
                subject="mode",
            )
        self._blobs.mkdir(parents=True, exist_ok=True)
        if self._loop is not None:
            self._arrivals.put_nowait(await asyncio.open_connection(sock=self._loop))
        else:
            await self._listen(self._blobs.parent / LOOP_SOCKET)
            log.info(
                "waiting for a training loop: p2pnode.join(model, data_dir=%r)",
                str(self._blobs.parent),
            )
        ready: Ready = await self._requests.run(self._ask_any_loop(None))
        self._code = ready.code
        return ready

    async def _listen(self, path: Path) -> None:
        self._listener = Listener(path, self._accept)
        try:
            await self._listener.start()
        except OSError as error:
            raise ConfigError(
                f"no training loop can connect at {path}: {error}; choose another --data-dir.",
                code=ErrorCode.UNWRITABLE_FILE,
                subject=str(path),
            ) from None

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Queue a new loop, or close its connection if another loop is attached."""
        if self._has_loop or not self._arrivals.empty():
            writer.close()
        else:
            self._arrivals.put_nowait((reader, writer))

    async def ask(self, request: Request[Result]) -> Result:
        """See `Trainer.ask`."""
        result: Result = await self._requests.run(self._ask_any_loop(request))
        return result

    async def _ask_any_loop(self, request: Request[Any] | None) -> Any:
        """Return the answer to `request` from this loop or a later one, or its `Ready` for None."""
        while True:
            try:
                if self._streams is None:
                    ready = await self._attach_next_loop()
                    if request is None:
                        return ready
                assert request is not None, "a trainer can be started only once"
                answer = await self._exchange(request)
            except (OSError, asyncio.IncompleteReadError):
                self._disconnect()
                if not self._outlives_loops:
                    raise LoopEnded(
                        "the training loop has ended; steps since the last checkpoint are lost"
                    ) from None
                log.info("the training loop has ended; the node waits for the next one")
            else:
                self._record_result(request, answer)
                return answer

    async def _attach_next_loop(self) -> Ready:
        """Wait for the next loop, and send it the previous loop's model."""
        while True:
            if not (self._is_finishing and self._arrivals.empty()):
                self._streams = await self._arrivals.get()
            if self._streams is None:
                if self._outlives_loops:
                    raise LoopEnded(NO_LOOP)
                raise LoopEnded("the training loop has ended without leaving the swarm")
            try:
                last = None if self._last is None else (self._last, self._steps)
                ready: Ready = await self._exchange(
                    Start(self._settings, self._blobs, last=last, is_private=self._is_private)
                )
                self._is_private = ready.spent is not None
            except (ConfigError, DiskError) as error:
                self._disconnect()
                if not self._outlives_loops:
                    raise
                log.warning("a training loop connected but was refused: %s", error)
            else:
                self._record_result(None, ready)
                return ready

    async def _exchange(self, request: Request[Any]) -> Any:
        assert self._streams is not None, "a loop has connected"
        reader, writer = self._streams
        writer.write(encode_request(request))
        while True:
            size = int.from_bytes(await reader.readexactly(LENGTH_BYTES), "big")
            items = decode_frame(await reader.readexactly(size))
            if items[0] != "beat":
                return decode_answer(request, items[:-1], TrainerError)

    def _record_result(self, request: Request[Any] | None, answer: object) -> None:
        """Remember the model and the steps that the next loop continues from."""
        match answer:
            case Ready(digest=digest, steps=steps):
                self._last = self._blobs / digest.hex()
                self._steps = steps
            case Trained(digest=digest, steps=steps):
                self._last = self._blobs / digest.hex()
                self._steps = self._steps + steps
            case Merged(digest=digest):
                self._last = self._blobs / digest.hex()
            case CheckpointResult(steps=steps) if isinstance(request, WriteCheckpoint):
                self._settings = replace(self._settings, resume=request.path)
                self._last = None
                self._steps = steps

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
        """See `Trainer.interrupt`. Also ends the waiting for a loop."""
        self._is_finishing = True
        if self._streams is not None:
            self._streams[1].write(encode_request(Interrupt()))
        else:
            self._arrivals.put_nowait(None)

    async def stop(self) -> None:
        """See `Trainer.stop`. No further loop is accepted."""
        self._is_finishing = True
        self._outlives_loops = False
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        self._disconnect()
        self._arrivals.put_nowait(None)
        await self._requests.finish()

    def _disconnect(self) -> None:
        streams = self._streams
        self._streams = None
        if streams is not None:
            streams[1].close()
