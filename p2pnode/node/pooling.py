"""Turn the members' records of evaluation sums into a `SwarmEvaluation`.

A record's `about` is a `ModelTag`. Records are pooled only if their models are close to the one
that this node has evaluated, so that a member that left early doesn't affect the figures forever.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pnode.monitoring.evaluation import MemberEvaluation, PooledEvaluation, SwarmEvaluation
from p2pnode.tasks.metric_sums import add_sums, class_samples, compute_metrics

TOPIC = "evaluation"
# Two training positions are close if their ratio is at least this. Not tuned.
POSITION_RATIO_MIN = 2 / 3

_TAG = re.compile(r"([0-9a-f]{0,16}):([0-9]{1,15}):([a-z]{0,8})")


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelTag:
    """Which model a member has evaluated, and whether it trains. See `MemberEvaluation`."""

    model: str
    position: int
    has_plateaued: bool = False
    evaluates_only: bool = False

    @classmethod
    def parse(cls, text: str) -> ModelTag | None:
        """Read a peer's tag, or return None if it is malformed. Unknown flags are ignored."""
        if (match := _TAG.fullmatch(text)) is None:
            return None
        model, position, flags = match.groups()
        return cls(
            model=model,
            position=int(position),
            has_plateaued="p" in flags,
            evaluates_only="e" in flags,
        )

    def __str__(self) -> str:
        flags = "p" * self.has_plateaued + "e" * self.evaluates_only
        return f"{self.model}:{self.position}:{flags}"


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluationRecord:
    """One member's sums over `count` validation samples."""

    id: str
    name: str
    tag: ModelTag
    count: int
    sums: Mapping[str, Sequence[float]]


def pool(records: Sequence[EvaluationRecord], *, local_id: str, position: int) -> SwarmEvaluation:
    """Compute each member's metrics, and the pooled metrics.

    Args:
        records: At most one record per member.
        local_id: This node's peer id.
        position: This node's position in training. It is used if the node has no record.
    """
    records = sorted(records, key=lambda record: (record.id != local_id, record.name, record.id))
    if records and records[0].id == local_id:
        position = records[0].tag.position
    close_models = {record.tag.model for record in records if _is_close(record, position)} - {""}
    included = {
        record.id: record
        for record in records
        if _is_close(record, position) or record.tag.model in close_models
    }
    members = tuple(
        MemberEvaluation(
            id=record.id,
            name=record.name,
            is_local=record.id == local_id,
            count=record.count,
            metrics=compute_metrics(record.sums),
            model=record.tag.model,
            position=record.tag.position,
            is_pooled=record.id in included,
            has_plateaued=record.tag.has_plateaued,
            evaluates_only=record.tag.evaluates_only,
        )
        for record in records
    )
    # In the same order on every node, because the addition of floats is not associative.
    pooled = [included[peer_id] for peer_id in sorted(included)]
    return SwarmEvaluation(members=members, pooled=_add_up(pooled) if pooled else None)


def _is_close(record: EvaluationRecord, position: int) -> bool:
    smaller, larger = sorted((record.tag.position, position))
    return smaller >= POSITION_RATIO_MIN * larger


def _add_up(records: Sequence[EvaluationRecord]) -> PooledEvaluation:
    totals = add_sums([record.sums for record in records])
    models = {record.tag.model for record in records}
    return PooledEvaluation(
        members=len(records),
        count=sum(record.count for record in records),
        class_count=class_samples(totals),
        metrics=compute_metrics(totals),
        is_exact=len(records) == 1 or (len(models) == 1 and "" not in models),
    )
