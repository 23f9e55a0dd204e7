"""Publish a node's evaluations, pool those of all members, and idle on a plateau while alone.

A training loop decides by itself when it stops. Nothing here acts on a private node's losses.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace

from p2pnode.config.config import CUSTOM_LOOP
from p2pnode.ipc.messages import Evaluation
from p2pnode.ipc.statistics import StatisticsDisclosure
from p2pnode.node.components import Components
from p2pnode.node.plateau import PlateauDetector
from p2pnode.node.reporting.pooling import EvaluationRecord, pool
from p2pnode.notices import printable
from p2pnode.protocols.api.events import Event, ModelEvaluated
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.scores import NO_SCORES
from p2pnode.status.evaluation import EVALUATION_LABEL, SwarmEvaluation
from p2pnode.status.metric_sums import compute_metrics
from p2pnode.status.progress import collect_progress, members_of, reports_of

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.5
PATIENCE_STEPS_MIN = 1000  # Lower bound on the patience. Not tuned.
EVALUATIONS_PER_PATIENCE = 4  # A fast model would otherwise overfit between two evaluations.


def _training_position(core: CoreStatus) -> int:
    """Return the ledger's entries, or without a ledger the model's age."""
    ledger = core.of(LedgerStatus)
    return core.age if ledger is None else ledger.entries


def read_evaluation(
    core: CoreStatus, local_id: str, local: EvaluationRecord | None
) -> SwarmEvaluation:
    """Pool this node's evaluation with those in the other members' reports."""
    records = [
        EvaluationRecord(
            id=peer_text(report.peer),
            name=report.name,
            model=printable(report.evaluation.about),
            position=report.evaluation.position,
            count=report.evaluation.count,
            sums=report.evaluation.to_dict(),
        )
        for report in reports_of(core)
        if report.evaluation is not None
    ]
    if local is not None:
        records.append(local)
    activities = {member.id: member.activity for member in members_of(core)}
    records = [replace(each, activity=activities.get(each.id, each.activity)) for each in records]
    return pool(records, local_id=local_id, position=_training_position(core))


class EvaluationExchange:
    """Publishes one node's evaluations, and idles the node on a plateau until it has a partner.

    Args:
        parts: The node's components.
        snapshot: Returns the core's status.
        post_event: Passes an event to the core.
        on_idle_changed: Called after `is_idle` has changed.

    Attributes:
        is_idle: True if the node should take no steps, because of a plateau.
    """

    def __init__(
        self,
        parts: Components,
        *,
        snapshot: Callable[[], CoreStatus],
        post_event: Callable[[Event], None],
        on_idle_changed: Callable[[], None],
    ) -> None:
        self._parts = parts
        self._config = parts.config
        self._snapshot = snapshot
        self._post_event = post_event
        self._on_idle_changed = on_idle_changed
        self._id = peer_text(parts.identity.peer)
        self._disclosure = StatisticsDisclosure(is_private=parts.ready.is_private, show=log.info)
        self._local: EvaluationRecord | None = None
        self._plateau: PlateauDetector | None = None  # None if the node may not idle.
        self._evaluated_step = 0
        if _may_idle(parts):
            self._plateau = PlateauDetector(self._steps, patience_steps_min=PATIENCE_STEPS_MIN)
            self._evaluated_step = self._steps
        self.is_idle = False

    def read(self) -> SwarmEvaluation:
        """Return the evaluations of all members."""
        return read_evaluation(self._snapshot(), self._id, self._local)

    def on_evaluated(self, age: int) -> None:
        """Record and publish the evaluation that has just ended, of a model of this age."""
        metrics = self._parts.jobs.progress.metrics
        assert metrics.evaluation is not None
        self._local = self._to_record(metrics.evaluation)
        if self._config.share_status:
            scores = NO_SCORES if self._parts.ready.is_private else metrics.scores
            sums = self._disclosed_sums()
            self._post_event(ModelEvaluated(age, scores.test_metric, scores.test_loss, sums))
        self._check_partners()
        self._check_loss()

    def _to_record(self, result: Evaluation) -> EvaluationRecord | None:
        if not result.sums:
            return None
        last = self._local
        if last is not None and (last.model, last.sums) == (result.model, dict(result.sums)):
            return last  # A loop repeats its last result, which is still of that position.
        return EvaluationRecord(
            id=self._id,
            name=self._parts.info.name,
            model=result.model,
            position=_training_position(self._snapshot()),
            count=result.samples,
            sums=dict(result.sums),
        )

    def _disclosed_sums(self) -> bytes:
        record = self._local
        if record is None or self._config.mode == "scalars":  # They would be much of its traffic.
            return b""
        statistics = self._disclosure.filter(
            EVALUATION_LABEL, record.sums, count=record.count, about=record.model
        )
        return replace(statistics, position=record.position).encode() if statistics else b""

    def needs_evaluation(self) -> bool:
        """Return True if the patience calls for an evaluation before the regular one."""
        if self._plateau is None or self.is_idle:
            return False
        interval = self._plateau.patience(self._steps) // EVALUATIONS_PER_PATIENCE
        return self._steps - self._evaluated_step >= interval

    async def run(self) -> None:
        """Follow the other members, until this node can no longer idle."""
        while self._plateau is not None:
            await asyncio.sleep(CHECK_INTERVAL_S)
            self._check_partners()

    @property
    def _steps(self) -> int:
        """Count only published steps, because other steps can't improve the shared model."""
        jobs = self._parts.jobs.ledger_jobs
        return jobs.steps - jobs.withheld_steps

    def _check_partners(self) -> None:
        if self._plateau is None:
            return
        progress = collect_progress(self._snapshot(), self._id)
        ledger = progress.ledger
        if progress.online or (ledger is not None and ledger.updates):
            self._plateau = None
            self._set_idle(False)

    def _check_loss(self) -> None:
        if self._plateau is None or self._local is None:
            return
        self._evaluated_step = self._steps
        loss = compute_metrics(self._local.sums).get("loss")
        if loss is not None:
            is_improving = self._plateau.update(loss=loss, steps=self._steps)
            self._set_idle(not is_improving)

    def _set_idle(self, is_idle: bool) -> None:
        if is_idle == self.is_idle:
            return
        self.is_idle = is_idle
        if is_idle:
            log.info(
                "the validation loss no longer improves, so training idles until a member joins "
                "(see the setting sparse.on_plateau)"
            )
        else:
            log.info("training resumes, because a member has joined or the loss improves again")
        self._on_idle_changed()


def _may_idle(parts: Components) -> bool:
    config = parts.config
    if config.on_plateau == "continue" or config.evaluate_only or config.steps:
        return False
    has_own_rule = config.task == CUSTOM_LOOP or parts.intake is not None
    is_possible = not has_own_rule and not parts.ready.is_private
    return is_possible and config.mode == "sparse" and parts.ready.may_idle
