"""Keep a training process alive, and repeat a request if the process dies during it.

Training never runs in the node's process, because a busy Python thread cuts the network's
throughput to about a fifth. Models are passed as files.

A process that dies or hangs (see `watchdog.py`) is replaced. The new process continues from the
last published model, with the optimizer of the last checkpoint. Its sum is rebuilt from the ledger
checkpoint and the entries since; if those have been compacted, `SumLost` reports that. After
`CRASHES_MAX` crashes in a row, the request fails with `TrainerError`. The design follows Erlang's
supervisors: one child and a bounded number of restarts.
"""

import asyncio
import logging
import os
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast

from p2pnode.errors import ConfigError, DiskError, ErrorCode
from p2pnode.ipc.errors import SumLost, TrainerError, last_line
from p2pnode.ipc.messages import (
    CheckpointResult,
    EntryRequest,
    Interrupt,
    Predict,
    Ready,
    RestoreResult,
    RestoreSum,
    SaveModel,
    Start,
    TrainerSettings,
    WriteCheckpoint,
)
from p2pnode.ipc.watchdog import HangDetector
from p2pnode.node.trainers.child import ChildProcess, CrashError
from p2pnode.node.trainers.client import LedgerContents
from p2pnode.node.trainers.entry_ranges import restore_requests
from p2pnode.node.trainers.serializer import RequestSerializer
from p2pnode.protocols.api.jobs import (
    Adopt,
    Apply,
    Merged,
    ModelTrained,
    Request,
    StepsTaken,
    TakeSteps,
    UseLayer,
)
from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.storage.durable import temporary_path
from p2pnode.user_code.context import current_task

log = logging.getLogger(__name__)

CRASHES_MAX = 5  # In a row, during one request.
# That many crashes within this time are reported, even if they are not consecutive.
CRASHES_S = 600.0


def is_trainer() -> bool:
    """Return True if a node started this process to train, or it is loading a task anyway."""
    if current_task.get() is not None:
        return True
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    return spec is not None and spec.name == TrainerSupervisor.program


class TrainerSupervisor:
    """A `TrainerClient` that runs in a child process.

    Args:
        settings: Sent to each new process.
        blobs: Directory in which models are exchanged. The caller may delete any blob except the
            one named in the latest result.
    """

    program = "p2pnode.tasks.runner.process"  # The module that the child runs.

    def __init__(self, settings: TrainerSettings, blobs: Path) -> None:
        self._settings = settings
        self._blobs = blobs
        self._modules = tuple(
            directory or os.getcwd() for directory in sys.path if isinstance(directory, str)
        )
        self._child: ChildProcess | None = None
        # Its digest and steps are kept up to date, and name the model for the next child.
        self._last: Ready | None = None
        self._ledger_contents: LedgerContents | None = None
        self._layer: UseLayer | None = None  # Fitted for the current sum.
        self._is_sum_lost = False  # True until `SumLost` has reported it.
        # The newest comes first. The node may never commit it, so its predecessor is kept too.
        self._checkpoints = [settings.resume] if settings.resume else []
        self._hang_detector = HangDetector()
        self._warned: set[str] = set()
        self._requests = RequestSerializer()
        self._restarting = asyncio.Event()  # From a crash until a new child has the model.
        self._is_in_part = False  # Whether the last request can end early, and continue later.
        self._stopped = False
        self.restarts = 0
        self._crashes: deque[float] = deque(maxlen=CRASHES_MAX)  # Monotonic times.
        self._crash_text = ""

    @property
    def pid(self) -> int | None:
        """Process id of the child; None while there is none."""
        return None if self._child is None else self._child.process.pid

    @property
    def trouble(self) -> str:
        """A report of frequent crashes that were not consecutive, or else empty."""
        if len(self._crashes) < CRASHES_MAX or time.monotonic() - self._crashes[0] > CRASHES_S:
            return ""
        return (
            f"the training process crashed {CRASHES_MAX} times in {CRASHES_S / 60:.0f} minutes; "
            f"{last_line(self._crash_text)}"
        )

    async def start(self) -> Ready:
        """Start the process and load the task. Raises ConfigError if the task is invalid."""
        return await self._requests.run(self._retry_after_crashes("start", self._replace_child))

    async def ask[Result](self, request: Request[Result]) -> Result:
        """See `TrainerClient.ask`. This starts a child if there is none."""
        if isinstance(request, Predict):
            if self._is_in_part and self._child is not None:
                self._child.send(Interrupt(is_final=False))
            return cast(Result, await self._ask_unless_restarting(request))
        path = request.path if isinstance(request, WriteCheckpoint | SaveModel) else None
        return await self._requests.run(
            self._retry_after_crashes(type(request).__name__, partial(self._attempt, request), path)
        )

    async def restore(self, contents: LedgerContents) -> RestoreResult:
        """See `TrainerClient.restore`. Raises ConfigError if the ledger checkpoint is unusable."""
        self._ledger_contents = contents
        return await self._requests.run(self._retry_after_crashes("restore", self._restore_again))

    def interrupt(self) -> None:
        """See `TrainerClient.interrupt`."""
        if self._child is not None:
            self._child.send(Interrupt())

    async def stop(self) -> None:
        """See `TrainerClient.stop`."""
        self._stopped = True
        await self._close_child()
        await self._requests.finish()

    async def _ask_unless_restarting[Result](self, request: Request[Result]) -> Result:
        """Carry out a request whose caller can't wait for a new child. It is never repeated."""
        restarting = TrainerError(
            "the training process is restarting",
            "try again in a few seconds",
            code=ErrorCode.TRAINER_RESTARTING,
        )
        if self._restarting.is_set() and self._requests.is_busy:
            raise restarting

        async def attempt() -> Result:
            if self._child is None:
                await self._replace_child()
            if answer.done():  # The caller has left, and the request may have caused the crash.
                raise restarting
            return await self._ask(request)

        work = self._retry_after_crashes(type(request).__name__, attempt)
        answer = asyncio.create_task(self._requests.run(work))
        crash = asyncio.create_task(self._restarting.wait())
        try:
            await asyncio.wait((answer, crash), return_when=asyncio.FIRST_COMPLETED)
            if not answer.done():
                raise restarting
            return answer.result()
        finally:
            answer.cancel()
            crash.cancel()

    async def _retry_after_crashes[Result](
        self, name: str, work: Callable[[], Awaitable[Result]], path: Path | None = None
    ) -> Result:
        """Run `work`, and repeat it after each crash. `path` is a file that it writes."""
        for crash in range(1, CRASHES_MAX + 1):
            try:
                return await work()
            except CrashError as error:
                self._restarting.set()
                await self._close_child()
                self._remove_half_written(path)
                if self._stopped:
                    raise TrainerError(
                        "the trainer was stopped", code=ErrorCode.TRAINER_STOPPED
                    ) from None
                last = str(error)
                before = self._crash_text
                self._crashes.append(time.monotonic())
                self._crash_text = last
                # Log the same traceback only once.
                shown = f"as before: {last_line(last)}" if last == before else last
                log.warning(
                    "training process crashed (%d of %d) during %s: %s",
                    crash,
                    CRASHES_MAX,
                    name,
                    shown,
                )
        raise TrainerError(
            f"the training process crashed {CRASHES_MAX} times in a row; the last time {last}"
        )

    def _remove_half_written(self, path: Path | None) -> None:
        """Remove the unfinished files of a child that died while writing."""
        directory = self._blobs.parent
        leftovers = [
            *directory.glob(".ledger-checkpoint-*.tmp"),
            *directory.glob("ledger-checkpoint-new.*"),
        ]
        if path is not None:
            leftovers.append(temporary_path(path))
        with suppress(OSError):
            for leftover in leftovers:
                leftover.unlink(missing_ok=True)

    async def _attempt[Result](self, request: Request[Result]) -> Result:
        """Carry out a request with one child."""
        if self._child is None:
            await self._replace_child()
        if self._is_sum_lost and isinstance(request, EntryRequest):
            self._is_sum_lost = False
            raise SumLost
        result = await self._ask(request)
        self._record_result(request, result)
        return result

    async def _ask[Result](self, request: Request[Result]) -> Result:
        assert self._child is not None, "it was launched"
        is_sparse = self._last is not None and self._last.mode == "sparse"
        self._is_in_part = is_sparse and isinstance(request, TakeSteps)
        return await self._child.ask(request, self._hang_detector)

    def _record_result(self, request: Request[Any], result: object) -> None:
        """Remember the state that a new child needs."""
        assert self._last is not None, "a child that answers was started"
        has_added = isinstance(request, Apply) and bool(request.add)
        has_published = isinstance(result, StepsTaken) and bool(result.codes)
        if isinstance(request, UseLayer):
            self._layer = request if request.cut is not None else None
        elif has_added or has_published or isinstance(request, Adopt | RestoreSum):
            self._layer = None
        match result:
            case ModelTrained(digest=digest, steps=steps):
                self._last = replace(self._last, digest=digest, steps=self._last.steps + steps)
            case Merged(digest=digest):
                self._last = replace(self._last, digest=digest)
            case CheckpointResult(warnings=warnings) if isinstance(request, WriteCheckpoint):
                self._checkpoints = [request.path, *filter(os.path.exists, self._checkpoints)][:2]
                self._warn_once(warnings)

    async def _replace_child(self) -> Ready:
        """Start a child with the state of the last one."""
        ready = await self._launch()
        if self._ledger_contents is not None:
            await self._restore()
        self._restarting.clear()
        return ready

    async def _launch(self) -> Ready:
        """Start a child and load its task, at the last published model."""
        if self._stopped:
            raise TrainerError("the trainer was stopped", code=ErrorCode.TRAINER_STOPPED)
        await self._close_child()
        self._blobs.mkdir(parents=True, exist_ok=True)
        self._child = await ChildProcess.spawn(self.program, self._settings.threads, self._blobs)
        if self._last is not None:
            self.restarts += 1
        if self._stopped:  # `stop` was called while the child was starting.
            await self._close_child()
            raise TrainerError("the trainer was stopped", code=ErrorCode.TRAINER_STOPPED)
        candidates = [*filter(os.path.exists, self._checkpoints), *self._checkpoints]
        settings = replace(self._settings, resume=candidates[0] if candidates else None)
        last = None
        if self._last is not None:
            last = (self._blobs / self._last.digest.hex(), self._last.steps)
        try:
            ready = await self._ask(Start(settings, self._blobs, self._modules, last))
        except ConfigError, DiskError:
            await self._close_child()
            raise
        if self._last is not None and ready.digest != self._last.digest:
            log.warning(
                "the last model's file is missing or damaged; training resumes from %s",
                ready.digest.hex()[:16],
            )
        self._last = ready
        self._warn_once(ready.warnings)
        return ready

    async def _restore_again(self) -> RestoreResult:
        if self._child is None:
            await self._launch()
        result = await self._restore()
        self._restarting.clear()
        return result

    async def _restore(self) -> RestoreResult:
        """Rebuild the sum, or else load only the ledger checkpoint."""
        assert self._ledger_contents is not None, "restore has named it"
        assert self._last is not None, "a process that learns from entries was started"
        ledger_checkpoint, spans = self._ledger_contents()
        if spans is None or self._is_sum_lost:
            self._is_sum_lost = True
            spans = ()
        entry_bytes = entry_code(self._last.code).entry_bytes
        restore, parts = restore_requests(ledger_checkpoint, spans, entry_bytes)
        try:
            result = await self._ask(restore)
            for part in parts:
                await self._ask(part)
            if self._layer is not None and not self._is_sum_lost:
                await self._ask(self._layer)
        except ConfigError, DiskError:
            await self._close_child()  # It must not continue with a different sum.
            raise
        return result

    def _warn_once(self, warnings: Sequence[str]) -> None:
        for warning in warnings:
            if warning not in self._warned:
                self._warned.add(warning)
                log.warning("%s", warning)

    async def _close_child(self) -> None:
        child = self._child
        self._child = None
        if child is not None:
            await child.close()
