"""What a member reports about in-network aggregation."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class AggregationStatus:
    """In-network aggregation, as one member sees it.

    Attributes:
        aggregator: The peer id of the member that polls, or empty while none does.
        members: The number of members that have answered its last polls.
        contributors: Those of them that train.
        round_s: The time between two polls.
    """

    aggregator: str = ""
    members: int = 0
    contributors: int = 0
    round_s: float = 0.0
