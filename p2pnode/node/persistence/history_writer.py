"""Record a running node's evaluations, merges and traffic in its history.

This module decides which events become rows; `p2pnode.storage.history` defines the files. Rows
are written in a thread, at most every `PAUSE_S` seconds, so a small model's many merges share one
row. A failed write never stops training: its rows are lost, and the status reports the error.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pnode.node.persistence.learning_log import LearningLog
from p2pnode.protocols.api.effects import Report, ReportKind
from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.status.measurements import NodeInfo
from p2pnode.storage.history import append

PAUSE_S = 2.0  # A merge shows up soon, and a day of rows takes about 10 MB.
EXCHANGE_S = 10.0  # After this long without a row, one with the traffic counters is added.
IDLE_EXCHANGE_S = 600.0  # The same for an idle node, to spare its SD card.
ROWS_MAX = 256  # Pending rows. If the disk is slow, the oldest are dropped.
AUTHORS_MAX = 64  # Per row.

Figures = dict[str, Any]


class HistoryWriter:
    """Collects and writes the history of one node.

    Args:
        node: The node's identity.
        directory: The run's directory.
        learning_log: Logs the progress that the rows record.
    """

    def __init__(self, node: NodeInfo, directory: Path, learning_log: LearningLog) -> None:
        self._learning_log = learning_log
        self._directory = directory
        self._identity = {"id": node.peer_id, "name": node.name}
        self._pending_rows: list[Figures] = []
        self._authors: dict[PeerId, None] = {}  # Merged since the last `merge` row
        self._last_row_at = time.monotonic()
        self._evaluated_at = self._last_row_at
        self._spent_s: dict[str, float] = {}  # As of the last evaluation.
        self._has_news = asyncio.Event()
        self._write_lock = threading.Lock()  # A write continues after its caller is canceled.
        self.failure: str | None = None  # The error of the last write.

    def record_evaluation(self, figures: Figures, spent_s: Mapping[str, float]) -> None:
        """Add a row for an evaluation.

        Args:
            figures: The node's current figures.
            spent_s: Total seconds so far, by kind of work.
        """
        self._learning_log.record_evaluation(figures)
        now = time.monotonic()
        elapsed_s = max(now - self._evaluated_at, 1e-9)
        shares = {
            kind: round(min((seconds - self._spent_s.get(kind, 0.0)) / elapsed_s, 1.0), 3)
            for kind, seconds in spent_s.items()
        }
        self._evaluated_at = now
        self._spent_s = dict(spent_s)
        self._add_row("test", {**figures, **shares})
        self._has_news.set()

    def on_report(self, report: Report) -> None:
        """Record a merge or a refused merge."""
        if report.kind is ReportKind.MERGED:
            self.record_merge(report.authors)
        elif report.kind is ReportKind.MERGE_REFUSED:
            self._add_row("refused", {"from": _names(report.authors), "reason": report.text})
            self._has_news.set()

    def record_merge(self, authors: Collection[PeerId]) -> None:
        """Record that updates from `authors` were merged into the model."""
        self._learning_log.record_merge(authors)
        self._authors |= dict.fromkeys(authors)
        if self._authors:
            self._has_news.set()

    async def run(self, measure: Callable[[], Figures], is_idle: Callable[[], bool]) -> None:
        """Write until canceled.

        Args:
            measure: Returns the node's current figures.
            is_idle: Returns True while the node has nothing to learn.
        """
        self._add_row("start", measure())
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(EXCHANGE_S):
                    await self._has_news.wait()
            self._has_news.clear()
            figures = measure()
            self._learning_log.log_if_due(figures)
            self._add_summary_row(figures, IDLE_EXCHANGE_S if is_idle() else EXCHANGE_S)
            await self.write()
            await asyncio.sleep(PAUSE_S)

    def _add_summary_row(self, figures: Figures, exchange_s: float) -> None:
        """Add a row that summarizes merges or traffic. Only evaluations have losses and metrics."""
        counts = {
            key: value
            for key, value in figures.items()
            if key not in ("metrics", "alone", "train_loss", "test_loss")
        }
        if self._authors:
            self._add_row("merge", {**counts, "from": _names(self._authors)})
            self._authors = {}
        elif time.monotonic() - self._last_row_at >= exchange_s:
            self._add_row("exchange", counts)

    def _add_row(self, event: str, figures: Figures) -> None:
        self._last_row_at = time.monotonic()
        self._pending_rows.append(
            {"time": round(time.time(), 3), "event": event, **self._identity, **figures}
        )
        del self._pending_rows[:-ROWS_MAX]

    async def write(self) -> None:
        """Write the pending rows."""
        rows = self._pending_rows
        self._pending_rows = []
        if not rows:
            return
        try:
            await asyncio.to_thread(self._append, rows)
        except OSError as error:
            self.failure = str(error)
        else:
            self.failure = None

    def _append(self, rows: list[Figures]) -> None:
        with self._write_lock:
            append(self._directory, rows)


def _names(authors: Iterable[PeerId]) -> list[str]:
    return [peer_text(author) for author in authors][:AUTHORS_MAX]
