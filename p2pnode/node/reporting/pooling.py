"""Turn the members' records of evaluation sums into a `SwarmEvaluation`.

A record is *current* if its member is not absent, and its model is close to the one that this node
has evaluated. Only current records are pooled, and those of exactly the same weights.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pnode.protocols.api.events import Activity
from p2pnode.status.evaluation import MemberEvaluation, PooledEvaluation, SwarmEvaluation
from p2pnode.status.metric_sums import add_sums, class_samples, compute_metrics, pool_metrics

# Two training positions are close if their ratio is at least this.
POSITION_RATIO_MIN = 2 / 3


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluationRecord:
    """One member's statistics over `count` validation samples. See `MemberEvaluation`.

    `evaluated_at` is on the node's monotonic clock.
    """

    id: str
    name: str
    model: str
    position: int
    count: int
    sums: Mapping[str, Sequence[float]]
    evaluated_at: float
    activity: Activity = Activity.TRAINING
    is_absent: bool = False


def pool(
    records: Sequence[EvaluationRecord], *, local_id: str, position: int, now: float
) -> SwarmEvaluation:
    """Compute each member's metrics, and the pooled metrics.

    Args:
        records: At most one record per member.
        local_id: This node's peer id.
        position: This node's position in training. It is used if the node has no record.
        now: The monotonic time.
    """
    records = sorted(records, key=lambda record: (record.id != local_id, record.name, record.id))
    if records and records[0].id == local_id:
        position = records[0].position
    current_models = {record.model for record in records if _is_current(record, position)} - {""}
    included = {
        record.id: record
        for record in records
        if _is_current(record, position) or record.model in current_models
    }
    members = tuple(
        MemberEvaluation(
            id=record.id,
            name=record.name,
            is_local=record.id == local_id,
            count=record.count,
            metrics=compute_metrics(record.sums),
            model=record.model,
            position=record.position,
            age_s=round(max(0.0, now - record.evaluated_at), 1),
            is_absent=record.is_absent,
            is_pooled=record.id in included,
            has_plateaued=record.activity is Activity.SATISFIED,
            evaluates_only=record.activity is Activity.EVALUATING,
        )
        for record in records
    )
    # In the same order on every node, because the addition of floats is not associative.
    pooled = [included[peer_id] for peer_id in sorted(included)]
    return SwarmEvaluation(members=members, pooled=_add_up(pooled) if pooled else None)


def _is_current(record: EvaluationRecord, position: int) -> bool:
    if record.is_absent:
        return False  # The model may have forgotten its data since.
    smaller, larger = sorted((record.position, position))
    return smaller >= POSITION_RATIO_MIN * larger


def _add_up(records: Sequence[EvaluationRecord]) -> PooledEvaluation:
    sums = [record.sums for record in records]
    models = {record.model for record in records}
    return PooledEvaluation(
        members=len(records),
        count=sum(record.count for record in records),
        class_count=class_samples(add_sums(sums)),
        metrics=pool_metrics(sums),
        is_exact=len(records) == 1 or (len(models) == 1 and "" not in models),
    )
