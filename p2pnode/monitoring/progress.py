"""How far the members of a swarm are: the small part of a status that is worth polling."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.ledger.status import LedgerStatus
from p2pnode.protocols.records.presence import PresenceStatus
from p2pnode.protocols.records.progress import (
    Agreement,
    MemberProgress,
    ProgressStatus,
    find_agreement,
)
from p2pnode.protocols.wire.identity import peer_text


@dataclass(frozen=True, slots=True, kw_only=True)
class SwarmProgress:
    """The result of `Swarm.progress`.

    Attributes:
        own: What this member has last reported.
        others: The reports of the other members. A member without a report is training.
        online: The ids of the members that are connected, or whose updates are arriving.
        recent: The ids of the members that have shown a sign of life in the last few minutes.
        ledger: Internal. The state of this member's ledger, or None in `models` mode.
        is_paused: True if the user has paused the node, or it is outside its active hours.
    """

    own: MemberProgress
    others: tuple[MemberProgress, ...]
    online: tuple[str, ...]
    recent: tuple[str, ...]
    ledger: LedgerStatus | None
    is_paused: bool

    @property
    def own_entries(self) -> int:
        """The number of ledger entries that this member has published."""
        return 0 if self.ledger is None else self.ledger.own_steps

    def agreement(self, expected: Iterable[str] | None = None) -> Agreement:
        """Find the members that are not done with the same round and model as this member.

        Args:
            expected: The ids of the members to wait for. Defaults to `online`, so a member that is
                alone waits for nobody.

        Returns:
            Their ids. Members that have left or only evaluate are never among them.
        """
        return find_agreement(self.own, self.others, self.online if expected is None else expected)


def collect_progress(core: CoreStatus, own_id: str, *, is_paused: bool = False) -> SwarmProgress:
    """Return the progress that a core's status shows."""
    members = members_by_id(core)
    own = members.pop(own_id, MemberProgress(id=own_id, name=""))
    ledger = core.of(LedgerStatus)
    presence = core.of(PresenceStatus) or PresenceStatus(members=())
    online = {link.peer_id for link in core.peers if link.active}
    if online and ledger is not None:
        online.update(ledger.publishers)
    return SwarmProgress(
        own=own,
        others=tuple(members.values()),
        online=tuple(sorted(online - {own_id})),
        recent=tuple(peer_text(member.peer) for member in presence.members),
        ledger=ledger,
        is_paused=is_paused,
    )


def members_by_id(core: CoreStatus) -> dict[str, MemberProgress]:
    """Return the reports of all members, including this node."""
    status = core.of(ProgressStatus)
    return {member.id: member for member in status.members} if status else {}
