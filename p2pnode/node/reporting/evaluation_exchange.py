"""Publish a node's evaluations, and pool those of all members."""

import logging
import time
from collections.abc import Callable
from dataclasses import replace

from p2pnode.ipc.messages import Evaluation
from p2pnode.ipc.statistics import StatisticsDisclosure
from p2pnode.node.components import Components
from p2pnode.node.reporting.pooling import EvaluationRecord, pool
from p2pnode.notices import printable
from p2pnode.protocols.api.events import Event, ModelEvaluated
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.scores import NO_SCORES
from p2pnode.status.evaluation import EVALUATION_LABEL, SwarmEvaluation
from p2pnode.status.progress import members_of, reports_of

log = logging.getLogger(__name__)


def _training_position(core: CoreStatus) -> int:
    """Return the ledger's entries, or without a ledger the model's age."""
    ledger = core.of(LedgerStatus)
    return core.age if ledger is None else ledger.entries


def read_evaluation(
    core: CoreStatus, local_id: str, local: EvaluationRecord | None, now: float
) -> SwarmEvaluation:
    """Pool this node's evaluation with those in the other members' reports."""
    members = members_of(core)
    # These leave once the run is over, and the model no longer changes.
    have_ended = {member.id for member in members if member.has_same_ledger}
    records = [
        EvaluationRecord(
            id=peer_text(report.peer),
            name=report.name,
            model=printable(report.evaluation.about),
            position=report.evaluation.position,
            count=report.evaluation.count,
            sums=report.evaluation.to_dict(),
            evaluated_at=report.evaluated_at,
            is_absent=report.absent_at <= now and peer_text(report.peer) not in have_ended,
        )
        for report in reports_of(core)
        if report.evaluation is not None
    ]
    if local is not None:
        records.append(local)
    activities = {member.id: member.activity for member in members}
    records = [replace(each, activity=activities.get(each.id, each.activity)) for each in records]
    return pool(records, local_id=local_id, position=_training_position(core), now=now)


class EvaluationExchange:
    """Publishes one node's evaluations.

    Args:
        parts: The node's components.
        snapshot: Returns the core's status.
        post_event: Passes an event to the core.
    """

    def __init__(
        self,
        parts: Components,
        *,
        snapshot: Callable[[], CoreStatus],
        post_event: Callable[[Event], None],
    ) -> None:
        self._parts = parts
        self._config = parts.config
        self._snapshot = snapshot
        self._post_event = post_event
        self._id = peer_text(parts.identity.peer)
        self._disclosure = StatisticsDisclosure(is_private=parts.ready.is_private, show=log.info)
        self._local: EvaluationRecord | None = None

    def read(self) -> SwarmEvaluation:
        """Return the evaluations of all members."""
        return read_evaluation(self._snapshot(), self._id, self._local, time.monotonic())

    def on_evaluated(self, age: int) -> None:
        """Record and publish the evaluation that has just ended, of a model of this age."""
        metrics = self._parts.jobs.progress.metrics
        assert metrics.evaluation is not None
        self._local = self._to_record(metrics.evaluation)
        if self._config.share_status:
            scores = NO_SCORES if self._parts.ready.is_private else metrics.scores
            sums = self._disclosed_sums()
            self._post_event(ModelEvaluated(age, scores.test_metric, scores.test_loss, sums))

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
            evaluated_at=time.monotonic(),
        )

    def _disclosed_sums(self) -> bytes:
        record = self._local
        if record is None or self._config.mode == "scalars":  # They would be much of its traffic.
            return b""
        statistics = self._disclosure.filter(
            EVALUATION_LABEL, record.sums, count=record.count, about=record.model
        )
        return replace(statistics, position=record.position).encode() if statistics else b""
