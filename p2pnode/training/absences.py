"""Detect absent members, and keep the shared model from the time they left as a teacher.

A node learns only later that an update was a member's last. So it keeps a *candidate*: a copy of
the shared model that is renewed only once every present member has published again. The candidate
is frozen when a member stops publishing, and becomes the teacher if the member stays away.

There is one candidate and one teacher. When a second member leaves, the newer model replaces the
teacher; distillation has kept the first member's classes in it.

Members are identified by their keys, so a new log does not count as a new member. Time is counted
in local steps, because only steps make a model forget.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence, Set
from typing import Any

from torch import Tensor

from p2pnode.protocols.sparse.model import BaseSparseModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, author_of
from p2pnode.training.distillation import Distiller

SILENT_STEPS = 200  # A member is absent after this many steps of inactivity. Not tuned.
RECONNECT_STEPS = 1000  # Extra time for this node to find its peers after a restart. Not tuned.
RENEWAL_STEPS = 30  # Minimum steps between candidates. Each takes a pass over the model.
TEACHER_AGE_MIN = 300  # A younger model is undertrained, and would hold the swarm back.
ABSENT_MAX = 256  # Beyond this, the members that left first are no longer waited for.


class Absences:
    """Gives a `Distiller` a teacher while at least one member is absent.

    Args:
        model: The shared model.
        distiller: Takes part in the local steps on that model.
    """

    def __init__(self, model: BaseSparseModel, distiller: Distiller) -> None:
        self._model = model
        self._distiller = distiller
        self._present: dict[PeerId, int] = {}  # Each with the step at which it becomes absent.
        self._absent: list[PeerId] = []
        self._distrusted: Set[PeerId] = frozenset()
        self._candidate: Tensor | None = None
        self._candidate_step = 0
        self._unheard: set[PeerId] = set()  # Present members without an update since then.

    @property
    def absent(self) -> tuple[PeerId, ...]:
        """The members for whom the node distills, in the order in which they left."""
        return tuple(self._absent)

    @property
    def teacher(self) -> Mapping[str, Tensor]:
        """The teacher's trainable parameters. Empty while nobody is absent."""
        return self._distiller.teacher_parameters

    def note_entries(self, added: Sequence[EntryRange], retracted: Sequence[EntryRange]) -> None:
        """Record a change of the shared model. A peer's retracted entry discards all copies."""
        self._unheard -= {author_of(entries.log) for entries in added}
        if any(author_of(entries.log) != author_of(self._model.log) for entries in retracted):
            self._discard_copies()

    def distrust(self, members: Set[PeerId]) -> None:
        """Set the banned and ignored members. If any is new, discard all copies of the model."""
        if not members <= self._distrusted:
            self._discard_copies()
        self._distrusted = members
        for member in members:
            self._present.pop(member, None)

    def update(self, peers: Collection[PeerId], steps: int, *, age: int) -> None:
        """Start or stop distilling, before further local steps.

        Args:
            peers: The other members that are publishing now.
            steps: Total number of local optimizer steps so far.
            age: The number of steps that have trained the model, here or on other nodes.
        """
        if self._distiller.is_classifier is False:
            self._discard_copies()
        if not self._distiller.is_classifier:
            return
        for peer in peers:
            if peer not in self._distrusted:
                self._present[peer] = steps + SILENT_STEPS
        self._absent = [member for member in self._absent if member not in self._present]
        leavers = [member for member, deadline in self._present.items() if deadline <= steps]
        for member in leavers:
            del self._present[member]
        if leavers and self._candidate is not None:
            self._absent = [*self._absent, *leavers][-ABSENT_MAX:]
            self._distiller.set_teacher(self._model.split(self._candidate))
        if not self._absent:
            self._distiller.drop_teacher()
        if age >= TEACHER_AGE_MIN:
            self._renew_candidate(steps)

    def _discard_copies(self) -> None:
        self._absent = []
        self._candidate = None
        self._distiller.drop_teacher()

    def _renew_candidate(self, steps: int) -> None:
        self._unheard.intersection_update(self._present)
        is_due = not self._unheard and steps >= self._candidate_step + RENEWAL_STEPS
        if not self._present:
            self._candidate = None
        elif is_due or self._candidate is None:
            self._candidate = (
                self._model.applied_parameters()
            )  # Without updates that are held back.
            self._candidate_step = steps
            self._unheard = set(self._present)

    def state_dict(self) -> dict[str, Any]:
        """Return JSON-serializable state. A checkpoint also needs `teacher`."""
        return {
            "present": [member.hex() for member in self._present],
            "absent": [member.hex() for member in self._absent],
            "distrusted": sorted(member.hex() for member in self._distrusted),
        }

    def load_state_dict(
        self, state: Mapping[str, Any], teacher: Mapping[str, Tensor], steps: int
    ) -> None:
        """Continue from a checkpoint.

        Args:
            state: A value returned by `state_dict`.
            teacher: The teacher's parameters from the same checkpoint, if it has any.
            steps: Total number of local optimizer steps so far.
        """

        def members(key: str) -> list[PeerId]:
            return [PeerId(bytes.fromhex(member)) for member in state[key]]

        self._present = dict.fromkeys(members("present"), steps + RECONNECT_STEPS + SILENT_STEPS)
        self._distrusted = frozenset(members("distrusted"))
        if teacher:
            self._absent = members("absent")
            self._distiller.set_teacher(teacher)
