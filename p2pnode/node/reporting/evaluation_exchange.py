"""Publish a daemon's evaluations, read those of all members, and idle or stop on a plateau.

A training loop publishes its evaluations itself, and decides when it stops. Nothing here acts on a
private node's losses.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from dataclasses import replace

from p2pnode.config.config import CUSTOM_LOOP
from p2pnode.config.swarm_mode import AUTO
from p2pnode.node.components import Components
from p2pnode.node.reporting.early_stopping import EarlyStopping
from p2pnode.node.reporting.pooling import EvaluationRecord, pool
from p2pnode.notices import printable
from p2pnode.protocols.api.events import Activity, ActivityChanged
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.records.statistics_mode import StatisticsStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.status.evaluation import EVALUATION_TOPIC, SwarmEvaluation
from p2pnode.status.progress import collect_progress, members_of

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.5
# Every member receives every record, so a larger swarm publishes less often. Not tuned.
MEMBERS_PER_INTERVAL = 8
# Before it stops, an idle node waits for the members' evaluations of the final model. Not tuned.
LINGER_S_MIN = 3.0
LINGER_S_MAX = 30.0


def training_position(core: CoreStatus) -> int:
    """Return the ledger's entries, or without a ledger the model's age."""
    ledger = core.of(LedgerStatus)
    return core.age if ledger is None else ledger.entries


def read_evaluation(
    core: CoreStatus, local_id: str, local: EvaluationRecord | None
) -> SwarmEvaluation:
    """Pool the published records. `local` replaces this node's, which may be older."""
    statistics = core.of(StatisticsStatus)
    records = {
        peer_text(record.peer): EvaluationRecord(
            id=peer_text(record.peer),
            name=record.name,
            model=printable(record.statistics.about),
            position=record.statistics.position,
            count=record.statistics.count,
            sums=record.statistics.to_dict(),
        )
        for record in (statistics.of_topic(EVALUATION_TOPIC) if statistics else ())
    }
    if local is not None:
        records[local_id] = local
    for member in members_of(core):
        if member.id in records:
            records[member.id] = replace(records[member.id], activity=member.activity)
    return pool(list(records.values()), local_id=local_id, position=training_position(core))


class EvaluationExchange:
    """Publishes one node's evaluations, and idles or stops the node on a plateau.

    Args:
        parts: The node's components.
        snapshot: Returns the core's status.
        publish: Publishes a record of this node.
        report: Publishes whether this node is satisfied.
        on_idle_changed: Called after `is_idle` has changed.
        stop: Stops the node.

    Attributes:
        is_idle: True if the node should take no steps, because of a plateau.
    """

    def __init__(
        self,
        parts: Components,
        *,
        snapshot: Callable[[], CoreStatus],
        publish: Callable[[EvaluationRecord], object],
        report: Callable[[ActivityChanged], None],
        on_idle_changed: Callable[[], None],
        stop: Callable[[], None],
    ) -> None:
        config = parts.config
        self._parts = parts
        self._config = config
        self._snapshot = snapshot
        self._publish = publish
        self._report = report
        self._on_idle_changed = on_idle_changed
        self._stop = stop
        self._id = peer_text(parts.identity.peer)
        # A record would be much of the traffic of `scalars` mode.
        self._publishes = config.share_status and config.mode != "scalars"
        self._local: EvaluationRecord | None = None
        self._published: EvaluationRecord | None = None
        self._publish_at = 0.0
        self._has_met_partner = False
        self._is_satisfied = False
        self._idle_since = math.inf
        self._stopping: EarlyStopping | None = None
        if _may_idle(parts):
            self._stopping = EarlyStopping(config.patience_steps, steps=self._steps)
        self.is_idle = False

    def read(self) -> SwarmEvaluation:
        """Return the evaluations of all members."""
        return read_evaluation(self._snapshot(), self._id, self._local)

    def on_evaluated(self) -> None:
        """Record the evaluation that has just ended."""
        result = self._parts.jobs.progress.metrics.evaluation
        if result is None or not result.sums:
            return
        self._local = EvaluationRecord(
            id=self._id,
            name=self._parts.info.name,
            model=result.model,
            position=training_position(self._snapshot()),
            count=result.samples,
            sums=dict(result.sums),
        )
        if self._stopping is not None:
            self._stopping.on_evaluated(self.read(), steps=self._steps)
        self._check()

    def needs_evaluation(self) -> bool:
        """Return True if the patience calls for an evaluation before the regular one."""
        return self._stopping is not None and self._stopping.needs_evaluation(self._steps)

    async def run(self) -> None:
        """Track peers' evaluations and publish deferred records, until canceled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            self._check()

    @property
    def _steps(self) -> int:
        """Count only published steps, because other steps can't improve the shared model."""
        if self._config.mode_spec.exchanges_models:
            return self._snapshot().steps
        jobs = self._parts.jobs.ledger_jobs
        return jobs.steps - jobs.withheld_steps

    def _check(self) -> None:
        self._publish_if_due()
        if self._stopping is None:
            return
        progress = collect_progress(self._snapshot(), self._id)
        ledger = progress.ledger
        if progress.online or (ledger is not None and ledger.updates):
            self._has_met_partner = True
        if self._has_met_partner and self._config.on_plateau == AUTO:
            self._stopping = None
            self._set_idle(False)
            return
        has_plateaued = self._stopping.has_plateaued
        self._set_idle(has_plateaued and not progress.is_anyone_training)
        is_satisfied = has_plateaued and self._config.on_plateau != AUTO
        if is_satisfied != self._is_satisfied:
            self._is_satisfied = is_satisfied
            self._report(ActivityChanged(Activity.SATISFIED if is_satisfied else Activity.TRAINING))
        if self._config.on_plateau == "stop" and self._has_met_partner:
            self._stop_if_settled()

    def _publish_if_due(self) -> None:
        record = self._local
        if record is None or record == self._published or not self._publishes:
            return
        now = time.monotonic()
        if now >= self._publish_at:
            self._published = record
            members = len(self.read().members)
            self._publish_at = now + self._config.evaluate_every_s * members / MEMBERS_PER_INTERVAL
            self._publish(record)

    def _set_idle(self, is_idle: bool) -> None:
        if is_idle == self.is_idle:
            return
        self.is_idle = is_idle
        self._idle_since = time.monotonic() if is_idle else math.inf
        if is_idle:
            log.info(
                "the validation loss no longer improves, so training idles until a member joins "
                "(see the setting on_plateau)"
            )
        else:
            log.info("training resumes, because a member has joined or the loss improves again")
        self._on_idle_changed()

    def _stop_if_settled(self) -> None:
        idle_s = time.monotonic() - self._idle_since
        if idle_s < LINGER_S_MIN:
            return
        pooled = self.read().pooled
        if idle_s >= LINGER_S_MAX or (pooled is not None and pooled.is_exact):
            log.info("stopping, because the pooled validation loss no longer improves")
            self._stopping = None
            self._stop()


def _may_idle(parts: Components) -> bool:
    config = parts.config
    if config.on_plateau == "continue" or config.evaluate_only or config.steps:
        return False
    has_own_rule = config.task == CUSTOM_LOOP or parts.intake is not None
    is_possible = not has_own_rule and not parts.ready.is_private
    if config.on_plateau == AUTO:
        return is_possible and config.mode == "sparse" and parts.ready.may_idle
    return is_possible
