"""Turn the members' records of evaluation sums into a `SwarmEvaluation`.

Records are pooled only if their models are close to the one that this node has evaluated, so that a
member that left early doesn't affect the figures forever.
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
    """One member's statistics over `count` validation samples. See `MemberEvaluation`."""

    id: str
    name: str
    model: str
    position: int
    count: int
    sums: Mapping[str, Sequence[float]]
    activity: Activity = Activity.TRAINING


def pool(records: Sequence[EvaluationRecord], *, local_id: str, position: int) -> SwarmEvaluation:
    """Compute each member's metrics, and the pooled metrics.

    Args:
        records: At most one record per member.
        local_id: This node's peer id.
        position: This node's position in training. It is used if the node has no record.
    """
    records = sorted(records, key=lambda record: (record.id != local_id, record.name, record.id))
    if records and records[0].id == local_id:
        position = records[0].position
    close_models = {record.model for record in records if _is_close(record, position)} - {""}
    included = {
        record.id: record
        for record in records
        if _is_close(record, position) or record.model in close_models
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
            is_pooled=record.id in included,
            has_plateaued=record.activity is Activity.SATISFIED,
            evaluates_only=record.activity is Activity.EVALUATING,
        )
        for record in records
    )
    # In the same order on every node, because the addition of floats is not associative.
    pooled = [included[peer_id] for peer_id in sorted(included)]
    return SwarmEvaluation(members=members, pooled=_add_up(pooled) if pooled else None)


def _is_close(record: EvaluationRecord, position: int) -> bool:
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
