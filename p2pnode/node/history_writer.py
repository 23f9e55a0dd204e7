"""History of a running node: tests of its model, merges, and bytes exchanged.

Owns which events make a row, and how often; `p2pnode.monitoring.history` owns the files. Writes in
a thread, since a disk may be slow, and at most every `PAUSE_S`, so that merges of small models,
several a second, become one row. Never keeps a node from learning: rows that can't be written are
lost, and the status says why.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any

from p2pnode.monitoring.history import append
from p2pnode.monitoring.sinks.recorder import NodeInfo
from p2pnode.node.learning_log import LearningLog
from p2pnode.protocols.api.effects import Report, ReportKind
from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.storage.best_model import Score

log = logging.getLogger(__name__)

PAUSE_S = 2.0  # between two writes: people see a merge soon, and a day of them has about 10 MB
EXCHANGE_S = 10.0  # without another row, until a row of bytes sent and received
ROWS_MAX = 256  # that wait for a slow disk; the oldest are dropped
AUTHORS_MAX = 64  # named in one row

Figures = dict[str, Any]


class HistoryWriter:
    """History of one node while it runs.

    `is_share`: as of `LearningLog`. `state`: for people, `ok` or `failing` and why.
    """

    def __init__(self, node: NodeInfo, *, is_share: bool) -> None:
        self._learning_log = LearningLog(is_share=is_share)
        self._directory = node.data_dir
        self._who = {"id": node.peer_id, "name": node.name}
        self._rows: list[Figures] = []  # not written yet
        self._authors: dict[PeerId, None] = {}  # of work merged since the last `merge` row
        self._noted_at = self._tested_at = time.monotonic()
        self._spent_s: dict[str, float] = {}  # by kind of work, until the last test
        self._news = asyncio.Event()
        self._disk = threading.Lock()  # a write goes on after its waiter was cancelled
        self.failure: str | None = None  # Of the last write.

    def tested(
        self,
        figures: Figures,
        spent_s: Mapping[str, float],
        score: Score | None,
        best: Score | None,
    ) -> None:
        """Add a row for a test of the model.

        `spent_s`: seconds so far by kind of work. `best`: of all models before this one.
        """
        self._learning_log.tested(figures, score, best)
        now = time.monotonic()
        passed_s = max(now - self._tested_at, 1e-9)
        shares = {
            what: round(min((s - self._spent_s.get(what, 0.0)) / passed_s, 1.0), 3)
            for what, s in spent_s.items()
        }
        self._tested_at = now
        self._spent_s = dict(spent_s)
        self._note("test", {**figures, **shares})
        self._news.set()

    def on_report(self, report: Report) -> None:
        """Add what the core reports of merges."""
        if report.kind is ReportKind.MERGED:
            self.came_in(report.authors)
        elif report.kind is ReportKind.MERGE_REFUSED:
            self._note("refused", {"from": _names(report.authors), "reason": report.text})
            self._news.set()

    def came_in(self, authors: Collection[PeerId]) -> None:
        """Note the `authors` whose work was merged into our model."""
        self._learning_log.came_in(authors)
        self._authors |= dict.fromkeys(authors)
        if self._authors:
            self._news.set()

    async def run(self, measure: Callable[[], Figures]) -> None:
        """Write until cancelled. `measure`: returns the node's figures at this moment."""
        self._note("start", measure())
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(EXCHANGE_S):
                    await self._news.wait()
            self._news.clear()
            figures = measure()
            self._learning_log.look(figures)
            self._complete(figures)
            await self.write()
            await asyncio.sleep(PAUSE_S)

    def _complete(self, figures: Figures) -> None:
        """Add the rows that stand for many events.

        They leave out losses and metrics, which are only known after a test.
        """
        counts = {
            key: value
            for key, value in figures.items()
            if key not in ("metrics", "alone", "train_loss", "test_loss")
        }
        if self._authors:
            self._note("merge", {**counts, "from": _names(self._authors)})
            self._authors = {}
        elif time.monotonic() - self._noted_at >= EXCHANGE_S:
            self._note("exchange", counts)

    def _note(self, event: str, figures: Figures) -> None:
        self._noted_at = time.monotonic()
        self._rows.append({"time": round(time.time(), 3), "event": event, **self._who, **figures})
        del self._rows[:-ROWS_MAX]

    async def write(self) -> None:
        """Write the rows that wait."""
        rows = self._rows
        self._rows = []
        if not rows:
            return
        try:
            await asyncio.to_thread(self._append, rows)
        except OSError as error:
            self.failure = str(error)
        else:
            self.failure = None

    def _append(self, rows: list[Figures]) -> None:
        with self._disk:
            append(self._directory, rows)


def _names(authors: Iterable[PeerId]) -> list[str]:
    return [peer_text(author) for author in authors][:AUTHORS_MAX]
