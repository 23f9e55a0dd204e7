"""A node's trainer without a process: our own learner, in a thread beside the event loop.

Owns the order of requests, as a process would have it: one after the other, each carried out to its
end. For tests of the node around the learning. A process imports torch again, which takes longer
than all that such a test does; what a process promises (it dies, hangs, is replaced) is asked of
processes, in `tests/p2pnode/training/` and wherever a test says `process=True`.
"""

from __future__ import annotations

import asyncio
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, DiskError
from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.training.entry_ranges import range_ends
from p2pnode.training.errors import TrainerError
from p2pnode.training.messages import (
    Apply,
    Ready,
    Request,
    RestoreResult,
    RestoreSum,
    Result,
    Start,
    TrainerSettings,
)
from p2pnode.training.session import TrainingSession
from p2pnode.training.trainer import LedgerContents

_LOADING = threading.Lock()


class LearnerHere:
    """See `p2pnode.training.messages.Trainer`."""

    restarts = 0
    pid = None
    trouble = ""

    def __init__(self, settings: TrainerSettings, blobs: Path) -> None:
        self._settings = settings
        self._blobs = blobs
        self._interrupt = threading.Event()
        self._thread = ThreadPoolExecutor(1, "learner")
        self._learner: TrainingSession | None = None
        self._stopped = False

    async def start(self) -> Ready:
        self._blobs.mkdir(parents=True, exist_ok=True)
        self._learner = await self._do(self._load)
        return await self.ask(Start(self._settings, self._blobs))

    def _load(self) -> TrainingSession:
        """One at a time: a task draws its initial weights from torch's generator, of which a
        process has one.
        """
        with _LOADING:
            return TrainingSession(self._settings, self._blobs, interrupt=self._interrupt)

    async def ask(self, request: Request[Result]) -> Result:
        assert self._learner is not None, "it was started"
        answer: Result = await self._do(partial(self._learner.answer, request))
        return answer

    async def restore(self, history: LedgerContents) -> RestoreResult:
        (ledger_checkpoint, spans) = history()
        ready = await self.ask(Start(self._settings, self._blobs))
        result = await self.ask(
            RestoreSum(
                ledger_checkpoint,
                tuple(range_ends(spans, entry_code(ready.code).entry_bytes).items()),
            )
        )
        await self.ask(Apply(spans))
        return result

    def interrupt(self) -> None:
        self._interrupt.set()

    async def stop(self) -> None:
        self._stopped = True
        self._interrupt.set()
        await asyncio.to_thread(self._thread.shutdown)

    async def _do(self, work: Callable[[], Any]) -> Any:
        if self._stopped:
            raise TrainerError("the trainer was stopped")
        try:
            return await asyncio.shield(asyncio.wrap_future(self._thread.submit(work)))
        except (ConfigError, DiskError):
            raise
        except Exception as error:  # a process would crash
            raise TrainerError("".join(traceback.format_exception(error))) from None
