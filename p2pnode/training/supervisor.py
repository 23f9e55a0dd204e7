"""Supervisor of the training process: requests out, answers in, and a new process when one dies.

Owns the process and the state that a new one needs. Must never import torch, nor train or hold a
model in this process: a busy Python thread ruins the network (402 to 85 MB/s beside a training
loop, issue 2). Models pass as blob files, never over the socket.

A request is carried out to its end even when the coroutine that asked for it is cancelled; the next
request waits its turn. A process that dies, or is killed because it was silent for too long
(`watchdog`), is replaced, and the request is repeated. The new process continues from the last
model handed over, with the optimizer of the last checkpoint, and in ledger mode with all entries,
from the `LedgerContents` that `restore` named.

So a caller gets an answer, a `ConfigError` that the user must fix (or, as `DiskError`, the disk),
or a `TrainerError` after `CRASHES_MAX` crashes in a row. Idea: Erlang's supervisors (one child,
bounded restarts); multiprocessing's spawn for the state that a child needs.
"""

from __future__ import annotations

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
from typing import Any

from p2pnode.errors import ConfigError, DiskError
from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.protocols.wire.identity import LogId
from p2pnode.storage.durable import temporary_path
from p2pnode.training import PROGRAMS
from p2pnode.training.child import ChildProcess, CrashError
from p2pnode.training.entry_ranges import range_ends, split_ranges, truncate_ranges
from p2pnode.training.errors import TrainerError, last_line
from p2pnode.training.messages import (
    Adopted,
    Applied,
    Apply,
    CheckpointResult,
    Interrupt,
    Merged,
    Ready,
    Request,
    RestoreResult,
    RestoreSum,
    Result,
    SaveModel,
    Start,
    Trained,
    TrainedLocally,
    TrainerSettings,
    TrainLocally,
    WriteCheckpoint,
)
from p2pnode.training.serializer import RequestSerializer
from p2pnode.training.trainer import LedgerContents
from p2pnode.training.watchdog import HangDetector

log = logging.getLogger(__name__)

CRASHES_MAX = 5  # in a row, during one request: more are no accident (guess)
# As many within this time are no accident either, though it learns in between (guess).
CRASHES_S = 600.0


class TrainingProcess:
    """Trainer in a process of its own.

    `blobs`: the directory for its models, each named by its digest in hex.

    The owner of the directory may delete any blob but the one named last. `program`: the module
    that is run; it has the other end of the socket, a `service.Connection`.
    """

    def __init__(
        self, settings: TrainerSettings, blobs: Path, program: str = PROGRAMS["torch"]
    ) -> None:
        self._settings = settings
        self._blobs = blobs
        self._program = program
        self._modules = tuple(
            directory or os.getcwd() for directory in sys.path if isinstance(directory, str)
        )
        self._child: ChildProcess | None = None
        # With the digest and steps of the model that a new child starts from.
        self._last: Ready | None = None
        self._history: LedgerContents | None = None
        # Number of each author's entries in the sum; None: all of them.
        self._reached: dict[LogId, int] | None = None
        self._is_new = False  # the child replaced another, and got no entries since
        # The newest first: it may never be committed.
        self._checkpoints = [settings.resume] if settings.resume else []
        self._hang_detector = HangDetector()
        self._warned: set[str] = set()
        self._turns = RequestSerializer()
        self._stopped = False
        self.restarts = 0  # children that replaced a dead one
        self._crashes: deque[float] = deque(maxlen=CRASHES_MAX)  # times of the last crashes
        self._crash_text = ""  # of the last of them

    @property
    def pid(self) -> int | None:
        """Process id of the child; None while there is none."""
        return None if self._child is None else self._child.process.pid

    @property
    def trouble(self) -> str:
        """Report for people of a task that crashes repeatedly, though not in a row; empty if it
        doesn't.
        """
        if len(self._crashes) < CRASHES_MAX or time.monotonic() - self._crashes[0] > CRASHES_S:
            return ""
        return (
            f"the training process crashed {CRASHES_MAX} times in {CRASHES_S / 60:.0f} minutes; "
            f"{last_line(self._crash_text)}"
        )

    async def start(self) -> Ready:
        """Start the process and the task.

        Raises ConfigError with the child's sentence when the task is bad.
        """
        return await self._turns.take(self._persist("start", self._replace))

    async def ask(self, request: Request[Result]) -> Result:
        """Return the answer to one request. Starts a child if there is none."""
        match request:
            # May be many entries, so in parts: neither a frame nor a crash costs much.
            case Apply(add=add, retract=retract):
                if retract:
                    await self._answer(Apply((), retract))
                for part in split_ranges(add, self._entry_bytes):
                    await self._answer(Apply(part))
                applied: Any = Applied()
                return applied
        return await self._answer(request)

    async def restore(self, history: LedgerContents) -> RestoreResult:
        """See `Trainer.restore`. Entries that are in a checkpoint aren't applied again.

        Raises ConfigError when the ledger checkpoint is gone or damaged.
        """
        self._history = history
        return await self._turns.take(self._persist("restore", self._restore_again))

    def interrupt(self) -> None:
        """End training after the present step, now and from now on: a caller waits for the
        model.
        """
        if self._child is not None:
            self._child.send(Interrupt())

    async def stop(self) -> None:
        """End the process for good, even during work. Pending requests get a TrainerError."""
        self._stopped = True
        await self._drop()
        await self._turns.finish()

    @property
    def _entry_bytes(self) -> int:
        assert self._last is not None, "a process that learns from entries was started"
        return entry_code(self._last.code).entry_bytes

    # --- one after the other, with as many children as it takes -----------------------------------

    async def _answer(self, request: Request[Result]) -> Result:
        path = request.path if isinstance(request, WriteCheckpoint | SaveModel) else None
        return await self._turns.take(
            self._persist(type(request).__name__, partial(self._try, request), path)
        )

    async def _persist(
        self, name: str, work: Callable[[], Awaitable[Result]], path: Path | None = None
    ) -> Result:
        """Run `work`, again after each crash. `path`: a file that it writes."""
        for crash in range(1, CRASHES_MAX + 1):
            try:
                return await work()
            except CrashError as error:
                await self._drop()
                self._remove_half_written(path)
                if self._stopped:
                    raise TrainerError("the trainer was stopped") from None
                last = str(error)
                before = self._crash_text
                self._crashes.append(time.monotonic())
                self._crash_text = last
                # No traceback twice.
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
        halves = [
            *directory.glob(".sum.*.tmp"),
            *directory.glob(".ledger-checkpoint-*.tmp"),
            *directory.glob("ledger-checkpoint-new.*"),
        ]
        if path is not None:
            halves.append(temporary_path(path))
        with suppress(OSError):
            for half in halves:
                half.unlink(missing_ok=True)

    async def _try(self, request: Request[Result]) -> Result:
        """Carry out a request with one child."""
        if isinstance(request, Apply) and self._reached is not None:
            for span in request.retract:
                self._reached[span.log] = min(span.first, self._reached.get(span.log, 0))
            # Its sum has the entries that replaced these, and must keep them.
            if request.retract and self._is_new:
                await self._drop()
            self._is_new = False
        if self._child is None:
            await self._replace()
        result = await self._ask(request)
        self._note(request, result)
        return result

    async def _ask(self, request: Request[Result]) -> Result:
        assert self._child is not None, "it was launched"
        return await self._child.ask(request, self._hang_detector)

    def _note(self, request: Request[Any], result: object) -> None:
        """Remember the state that a new child needs."""
        assert self._last is not None, "a child that answers was started"
        match result:
            case Trained(digest=digest, steps=steps):
                self._last = replace(self._last, digest=digest, steps=self._last.steps + steps)
            case Merged(digest=digest):
                self._last = replace(self._last, digest=digest)
            case TrainedLocally(first=first, codes=codes) if (
                self._reached is not None and isinstance(request, TrainLocally)
            ):
                self._reached[LogId(request.log)] = first + len(codes) // self._entry_bytes
            case Adopted(vector=vector) if vector:
                self._reached = {prefix.log: prefix.count for prefix in vector}
            case Applied() if isinstance(request, Apply) and self._reached is not None:
                for span_log, end in range_ends(request.add, self._entry_bytes).items():
                    self._reached[span_log] = max(end, self._reached.get(span_log, 0))
            case CheckpointResult(warnings=warnings) if isinstance(request, WriteCheckpoint):
                self._checkpoints = [request.path, *filter(os.path.exists, self._checkpoints)][:2]
                self._warn_once(warnings)

    # --- a new child ------------------------------------------------------------------------------

    async def _replace(self) -> Ready:
        """Start a child with the state of the last one."""
        ready = await self._launch()
        if self._history is not None:
            await self._restore()
            self._is_new = True
        return ready

    async def _launch(self) -> Ready:
        """Start a child with its task, at the last model handed over."""
        if self._stopped:
            raise TrainerError("the trainer was stopped")
        await self._drop()
        self._blobs.mkdir(parents=True, exist_ok=True)
        self._child = await ChildProcess.spawn(self._program, self._settings.threads, self._blobs)
        self.restarts += self._last is not None
        if self._stopped:  # while the child was being born
            await self._drop()
            raise TrainerError("the trainer was stopped")
        kept = [*filter(os.path.exists, self._checkpoints), *self._checkpoints]
        settings = replace(self._settings, resume=kept[0] if kept else None)
        last = (
            None
            if self._last is None
            else (self._blobs / self._last.digest.hex(), self._last.steps)
        )
        try:
            ready = await self._ask(Start(settings, self._blobs, self._modules, last))
        except (ConfigError, DiskError):
            await self._drop()
            raise
        if self._last is not None and ready.digest != self._last.digest:
            log.warning(
                "the last model's file was gone or damaged; training goes on from %s",
                ready.digest.hex()[:16],
            )
        self._last = ready
        self._warn_once(ready.warnings)
        return ready

    async def _restore_again(self) -> RestoreResult:
        if self._child is None:
            await self._launch()
        return await self._restore()

    async def _restore(self) -> RestoreResult:
        """Restore the child's sum to exactly the entries that were in it: pending requests rely on
        that.
        """
        assert self._history is not None, "restore has named it"
        ledger_checkpoint, spans = self._history()
        if self._reached is not None:
            spans = truncate_ranges(spans, self._reached, self._entry_bytes)
        try:
            reached = range_ends(spans, self._entry_bytes)
            result = await self._ask(RestoreSum(ledger_checkpoint, tuple(reached.items())))
            for part in split_ranges(spans, self._entry_bytes):
                await self._ask(Apply(part))
        except (ConfigError, DiskError):
            await self._drop()  # it must not go on with another sum
            raise
        if self._reached is None:
            self._reached = reached
        for warning in result.warnings:
            log.warning("%s", warning)
        return result

    def _warn_once(self, warnings: Sequence[str]) -> None:
        for warning in warnings:
            if warning not in self._warned:
                self._warned.add(warning)
                log.warning("%s", warning)

    async def _drop(self) -> None:
        child = self._child
        self._child = None
        if child is not None:
            await child.close()
