"""Add up the statistics that the members of a swarm have published."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from p2pnode.ipc.calls import StatisticsRecords
from p2pnode.protocols.records.statistics import Statistics
from p2pnode.protocols.records.statistics_mode import MemberRecord
from p2pnode.protocols.wire.identity import PeerId, peer_text


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberStatistics:
    """One member's latest record. Nobody can verify that its values are true.

    Attributes:
        peer_id: The member's peer id.
        name: The name that the member has chosen.
        is_local: True for this member's own record.
        values: Finite float64 tensors, by name.
        count: The number of samples that were summed.
    """

    peer_id: str
    name: str
    is_local: bool
    values: dict[str, Tensor]
    count: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SwarmStatistics:
    """The records that have reached this member, and their totals.

    Attributes:
        totals: For each name, the float64 sum over the members that have this name.
        count: The sum of the members' counts.
        members: The records in `totals`, by member name, or by peer id if a name is not unique.
        skipped: The members whose records are not in `totals`, each with the reason.
    """

    totals: dict[str, Tensor]
    count: int
    members: dict[str, MemberStatistics]
    skipped: dict[str, str] = field(default_factory=dict)


def to_tensors(statistics: Statistics) -> dict[str, Tensor]:
    """Return the arrays of `statistics` as float64 tensors on the CPU."""
    return {
        array.name: torch.tensor(array.values, dtype=torch.float64, device="cpu").view(array.shape)
        for array in statistics.arrays
    }


def add_up(known: StatisticsRecords) -> SwarmStatistics:
    """Add up the members' records."""
    records = _by_unique_name([_to_member(record, known.local_peer) for record in known.records])
    skipped = {}
    shapes = _expected_shapes(list(records.values()))
    members = {}
    totals: dict[str, Tensor] = {}
    for key, record in records.items():  # Sorted by author, so all members round alike.
        if odd := [name for name, value in record.values.items() if value.shape != shapes[name]]:
            found = tuple(record.values[odd[0]].shape)
            skipped[key] = f"its '{odd[0]}' has shape {found}, not {tuple(shapes[odd[0]])}"
            continue
        members[key] = record
        for name, value in record.values.items():
            totals[name] = totals.get(name, 0.0) + value
    count = sum(record.count for record in members.values())
    return SwarmStatistics(totals=totals, count=count, members=members, skipped=skipped)


def _to_member(record: MemberRecord, local_peer: PeerId) -> MemberStatistics:
    statistics = record.statistics
    return MemberStatistics(
        peer_id=peer_text(record.peer),
        name=record.name,
        is_local=record.peer == local_peer,
        values=to_tensors(statistics),
        count=statistics.count,
    )


def _by_unique_name(records: Sequence[MemberStatistics]) -> dict[str, MemberStatistics]:
    """A name is shorter than a peer id, so no member can take another's key."""
    uses = Counter(record.name for record in records)
    return {
        record.name if record.name and uses[record.name] == 1 else record.peer_id: record
        for record in records
    }


def _expected_shapes(records: Sequence[MemberStatistics]) -> dict[str, torch.Size]:
    """Return this member's shape for each name, or else the most common shape."""
    votes = defaultdict[str, Counter[torch.Size]](Counter)
    for record in records:
        for name, value in record.values.items():
            votes[name][value.shape] += len(records) if record.is_local else 1
    return {name: shapes.most_common(1)[0][0] for name, shapes in votes.items()}
