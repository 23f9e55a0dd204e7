"""Trainer of a node whose model is trained by a user's own loop: the node doesn't start the loop,
which may leave and come back.

Owns the socket in the data directory that loops connect to (`p2pnode.join`), and the node's end of
the conversation, with one loop at a time. Must never end or hurry a loop: it may rest in a debugger
for as long as it likes. A node that a loop has started ends with it. A node that runs by itself
(`p2pnode run --task custom-loop`) stays in the swarm without a loop, and gives the next loop the
model of the last.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, DiskError
from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.storage.directory import socket_address
from p2pnode.training.codec import LENGTH_BYTES, decode_answer, decode_frame, encode_request
from p2pnode.training.entry_ranges import range_ends, split_ranges
from p2pnode.training.errors import LoopEnded, TrainerError
from p2pnode.training.messages import (
    Apply,
    CheckpointResult,
    Fingerprint,
    Interrupt,
    Merged,
    Ready,
    Request,
    RestoreResult,
    RestoreSum,
    Result,
    Start,
    Trained,
    TrainerSettings,
    WriteCheckpoint,
)
from p2pnode.training.serializer import RequestSerializer
from p2pnode.training.trainer import LedgerContents

CUSTOM_LOOP = "custom-loop"  # the name of the task of a node that doesn't train by itself
LOOP_SOCKET = "loop.sock"  # in the data directory
NO_LOOP = "no training loop is connected; call p2pnode.join(model, data_dir=…) in yours"

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

log = logging.getLogger(__name__)


def _listener(directory: Path) -> socket.socket:
    """Return a listening socket in `directory`, which only its owner can open.

    Raises ConfigError.
    """
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    path = directory / LOOP_SOCKET
    try:
        path.unlink(missing_ok=True)
        with socket_address(directory, LOOP_SOCKET) as address:
            listener.bind(address)
        path.chmod(0o600)  # no process can connect before listen()
        listener.listen()
    except OSError as error:
        listener.close()
        raise ConfigError(
            f"no training loop can come in at {path}: {error}; choose another --data-dir."
        ) from None
    return listener


class AttachedLoop:
    """Trainer in a user's own loop.

    `loop`: connected to the loop that has started this node; None: loops come and go.
    """

    restarts = 0
    pid = None  # the loop isn't a process of ours

    def __init__(
        self, settings: TrainerSettings, blobs: Path, loop: socket.socket | None = None
    ) -> None:
        self._settings = settings
        self._blobs = blobs
        self._loop = loop
        self._stays = loop is None
        self._server: asyncio.Server | None = None
        self._streams: Streams | None = None
        self._arrivals: asyncio.Queue[Streams | None] = asyncio.Queue()  # None: waiting ends
        # The model that was handed over last; None: the checkpoint is newer.
        self._last: Path | None = None
        self._steps = 0  # of that model or checkpoint
        self._is_private: bool | None = None  # as the first loop was
        self._code = ""  # of entries, in ledger mode
        self._turns = RequestSerializer()
        self._told_to_finish = False

    @property
    def trouble(self) -> str:
        """See `Trainer`."""
        return "" if self._has_loop else NO_LOOP

    @property
    def _has_loop(self) -> bool:
        return self._streams is not None and not self._streams[0].at_eof()

    async def start(self) -> Ready:
        """Wait for the first loop.

        Raises ConfigError when the loop that has started this node can't take part.
        """
        if self._stays and self._settings.mode != "models":
            raise ConfigError(
                "a node that waits for training loops exchanges whole models, and mode is "
                f"{self._settings.mode}; have your loop join with a node of its own: "
                "p2pnode.join(model, invitation=…) and another data_dir."
            )
        self._blobs.mkdir(parents=True, exist_ok=True)
        if self._loop is not None:
            self._arrivals.put_nowait(await asyncio.open_connection(sock=self._loop))
        else:
            self._server = await asyncio.start_unix_server(
                self._welcome, sock=_listener(self._blobs.parent)
            )
            log.info(
                "waiting for a training loop: p2pnode.join(model, data_dir=%r)",
                str(self._blobs.parent),
            )
        ready: Ready = await self._turns.take(self._persist(None))
        self._code = ready.code
        return ready

    async def _welcome(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Take one loop; hang up on a second one, which then knows."""
        if self._has_loop or not self._arrivals.empty():
            writer.close()
        else:
            self._arrivals.put_nowait((reader, writer))

    async def ask(self, request: Request[Result]) -> Result:
        """See `Trainer.ask`."""
        result: Result = await self._turns.take(self._persist(request))
        return result

    async def _persist(self, request: Request[Any] | None) -> Any:
        """Return the answer to `request`, from the present loop or a later one.

        None: return the first loop's `Ready`.
        """
        while True:
            try:
                if self._streams is None:
                    ready = await self._begin()
                    if request is None:
                        return ready
                assert request is not None, "a trainer is started once"
                answer = await self._converse(request)
            except (OSError, asyncio.IncompleteReadError):
                self._hang_up()
                if not self._stays:
                    raise LoopEnded(
                        "the training loop has ended; steps since the last checkpoint are lost"
                    ) from None
                log.info("the training loop has ended; the node waits for the next one")
            else:
                self._note(request, answer)
                return answer

    async def _begin(self) -> Ready:
        """Wait for the next loop, and give it the model of the last."""
        while True:
            self._streams = (
                None
                if self._told_to_finish and self._arrivals.empty()
                else await self._arrivals.get()
            )
            if self._streams is None:
                raise LoopEnded(
                    NO_LOOP
                    if self._stays
                    else "the training loop has ended without leaving the swarm"
                )
            try:
                last = None if self._last is None else (self._last, self._steps)
                ready: Ready = await self._converse(
                    Start(self._settings, self._blobs, last=last, is_private=self._is_private)
                )
                self._is_private = ready.spent is not None
            except (ConfigError, DiskError) as error:
                self._hang_up()
                if not self._stays:
                    raise
                log.warning("a training loop connected and can't take part: %s", error)
            else:
                self._note(None, ready)
                return ready

    async def _converse(self, request: Request[Any]) -> Any:
        assert self._streams is not None, "a loop has come"
        reader, writer = self._streams
        writer.write(encode_request(request))
        while True:
            size = int.from_bytes(await reader.readexactly(LENGTH_BYTES), "big")
            words = decode_frame(await reader.readexactly(size))
            if words[0] != "beat":
                return decode_answer(request, words[:-1], TrainerError)

    def _note(self, request: Request[Any] | None, answer: object) -> None:
        """Remember the model and the steps that the next loop goes on from."""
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

    async def restore(self, history: LedgerContents) -> RestoreResult:
        """See `Trainer.restore`."""
        ledger_checkpoint, spans = history()
        size = entry_code(self._code).entry_bytes
        result = await self.ask(
            RestoreSum(ledger_checkpoint, tuple(range_ends(spans, size).items()))
        )
        for part in split_ranges(spans, size):
            await self.ask(Apply(part))
        await self.ask(Fingerprint())  # marks the end of the entries
        return result

    def interrupt(self) -> None:
        """See `Trainer.interrupt`. Also ends the waiting for a loop."""
        self._told_to_finish = True
        if self._streams is not None:
            self._streams[1].write(encode_request(Interrupt()))
        else:
            self._arrivals.put_nowait(None)

    async def stop(self) -> None:
        """Hang up, and accept no other loop. Pending requests get a TrainerError."""
        self._told_to_finish = True
        self._stays = False
        if self._server is not None:
            self._server.close()
            with suppress(OSError):
                (self._blobs.parent / LOOP_SOCKET).unlink(missing_ok=True)
        self._hang_up()
        self._arrivals.put_nowait(None)
        await self._turns.finish()

    def _hang_up(self) -> None:
        streams = self._streams
        self._streams = None
        if streams is not None:
            streams[1].close()
