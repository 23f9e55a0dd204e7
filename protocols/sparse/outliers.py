"""Outliers: members whose updates undo what this node learns, such as one that numbers its classes
differently. They are ignored.

Owns that decision. It is this node's alone, needs no vote and sends nothing: ledger and sum stay
the same on all nodes.

1. A node notes for each member whether its recent updates point in the direction of the node's own
   learning.
2. From its 50th step on, it ignores members whose updates point against its own, while those of
   most others agree with it.
3. The node compares the shared model with its own local model on its own data: from time to time,
   and at once if a member sends
nearly the opposite.
4. If the shared model undoes more than half of what the own one has learned, all members are
   ignored whose updates point against
it. If it undoes a tenth, only members that send nearly the opposite are.
5. If no other member is left, the node learns alone, sends nothing, and shows its own model.
6. From time to time it tests the model of all members again, and returns once that no longer undoes
   what it learned. A node that
is alone sends updates for 50 steps before that, or two members that have ignored each other would
never meet again.

Figures were chosen on other seeds than those quoted:
docs/decisions/members-who-work-against-a-node-are-ignored.md.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import median
from typing import Any

from torch import Tensor

from p2pnode.protocols.api.jobs import Ignored
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of

LOOKS_FROM = 50  # steps: earlier, honest members may have more than half undone (measured)
# between two comparisons: so many steps, or a tenth of all
LOOK_STEPS = 25
LOOK_SHARE = 10
PATIENCE = 50  # steps after a member was ignored: the effect of its updates has to be unlearned
# honest members have up to 0.17 undone at Dirichlet 0.1 (measured)
UNDONE_MAX = 0.5
UNDONE_SOME = 0.1
MEMORY = 0.8  # share of the agreement that remains after each update (guess)
# Cosine: a member that sends the opposite has about -0.6, an honest one never below -0.3
# (measured).
OPPOSITE = -0.45
AGAINST = (
    # Cosine of members that are ignored where the shared model undoes half; honest ones have 0.3 in
    # the mean (measured).
    0.05
)
# with 2 attackers of 20 they have -0.24 in the mean, and all honest members more than 0 (measured)
AGREED = 0.15
UNLIKE = 0.6
UPDATES_MIN = 3  # of a member, before it is ignored for their cosine
# comparisons in a row: one alone may be chance; after many, all others are ignored
ALARMS_MIN = 2
ALARMS_MAX = 4
# Until a node tests the model of all members again; twice as long after each test in vain ….
RETURN_STEPS = 500
# … but not longer: a member that fixes its data comes back within the hour (guess).
RETURN_STEPS_MAX = 8000


@dataclass(frozen=True, slots=True)
class Comparison:
    """Accuracies of the node's `own` model and the `common` one on the node's data; NaN if unknown.

    `undone`: the part of what the own model has learned that the common one has lost.
    """

    undone: float
    own: float = math.nan
    common: float = math.nan


@dataclass(slots=True)
class _Agreement:
    """Agreement of a member's recent updates with our learning: their `product`, the `size` of
    both, the number of `updates`.
    """

    product: float = 0.0
    size: float = 0.0
    updates: int = 0

    @property
    def cosine(self) -> float:
        """Cosine of the two: 1 if they agree, and -1 if they are opposite."""
        return self.product / max(self.size, 1e-30)


def _opposite(members: Mapping[PeerId, _Agreement]) -> set[PeerId]:
    """Return the members that send nearly the opposite of what is learned here."""
    return {
        member
        for member, found in members.items()
        if found.updates >= UPDATES_MIN and found.cosine < OPPOSITE
    }


def _unlike(members: Mapping[PeerId, _Agreement]) -> set[PeerId]:
    """Return the members that send some of the opposite, while most others agree with what is
    learned here.
    """
    known = {
        member: found.cosine for member, found in members.items() if found.updates >= UPDATES_MIN
    }
    usual = median(known.values()) if len(known) >= 2 else 0.0
    return {
        member for member, cosine in known.items() if usual > AGREED and cosine < -UNLIKE * usual
    }


class Outliers:
    """Choice of the members whose updates `model` ignores.

    `compare`: tests it with the given parameters against its own.
    """

    def __init__(self, model: SparseModel, compare: Callable[[Tensor], Comparison]) -> None:
        self._model = model
        self._compare = compare
        self._members: dict[PeerId, _Agreement] = {}
        # Updates seen of each log: a sum is sometimes taken apart and rebuilt.
        self._weighed: dict[LogId, int] = {}
        self._steps = 0
        self._look_at = LOOKS_FROM
        self._alarms = 0  # comparisons in a row by which the shared model undoes too much
        self._wait = RETURN_STEPS
        self._return_at = 0
        self._found = Comparison(0.0)  # at the time a member was last ignored
        model.on_update = self._weigh

    @property
    def is_alone(self) -> bool:
        """Return True if all members that send updates are ignored."""
        return bool(self._model.ignored) and self._members.keys() <= self._model.ignored.keys()

    @property
    def is_silent(self) -> bool:
        """Return True if this node sends nothing now."""
        return self.is_alone and self._steps < self._return_at

    @property
    def ignored(self) -> Ignored | None:
        """Ignored members, with the accuracies that led to it; None if there are none."""
        members = tuple(sorted(self._model.ignored))
        return (
            Ignored(members, self.is_alone, self._found.own, self._found.common)
            if members
            else None
        )

    def _weigh(self, entries: EntryRange, places: Tensor, changes: Tensor) -> None:
        member = author_of(entries.log)
        end = entries.first + len(entries.codes) // self._model.width
        if member == author_of(self._model.log) or end <= self._weighed.get(entries.log, 0):
            return
        self._weighed[entries.log] = end
        learned = self._model.beyond(places)
        agreement = self._members.setdefault(member, _Agreement())
        agreement.product = MEMORY * agreement.product + float(learned @ changes)
        agreement.size = MEMORY * agreement.size + float(learned.norm() * changes.norm())
        agreement.updates += 1

    def look(self, steps: int) -> None:
        """Decide which members to ignore.

        Call it after local steps, before their updates. `steps`: all local steps so far.
        """
        self._steps = steps
        model = self._model
        others = {
            member: found for member, found in self._members.items() if member not in model.ignored
        }
        if steps < LOOKS_FROM:
            return
        opposite = _opposite(others)
        unlike = _unlike(others)
        is_due = steps >= self._look_at
        against = set[PeerId]()
        if others and (opposite or unlike or is_due):
            found = self._compare(model.common())
            against = self._against(others, opposite, found.undone, is_due=is_due)
            if is_due:
                self._look_at = steps + max(LOOK_STEPS, steps // LOOK_SHARE)
        if against := against | unlike:
            self._found = found
            self._alarms = 0
            model.ignore(against)
            self._look_at = steps + PATIENCE
            self._return_at = steps + self._wait
        elif model.ignored and steps >= self._return_at + PATIENCE:
            self._test_return(steps)

    def _against(
        self,
        others: Mapping[PeerId, _Agreement],
        opposite: set[PeerId],
        undone: float,
        *,
        is_due: bool,
    ) -> set[PeerId]:
        """Return the members to ignore.

        `is_due`: the comparison was due, not only caused by the members that are `opposite`.
        """
        if is_due:
            # Worse than untrained: no chance.
            self._alarms = self._alarms + 1 + (undone > 1) if undone > UNDONE_MAX else 0
        if not is_due or self._alarms < ALARMS_MIN:
            return opposite if undone > UNDONE_SOME else set()
        against = {member for member, found in others.items() if found.cosine < AGAINST}
        # This node's data are unlike those of all others.
        is_odd = 2 * len(against) > len(others) or self._alarms > ALARMS_MAX
        return {*others} if is_odd else against

    def _test_return(self, steps: int) -> None:
        self._wait = min(2 * self._wait, RETURN_STEPS_MAX)
        self._return_at = steps + self._wait
        if self._compare(self._model.everybodys()).undone <= UNDONE_MAX:
            self._model.ignore_nobody()
            self._members = {}

    @contextmanager
    def publishing(self) -> Iterator[None]:
        """Prepare the model for its updates, made inside the `with` block.

        While the node is alone, its updates contain the whole difference to the model of all
        members.
        """
        if not self.is_alone:
            yield
            return
        local = self._model.local.clone()
        self._model.apart = None
        try:
            yield
        finally:
            self._model.local.copy_(local)
            self._model.go_own_way()

    def position(self) -> Mapping[str, Any]:
        """Return the state for a later process, as JSON."""
        found = [
            None if math.isnan(value) else value for value in (self._found.own, self._found.common)
        ]
        return {
            "ignored": [member.hex() for member in self._model.ignored],
            "wait": self._wait,
            "found": found,
        }

    def resume(self, saved: Mapping[str, Any], local: Tensor) -> None:
        """Restore `saved` and the local model of an earlier process, if that ignored members."""
        if members := [PeerId(bytes.fromhex(member)) for member in saved.get("ignored", ())]:
            own, common = (math.nan if value is None else float(value) for value in saved["found"])
            self._wait = int(saved["wait"])
            self._found = Comparison(0.0, own, common)
            self._model.local.copy_(local)
            self._model.ignore(members)
            self._model.go_own_way()
            self._members = {member: _Agreement() for member in members}
