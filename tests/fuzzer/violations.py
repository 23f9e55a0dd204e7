"""Records of the invariants that a simulation found violated.

The invariants are listed in ARCHITECTURE.md.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum


class ViolationKind(Enum):
    """What went wrong. Each value is the id of the violated invariant and a name for the cause."""

    NOT_OFFERED = "S1", "not offered"
    BAD_SIGNATURE = "S1", "bad signature"
    WRONG_SIZE = "S1", "wrong size"
    STALE_MODEL = "S1", "stale model"
    NOT_FINITE = "S1", "not finite"
    MERGED_TWICE = "S2", "merged twice"
    APPLIED_TWICE = "S2", "applied twice"
    EQUIVOCATION = "S3", "equivocation"
    LOG_GAP = "S3", "log gap"
    TABLE_OVERFLOW = "S4", "table overflow"
    SUMS_DIVERGED = "S6", "sums diverged"
    WRONG_SUM = "S6", "wrong sum"
    UNKNOWN_ENTRIES = "S6", "unknown entries"
    CHANGED_AFTER_END = "S6", "changed after the end"
    ISOLATED_NODE = "L1", "isolated node"
    SPLIT_OVERLAY = "L1", "split overlay"
    LOST_ENTRIES = "L2", "lost entries"
    LEDGERS_DIFFER = "L2", "ledgers differ"
    MODELS_DIFFER = "L2", "models differ"
    STOPPED_PUBLISHING = "L3", "stopped publishing"
    WAITS_FOREVER = "L3", "waits forever"
    HONEST_PEER_GRAYLISTED = "L4", "honest peer graylisted"

    @property
    def invariant(self) -> str:
        """The id of the invariant, such as "S1"."""
        return self.value[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class InvariantViolation:
    """One violation. A run with any violation has failed.

    Attributes:
        kind: The cause, which implies the invariant.
        time: Virtual time at which it was detected.
        node: The offending node, or None if it concerns the whole swarm.
        detail: A description for the user.
    """

    kind: ViolationKind
    time: float
    node: int | None = None
    detail: str

    def __str__(self) -> str:
        location = "" if self.node is None else f", node {self.node}"
        return f"{self.kind.invariant} at {self.time:.3f} s{location}: {self.detail}"


def format_violations(violations: Sequence[InvariantViolation], omitted: int) -> list[str]:
    """Return one line per violation, and a last line if `omitted` more were only counted."""
    lines = [str(violation) for violation in violations]
    if omitted:
        lines.append(f"and {omitted} more")
    return lines
