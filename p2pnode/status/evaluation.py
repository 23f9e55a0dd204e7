"""How the shared model does on each member's validation data, and on all of it together.

Members evaluate at different moments, and therefore usually different versions of the shared model.
Every record names its version, and the pooled figures state whether they describe a single one.
"""

from collections.abc import Mapping
from dataclasses import dataclass

EVALUATION_LABEL = "evaluation"  # Names these statistics in messages to their owner.


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberEvaluation:
    """One member's latest evaluation, as that member reports it.

    Attributes:
        id: The member's peer id.
        name: Its display name.
        is_local: True for this node.
        count: Its number of validation samples.
        metrics: Any of `loss`, `accuracy`, `f1`, `auc`, `rmse` and `mae`.
        model: A digest of the evaluated weights, or empty if the model is sharded.
        position: How far training had come: the ledger's entries, or the age of a whole model.
        age_s: Seconds since the member first reported this result. Repeating it doesn't renew it.
        is_absent: True if the member has stopped or can't be reached, and has not ended the run.
        is_pooled: False if the result is not current: the member is absent, or its position is too
            far from this node's. It counts anyway if a current result has the same `model`.
        has_plateaued: True if the member is a device or a daemon whose loss has stopped falling.
        evaluates_only: True if the member never trains.
    """

    id: str
    name: str
    is_local: bool = False
    count: int
    metrics: Mapping[str, float]
    model: str
    position: int
    age_s: float = 0.0
    is_absent: bool = False
    is_pooled: bool = True
    has_plateaued: bool = False
    evaluates_only: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PooledEvaluation:
    """The metrics of several members' validation data, as if it were in one place.

    Attributes:
        members: The number of members that are included.
        count: Their number of samples.
        class_count: The samples whose classes the members have disclosed. A member withholds its
            rare classes, and `metrics` then has neither `f1` nor `auc`.
        metrics: As in `MemberEvaluation`.
        is_exact: True if all of these members have evaluated identical weights. Otherwise the
            metrics mix recent versions of the shared model.
    """

    members: int
    count: int
    class_count: int
    metrics: Mapping[str, float]
    is_exact: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class SwarmEvaluation:
    """The evaluations that a node knows of.

    Attributes:
        members: This node first, and then by name.
        pooled: The metrics over all members, or None if no member has a current result.
    """

    members: tuple[MemberEvaluation, ...] = ()
    pooled: PooledEvaluation | None = None

    @property
    def is_complete(self) -> bool:
        """True if the pooled metrics describe one model, on all samples of all these members."""
        if (pooled := self.pooled) is None:
            return False
        has_all_members = pooled.members == len(self.members)
        return pooled.is_exact and has_all_members and not _lacks_classes(pooled)

    @property
    def caveat(self) -> str:
        """Which models and samples the pooled metrics describe. Show it wherever they are shown."""
        if (pooled := self.pooled) is None:
            return "nothing is pooled, because no member has a current score"
        parts = ["one model" if pooled.is_exact else "mixes recent versions of the model"]
        left_out = [member for member in self.members if not member.is_pooled]
        if absent := sum(member.is_absent for member in left_out):
            parts.append(f"without {absent} that {'is' if absent == 1 else 'are'} absent")
        if distant := len(left_out) - absent:
            parts.append(f"without {distant} whose model is much older or newer")
        if _lacks_classes(pooled):
            parts.append("no F1 or AUC, because a member has too few samples of a class")
        return "; ".join(parts)


def _lacks_classes(pooled: PooledEvaluation) -> bool:
    return 0 < pooled.class_count < pooled.count and "f1" not in pooled.metrics
