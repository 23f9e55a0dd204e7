"""Find the member of a planned run whose labels are in another order; see `class_means`.

Each member publishes a summary for each tenth of its plan, a *window*. Features change with the
model, so only summaries of one window are compared. Every member compares all pairs, and so reaches
the same result.

An outvoted member drops its own rounds, until the conflict ends or a person accepts. Nobody ignores
another's updates, so all still hold one model. A wrong majority, or two liars, can outvote an
honest member.

Without a majority, or with shared gradients, dropping rounds is no remedy. A conflict that shows in
two windows in a row is then *disputed*, and the member stops.
"""

import math
from collections import defaultdict
from dataclasses import dataclass
from itertools import combinations
from typing import Annotated, ClassVar

from p2pnode.protocols.api.effects import LabelsDisputed
from p2pnode.protocols.api.events import AcceptChange, Event, StepsTaken
from p2pnode.protocols.api.jobs import LABEL_WINDOWS, ClassMeans, LabelCheck
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.records.class_means import (
    SUMMARY_BYTES_MAX,
    Mismatch,
    decode_summary,
    find_mismatches,
    find_outvoted,
)
from p2pnode.protocols.records.label_status import LabelConflict, LabelStatus
from p2pnode.protocols.records.store import RecordStore, RecordType
from p2pnode.protocols.wire.fields import Cap, RecordDecoder, malformed
from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.protocols.wire.messages import RecordKind

MEMBERS_MAX = 32  # Comparisons grow with its square.
# The second-clearest mismatch of two members begins a conflict at the first ratio, and ends it
# below the second; see docs/design/learning.md.
CONFLICT_RATIO = 2.0
LASTING_RATIO = 1.5
SLOTS = 3  # Members pass from one window to the next at different times.

Pair = tuple[PeerId, PeerId]


@dataclass(frozen=True, slots=True)
class LabelRecord:
    """A member's summary of one window."""

    author: PeerId
    window: Annotated[int, Cap(LABEL_WINDOWS)]
    summary: Annotated[bytes, Cap(SUMMARY_BYTES_MAX)]

    @property
    def slot(self) -> bytes:
        """See `Record`."""
        return bytes([self.window % SLOTS])

    @property
    def number(self) -> int:
        """See `Record`. A window is never revised, so a member can cause only few comparisons."""
        return self.window


LABELS = RecordType(
    kind=RecordKind.LABELS,
    decoder=RecordDecoder(LabelRecord),
    capacity=lambda limits: SLOTS * MEMBERS_MAX,
    per_answer=2 * MEMBERS_MAX,
)


@dataclass(frozen=True, slots=True)
class LabelSettings:
    """This node's part in the check. It always compares the others' summaries.

    Attributes:
        summarizes: False if it sends nothing, and never drops a round.
        may_drop: False if an outvoted member only warns, because all share their gradients.
    """

    mode: ClassVar[str] = "labels"

    summarizes: bool = True
    may_drop: bool = True


class LabelMode(RecordStore[LabelRecord]):
    """Applies the rules in the module docstring, and writes `ModelState.label_check`."""

    events: frozenset[type] = frozenset({StepsTaken, AcceptChange})

    def __init__(self, settings: LabelSettings, context: ModeContext) -> None:
        super().__init__(LABELS, context)
        self._settings = settings
        self._model = context.model
        self._sees_labels: bool | None = None
        self._is_accepted = False
        self._has_announced = False
        self._first_window = math.inf  # That was published in this start.
        self._window_max = LABEL_WINDOWS  # A later one is false, because members keep pace.
        self._compared: list[LabelRecord] = []
        self._conflicts: dict[Pair, list[Mismatch]] = {}
        self._outvoted: set[PeerId] = set()
        self._disputed_since = math.inf  # A window.
        self._state_check()

    def on_event(self, event: Event, turn: Turn) -> None:
        """Publish this member's summary, or record that a person has accepted its labels."""
        match event:
            case StepsTaken(steps=steps, class_means=means) if plan := self._model.pace.plan:
                self._window_max = 1 + LABEL_WINDOWS * steps // plan
                if means is not None and self._summarizes:
                    self._publish(means, turn.now)
            case AcceptChange():
                self._is_accepted |= self._me in self._outvoted or self._disputed_since < math.inf
        self._announce_check(turn)

    def _publish(self, means: ClassMeans, now: float) -> None:
        self._sees_labels = bool(means.summary)
        is_new = all(each.window < means.window for each in self.records_of(self._me))
        if means.summary and is_new:
            self._first_window = min(self._first_window, means.window)
            self.publish(LabelRecord(self._me, means.window, means.summary), now)
        self._compare()

    def accepts(self, record: LabelRecord) -> bool:
        try:
            decode_summary(record.summary)
        except ValueError as error:
            raise malformed(f"invalid class means: {error}") from None
        return True

    def on_received(self, record: LabelRecord, turn: Turn) -> None:
        self._compare()
        self._announce_check(turn)

    def forget(self, author: PeerId) -> None:
        super().forget(author)
        self._judge([record for record in self._compared if record.author != author])
        self._state_check()

    @property
    def _summarizes(self) -> bool:
        return self._settings.summarizes and self._model.pace.members <= MEMBERS_MAX

    def _announce_check(self, turn: Turn) -> None:
        self._state_check()
        is_disputed = self._model.label_check is LabelCheck.DISPUTED
        if is_disputed and not self._has_announced:
            turn.add(LabelsDisputed())
        self._has_announced = is_disputed

    def _state_check(self) -> None:
        check = LabelCheck.ON if self._summarizes else LabelCheck.OFF
        if self._is_disputed:
            check = LabelCheck.DISPUTED
        self._model.label_check = LabelCheck.OUTVOTED if self._must_drop else check

    @property
    def _is_disputed(self) -> bool:
        first = max(self._disputed_since, self._first_window)
        return not self._is_accepted and any(each.window > first for each in self._compared)

    @property
    def _must_drop(self) -> bool:
        if self._me not in self._outvoted or self._is_accepted or not self._settings.may_drop:
            return False
        # A summary from before a restart says nothing, because the labels may be corrected now.
        return self._compared[0].window >= self._first_window

    # The comparison

    def _compare(self) -> None:
        """Judge the latest complete window. In part of one, a minority may look like a majority."""
        windows = defaultdict[int, list[LabelRecord]](list)
        for author in sorted(self.table):
            for record in self.records_of(author):
                if record.window <= self._window_max:
                    windows[record.window].append(record)
        ahead = set[PeerId]()
        for window, records in sorted(windows.items(), reverse=True):
            authors = {record.author for record in records}
            # A member that is ahead may have replaced its summary, which must not end a conflict.
            is_passed = bool(ahead) and ahead <= authors
            ahead |= authors
            if len(records) > 1 and (is_passed or len(records) >= self._model.pace.members):
                is_older = bool(self._compared) and window < self._compared[0].window
                if records != self._compared and not is_older:
                    self._judge(records)
                return

    def _judge(self, records: list[LabelRecord]) -> None:
        summaries = {record.author: decode_summary(record.summary) for record in records}
        conflicts = {}
        opponents = defaultdict[PeerId, set[PeerId]](set)
        for pair in combinations(summaries, 2):
            first, second = pair
            mismatches = find_mismatches(summaries[first], summaries[second])
            ratio = mismatches[1].ratio if len(mismatches) > 1 else 0.0
            ratio_min = LASTING_RATIO if pair in self._conflicts else CONFLICT_RATIO
            if ratio >= ratio_min:
                conflicts[pair] = [each for each in mismatches if each.ratio >= ratio_min]
                opponents[first].add(second)
                opponents[second].add(first)
        self._compared = records
        self._conflicts = conflicts
        members = self._model.pace.members
        # A tie must not look like a majority just because a member's summary is missing.
        self._outvoted = {
            peer
            for peer in find_outvoted(opponents)
            if len(records) >= members or 2 * len(opponents[peer]) > members
        }
        is_disputed = any(other not in self._outvoted for other in opponents.get(self._me, ()))
        if is_disputed and len(records) >= members:
            self._disputed_since = min(self._disputed_since, records[0].window)
        else:
            self._disputed_since = math.inf

    def status(self) -> LabelStatus:
        """Return the conflicts."""
        conflicts = [self._describe(pair, found) for pair, found in self._conflicts.items()]
        return LabelStatus(
            sees_labels=self._sees_labels,
            compared=len(self._compared),
            conflicts=tuple(conflicts),
            drops_rounds=self._model.label_check is LabelCheck.OUTVOTED,
        )

    def _describe(self, pair: Pair, mismatches: list[Mismatch]) -> LabelConflict:
        member, other = pair
        labels = [(each.label, each.other_label) for each in mismatches]
        if other in self._outvoted:
            member, other = other, member
            labels = [(second, first) for first, second in labels]
        return LabelConflict(
            member=peer_text(member),
            other=peer_text(other),
            labels=tuple(sorted(labels)),
            is_outvoted=member in self._outvoted,
        )
