"""What a member reports about the label check. `status` imports this, and must not load NumPy."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class LabelConflict:
    """Two members, by their peer ids, whose labels differ.

    Attributes:
        member: The one that is outvoted, if either is.
        labels: Pairs of a class of `member`, and the class of `other` that it looks like.
    """

    member: str
    other: str
    labels: tuple[tuple[int, int], ...]
    is_outvoted: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class LabelStatus:
    """What the comparison of class means has found.

    Attributes:
        sees_labels: Whether this member's last window had a summary, or None before the first.
        compared: The number of members in the latest comparison.
        drops_rounds: True while this member does so, because it is outvoted.
    """

    sees_labels: bool | None = None
    compared: int = 0
    conflicts: tuple[LabelConflict, ...] = ()
    drops_rounds: bool = False
