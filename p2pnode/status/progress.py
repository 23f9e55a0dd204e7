"""How far the members of a run are, and the record of who has trained its model."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import msgspec

from p2pnode.protocols.api.events import Activity
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.records.presence import MemberReport, PresenceStatus
from p2pnode.protocols.records.setup_mode import SetupStatus
from p2pnode.protocols.rounds.planned.pace import LEAD_MAX
from p2pnode.protocols.rounds.planned.status import Contribution, MemberProgress, ProgressStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.quoting import list_names, quote

RUN_ID_DIGITS = 8
LISTED_MAX = 12  # Members in one line.


@dataclass(frozen=True, slots=True, kw_only=True)
class SwarmProgress:
    """The small part of a status that is worth polling.

    Attributes:
        members: This member, and those that have reported any progress.
        online: The ids of the members that are connected, or whose updates are arriving.
        recent: The ids of the members that have reported, and are neither suspected nor gone.
        absent_at: By id, the monotonic time from which a suspected member counts as absent.
        ledger: The state of this member's ledger, or None if it has none.
        refused: The ids of the members whose setup was refused.
        was_refused: True if this member's was, at its last start.
        quorum: See `ProgressStatus`, also for `present`, `is_ending` and `ends_run`.
        is_paused: True if the user has paused the node, or it is outside its active hours.
    """

    members: tuple[MemberProgress, ...]
    online: tuple[str, ...]
    recent: tuple[str, ...]
    ledger: LedgerStatus | None
    is_paused: bool
    refused: tuple[str, ...] = ()
    was_refused: bool = False
    absent_at: dict[str, float] = field(default_factory=dict)
    quorum: int = 0
    present: int = 0
    is_ending: bool = False
    ends_run: bool = False


def collect_progress(core: CoreStatus, own_id: str, *, is_paused: bool = False) -> SwarmProgress:
    """Return the progress that a core's status shows."""
    ledger = core.of(LedgerStatus)
    planned = core.of(ProgressStatus)
    setups = core.of(SetupStatus) or SetupStatus()
    online = {link.peer_id for link in core.peers if link.active}
    if online and ledger is not None:
        online.update(ledger.publishers)
    absent_at = {peer_text(each.peer): each.absent_at for each in reports_of(core)}
    return SwarmProgress(
        members=members_of(core),
        online=tuple(sorted(online - {own_id})),
        recent=tuple(peer for peer, at in absent_at.items() if at == math.inf),
        absent_at={peer: at for peer, at in absent_at.items() if math.isfinite(at)},
        ledger=ledger,
        is_paused=is_paused,
        refused=tuple(member.id for member in setups.refused),
        was_refused=setups.was_refused,
        quorum=planned.quorum if planned else 0,
        present=planned.present if planned else 0,
        is_ending=planned is not None and planned.is_ending,
        ends_run=planned is not None and planned.ends_run,
    )


def reports_of(core: CoreStatus) -> tuple[MemberReport, ...]:
    """Return the other members' reports. A node that shares no status has none."""
    return (core.of(PresenceStatus) or PresenceStatus()).members


def members_of(core: CoreStatus) -> tuple[MemberProgress, ...]:
    """Return the progress of all members, including this node."""
    status = core.of(ProgressStatus)
    return status.members if status else ()


def contributions(members: Sequence[MemberProgress]) -> tuple[Contribution, ...]:
    """Return the members that train with a plan, or have trained in a run that has ended.

    They are ordered by their names.
    """
    has_ended = any(each.has_same_ledger for each in members)
    trainers = [
        each
        for each in members
        if (each.plan or each.has_same_ledger or (has_ended and each.steps))
        and each.activity is not Activity.EVALUATING
    ]
    front = min(1.0, max((each.steps / each.plan for each in trainers if each.plan), default=0.0))
    return tuple(
        Contribution(
            id=each.id,
            name=each.name,
            steps=each.counted_steps,
            dropped_steps=each.dropped_steps,
            missed_steps=each.missed_steps,
            plan=each.plan,
            is_partial=each.counted_steps + 1 < (front - LEAD_MAX) * each.plan,
            is_missing=has_ended and not each.has_same_ledger,
        )
        for each in sorted(trainers, key=lambda each: (each.name, each.id))
    )


def describe_minority(members: Sequence[Contribution]) -> str:
    """Return a warning if the members that have missed the end are enough to have had their own."""
    missing = [member.name for member in members if member.is_missing]
    if not missing or 2 * len(missing) < len(members):
        return ""
    return f"the run has ended without {list_names(missing)}, who may have another model"


def run_metadata(run_id: bytes, members: Sequence[Contribution]) -> dict[str, str]:
    """Return the record of a run for the metadata of a safetensors file."""
    listed = {"members": msgspec.json.encode(members).decode()} if members else {}
    return {"run": run_id.hex(), **listed}


def describe_run(run_id: str, name: str, digest: str, members: Sequence[Contribution]) -> str:
    """Return the last line of a planned run, which is the same for all that have seen its end."""
    run = f"{name!r} ({run_id[:RUN_ID_DIGITS]})" if name else run_id[:RUN_ID_DIGITS]
    listed = [_describe_member(member) for member in members[:LISTED_MAX]]
    if omitted := len(members) - len(listed):
        listed.append(f"and {omitted} more")
    parts = [f"run {run} ended with model {digest}, trained by {', '.join(listed)}"]
    if partial := [member.name for member in members if member.is_partial and member.steps]:
        parts.append(f"{list_names(partial)} took part only partly, and may be partly forgotten")
    if missing := [member.name for member in members if member.is_missing]:
        parts.append(f"{list_names(missing)} missed the end")
    return "; ".join(parts)


def _describe_member(member: Contribution) -> str:
    planned = "" if member.plan in (0, member.steps) else f" of {member.plan:,}"
    dropped = f"; {member.dropped_steps:,} dropped" if member.dropped_steps else ""
    return f"{quote(member.name)} ({member.steps:,}{planned} steps{dropped})"


def describe_distance(distance: float) -> str:
    """Say how far a whole model is from the peers', given `GossipStatus.distance`."""
    if math.isnan(distance):
        return "each member keeps a model of its own"
    if distance == math.inf:
        return "this member keeps its own model: the last one has not come, or fails on its data"
    if not distance:
        return "this member has exactly the last model that was announced"
    return f"this member's weights were {distance:.1%} from its peers' before its last merge"
