"""A `TrainerClient` that runs a `TaskSession` in a thread instead of a process.

A new process imports torch again, which takes longer than most tests of the node. Requests still
run one at a time and to their end. Crashes, hangs and restarts are tested with real processes, in
`tests/p2pnode/node/trainers/` and wherever a test passes `process=True`.
"""

import asyncio
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakSet

from p2pnode.errors import ConfigError, DiskError, ErrorCode
from p2pnode.ipc.errors import TrainerError
from p2pnode.ipc.messages import Ready, RestoreResult, Start, TrainerSettings
from p2pnode.node.trainers.client import LedgerContents
from p2pnode.node.trainers.entry_ranges import restore_requests
from p2pnode.protocols.api.jobs import Request
from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.tasks.runner.session import TaskSession

_LOADING = threading.Lock()
_TRAINERS: WeakSet[ThreadedTrainer] = WeakSet()
JOB_S_MAX = 10.0  # Some tests block a job on purpose.


class ThreadedTrainer:
    """See `p2pnode.node.trainers.client.Trainer`."""

    restarts = 0
    pid = None
    trouble = ""

    def __init__(self, settings: TrainerSettings, blobs: Path) -> None:
        self._settings = settings
        self._blobs = blobs
        self._interrupt = threading.Event()
        self._thread = ThreadPoolExecutor(1, "learner")
        self._session: TaskSession | None = None
        self._stopped = False
        self._answering = threading.Lock()

    async def start(self) -> Ready:
        self._blobs.mkdir(parents=True, exist_ok=True)
        self._session = await self._do(self._load)
        return await self.ask(Start(self._settings, self._blobs))

    def _load(self) -> TaskSession:
        """Let no other trainer work, because initial weights come from torch's global generator."""
        with _LOADING, ExitStack() as held:
            for other in list(_TRAINERS):
                if other._answering.acquire(timeout=JOB_S_MAX):
                    held.callback(other._answering.release)
            _TRAINERS.add(self)
            return TaskSession(self._settings, self._blobs, interrupt=self._interrupt)

    async def ask[Result](self, request: Request[Result]) -> Result:
        answer: Result = await self._do(partial(self._answer, request))
        return answer

    def _answer(self, request: Request[Any]) -> Any:
        assert self._session is not None, "the trainer was not started"
        with self._answering:
            return self._session.answer(request)

    async def restore(self, history: LedgerContents) -> RestoreResult:
        ledger_checkpoint, spans = history()
        assert spans is not None, "a thread's sum is restored only once, at the start"
        ready = await self.ask(Start(self._settings, self._blobs))
        entry_bytes = entry_code(ready.code).entry_bytes
        restore, parts = restore_requests(ledger_checkpoint, spans, entry_bytes)
        result = await self.ask(restore)
        for part in parts:
            await self.ask(part)
        return result

    def interrupt(self) -> None:
        self._interrupt.set()

    async def stop(self) -> None:
        self._stopped = True
        self._interrupt.set()
        await asyncio.to_thread(self._thread.shutdown)

    async def _do(self, work: Callable[[], Any]) -> Any:
        if self._stopped:
            raise TrainerError("the trainer was stopped", code=ErrorCode.TRAINER_STOPPED)
        try:
            result = asyncio.wrap_future(self._thread.submit(work))
            result.add_done_callback(lambda done: done.exception())  # The caller may be gone.
            await asyncio.wait((result,))
            return result.result()
        except ConfigError, DiskError:
            raise
        except Exception as error:  # a process would crash
            raise TrainerError("".join(traceback.format_exception(error))) from None
