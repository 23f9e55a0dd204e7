"""Find the members whose data the shared model of an open-ended run is forgetting.

A member is *absent* if it stopped publishing while client drift showed that the members' data
differ, and this node has trained on for a while. The clock is this node's step count, so nobody
becomes absent while this node is paused or has finished.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from p2pnode.protocols.api.jobs import Apply, StepsTaken, Terms
from p2pnode.protocols.wire.identity import PeerId, author_of
from p2pnode.protocols.wire.limits import remember

# Members whose training ends within this fraction of the steps are finishing together.
GRACE_FRACTION = 0.15
GRACE_STEPS_MIN = 100
GRACE_STEPS_MAX = 2000
MEMBERS_MAX = 512


@dataclass(slots=True)
class _Member:
    update_step: int  # This node's step count at the member's latest update.
    name: str = ""
    is_absent: bool = False


class Absences:
    """Follows a node's ledger jobs, and applies the rule in the module docstring."""

    def __init__(self) -> None:
        self._members: dict[PeerId, _Member] = {}
        self._steps = 0
        self._drift_step = 0

    @property
    def absent(self) -> dict[PeerId, str]:
        """The absent members, each with its name, which is empty if it was never known."""
        return {peer: member.name for peer, member in self._members.items() if member.is_absent}

    def record_names(self, names: Mapping[PeerId, str]) -> None:
        """Keep these names, because the core drops the name of a member that has left."""
        for peer, member in self._members.items():
            member.name = names.get(peer, member.name)

    def record_updates(self, job: Apply) -> None:
        """Record that the authors of the added entries are publishing."""
        for author in {author_of(entries.log) for entries in job.add} & self._members.keys():
            if self._is_long_after(self._drift_step):
                del self._members[author]
            else:
                self._members[author].update_step = self._steps
                self._members[author].is_absent = False

    def record_round(self, terms: Terms, result: StepsTaken) -> None:
        """Record a round or a part of a round."""
        self._steps = result.steps
        if terms.aggregated is not None:  # Nobody knows who contributes.
            self._members.clear()
        publishing = set(terms.peers)
        if result.drift.shows_different_data:
            self._drift_step = result.steps
            for peer in publishing - self._members.keys():
                remember(self._members, peer, _Member(result.steps), MEMBERS_MAX)
        for peer, member in self._members.items():
            if peer not in publishing and self._is_long_after(member.update_step):
                member.is_absent = True

    def _is_long_after(self, step: int) -> bool:
        grace = min(GRACE_STEPS_MAX, max(GRACE_STEPS_MIN, GRACE_FRACTION * step))
        return self._steps > step + grace
