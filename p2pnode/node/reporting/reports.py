"""A node's figures after each evaluation, for `Node.reports`, metric sinks and the history."""

import asyncio
import re
import time
import zlib
from collections.abc import AsyncIterator, Container
from dataclasses import asdict
from typing import Any

from p2pnode.config.config import CUSTOM_LOOP
from p2pnode.node.components import Components
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.status.measurements import REPORTED_PREFIX
from p2pnode.status.node import NodeReport
from p2pnode.status.progress import reports_of

MAX_QUEUED_REPORTS = 16  # Per subscriber. The oldest are dropped first.


class ReportStream:
    """Broadcasts reports. A slow subscriber delays nothing; it misses the oldest reports."""

    def __init__(self) -> None:
        self._queues: set[asyncio.Queue[NodeReport | None]] = set()

    def publish(self, report: NodeReport | None) -> None:
        """Send `report` to every subscriber. None ends their iterations."""
        for queue in self._queues:
            if queue.full():
                queue.get_nowait()
            queue.put_nowait(report)

    async def listen(self) -> AsyncIterator[NodeReport]:
        """Yield the reports that are published from now on."""
        queue: asyncio.Queue[NodeReport | None] = asyncio.Queue(MAX_QUEUED_REPORTS)
        self._queues.add(queue)
        try:
            while (report := await queue.get()) is not None:
                yield report
        finally:
            self._queues.discard(queue)


def collect_report(parts: Components, uptime_s: float) -> NodeReport:
    """Return a node's current figures."""
    now = time.monotonic()
    core = parts.core.status(now)
    ledger = core.of(LedgerStatus)
    if ledger is None:
        age = core.age
        steps = core.steps
        merges = (core.of(GossipStatus) or GossipStatus()).merges
    else:
        steps = parts.jobs.ledger_jobs.steps
        age = steps + ledger.updates
        merges = parts.jobs.ledger_jobs.merges
    metrics = parts.jobs.progress.metrics
    # The rounds of a loop that reports no loss have a loss of 0.
    lacks_loss = parts.config.task == CUSTOM_LOOP and metrics.train_loss == 0
    is_accuracy = parts.ready.is_share
    traffic = parts.transport.total
    return NodeReport(
        age=age,
        steps=steps,
        merges=merges,
        peers=core.active_count,
        members_absent=sum(member.absent_at <= now for member in reports_of(core)),
        train_loss=None if lacks_loss else metrics.train_loss,
        test_loss=metrics.scores.test_loss,
        test_metric=metrics.scores.test_metric,
        alone_metric=metrics.scores.alone_metric,
        test_accuracy=metrics.scores.test_metric if is_accuracy else None,
        alone_accuracy=metrics.scores.alone_metric if is_accuracy else None,
        samples_per_second=metrics.samples_per_second,
        bytes_sent=traffic.bytes_sent,
        bytes_received=traffic.bytes_received,
        uptime_s=round(uptime_s, 3),
        ledger_entries=None if ledger is None else ledger.entries,
    )


def measurements(parts: Components, report: NodeReport, errors: int) -> dict[str, float]:
    """Return the values for metric sinks: the known figures of `report`, and failure counts."""
    known = {name: value for name, value in asdict(report).items() if value is not None}
    core = parts.core.status(time.monotonic())
    gossip = core.of(GossipStatus) or GossipStatus()
    if (ledger := core.of(LedgerStatus)) is not None:
        known["participants"] = ledger.participants
        known["compactions"] = ledger.compactions
        known["adoptions"] = ledger.adoptions
    for name, value in parts.jobs.progress.metrics.reported.items():
        if value is not None:
            known[_sink_name(name, taken=known)] = value
    return {
        **known,
        "merges_refused": gossip.merges_refused,
        "errors": errors,
        "trainer_restarts": parts.trainer.restarts,
    }


def _sink_name(name: str, *, taken: Container[str]) -> str:
    """Return a name of its own for a reported metric, in characters that all sinks accept."""
    plain = REPORTED_PREFIX + re.sub(r"\W", "_", name, flags=re.ASCII)
    if name.isascii() and plain not in taken:
        return plain
    return f"{plain}_{zlib.crc32(name.encode()):08x}"


def history_figures(parts: Components, report: NodeReport) -> dict[str, Any]:
    """Return the values for a row of the node's history (docs/how-to/monitoring.md)."""
    core = parts.core.status(time.monotonic())
    gossip = core.of(GossipStatus) or GossipStatus()
    return {
        "age": report.age or report.ledger_entries or 0,  # `scalars` mode counts only entries.
        "steps": report.steps,
        "plan": parts.config.steps or None,
        "train_loss": report.train_loss,
        "test_loss": report.test_loss,
        "metrics": _history_metrics(parts, report),
        "alone": {parts.ready.metric: report.alone_metric},
        "merges": report.merges,
        "merges_refused": gossip.merges_refused,
        "bytes_sent": report.bytes_sent,
        "bytes_received": report.bytes_received,
        "peers": report.peers,
        "members_absent": report.members_absent,
    }


def _history_metrics(parts: Components, report: NodeReport) -> dict[str, float | None]:
    """Return the metrics by name. The first is the one that plots show by default."""
    reported = parts.jobs.progress.metrics.reported
    if reported and report.test_metric is None:
        return dict(reported)
    main = parts.ready.metric
    others = {name: value for name, value in reported.items() if name != main}
    return {main: report.test_metric, **others}


def has_training(core: CoreStatus) -> bool:
    """Return False while the shared model is the run's initial weights."""
    ledger = core.of(LedgerStatus)
    return bool(ledger.entries if ledger else core.age)
