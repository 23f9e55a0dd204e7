"""Answer the question "are we all done, with the same model?"

Each member publishes one record: what it does, and with which model. `find_agreement` compares
these records. It serves the end of a training loop, a daemon's plateau, and rounds in lock step.
Nobody can verify a record, so a caller must limit the time for which it waits.

A member without a record is training. So a swarm in which nobody has finished sends nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated, ClassVar

from p2pnode.protocols.api.events import Activity, Event, ProgressChanged
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.records.store import NAME_BYTES_MAX, VERSION_MAX, RecordStore, RecordType
from p2pnode.protocols.wire.fields import Cap, RecordDecoder
from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.protocols.wire.messages import RecordKind, truncate_text

MODEL_BYTES_MAX = 32
DETAIL_BYTES_MAX = 8 * 1024
# A start's first record has a random number below this. Peers then notice that it differs from the
# last record of an earlier start, and return that record if its number is higher.
FIRST_NUMBER_MAX = 1 << 24
# A returned record may not be that run's last. A random gap avoids the number of a later record.
RESTART_GAP_MAX = 1 << 12

_ACTIVITIES = tuple(Activity)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberProgress:
    """What a member has last reported about its training.

    Attributes:
        id: The member's peer id.
        name: The name that it has chosen, or the end of its id.
        activity: What it does now.
        model: The digest of the model that it is done with, or empty.
        round: In lock step, the number of the round that it has completed. Otherwise 0.
        detail: Further untrusted bytes from its script.
        has_left: True if its node has stopped.
    """

    id: str
    name: str
    activity: Activity = Activity.TRAINING
    model: bytes = b""
    round: int = 0
    detail: bytes = b""
    has_left: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Agreement:
    """The ids of the members that this member is waiting for.

    Attributes:
        unfinished: They are training, or are in another round, even a later round.
        differing: They are waiting too, but with another model.
    """

    unfinished: tuple[str, ...]
    differing: tuple[str, ...]

    @property
    def is_reached(self) -> bool:
        """True if there is nobody to wait for."""
        return not (self.unfinished or self.differing)


def find_agreement(
    own: MemberProgress, others: Iterable[MemberProgress], expected: Iterable[str]
) -> Agreement:
    """Compare this member's progress with that of the members whose ids are `expected`."""
    by_id = {member.id: member for member in others}
    unfinished = []
    differing = []
    for member_id in sorted(set(expected) - {own.id}):
        member = by_id.get(member_id) or MemberProgress(id=member_id, name="")
        if member.has_left or member.activity is Activity.EVALUATING:
            continue
        is_waiting = member.activity.is_done or member.activity is Activity.WAITING
        if not is_waiting or member.round != own.round:
            unfinished.append(member_id)
        elif not member.model or member.model != own.model:
            differing.append(member_id)
    return Agreement(unfinished=tuple(unfinished), differing=tuple(differing))


@dataclass(frozen=True, slots=True)
class ProgressRecord:
    """The wire form of `MemberProgress`."""

    author: PeerId
    number: Annotated[int, Cap(VERSION_MAX)]
    name: Annotated[str, Cap(NAME_BYTES_MAX)]
    activity: Annotated[int, Cap(len(_ACTIVITIES) - 1)]
    model: Annotated[bytes, Cap(MODEL_BYTES_MAX)]
    round: Annotated[int, Cap(VERSION_MAX)]
    detail: Annotated[bytes, Cap(DETAIL_BYTES_MAX)] = field(repr=False)
    has_left: bool = False

    @property
    def slot(self) -> bytes:
        """See `Record`. A member has one progress."""
        return b""


def find_problem(progress: ProgressChanged) -> str:
    """Return why peers would refuse a record with these values, or else an empty string."""
    if progress.activity not in _ACTIVITIES:
        return f"activity must be a p2pnode.Activity, got {progress.activity!r}"
    if type(progress.round) is not int or not 0 <= progress.round <= VERSION_MAX:
        return f"round must be an int from 0 to {VERSION_MAX:,}, got {progress.round!r}"
    for name, size in (("model", MODEL_BYTES_MAX), ("detail", DETAIL_BYTES_MAX)):
        value = getattr(progress, name)
        if not isinstance(value, bytes) or len(value) > size:
            return f"{name} must be at most {size:,} bytes, got {value!r:.60}"
    return ""


PROGRESS = RecordType(
    kind=RecordKind.PROGRESS,
    decoder=RecordDecoder(ProgressRecord),
    capacity=lambda limits: limits.members_max - 1,
    per_answer=16,
    is_urgent=True,
)


@dataclass(frozen=True, slots=True)
class ProgressSettings:
    """This node's name. An overlong name is truncated."""

    mode: ClassVar[str] = "progress"

    name: str = ""


@dataclass(frozen=True, slots=True)
class ProgressStatus:
    """The progress of the members that have reported any, including this node."""

    members: tuple[MemberProgress, ...]


class ProgressMode(RecordStore[ProgressRecord]):
    """Publishes this node's progress, and collects that of the other members."""

    events: frozenset[type] = frozenset({ProgressChanged})

    def __init__(self, settings: ProgressSettings, context: ModeContext) -> None:
        super().__init__(PROGRESS, context)
        self._name = truncate_text(settings.name, NAME_BYTES_MAX)
        self._reported: ProgressChanged | None = None
        self._final_ledger = b""

    def on_event(self, event: Event, turn: Turn) -> None:
        """Report a change. The caller has used `find_problem`."""
        assert isinstance(event, ProgressChanged)
        if event != self._reported:
            self._reported = event
            self._report(turn)

    @property
    def deadline(self) -> float:
        is_current = self._final_ledger == self._context.model.final_ledger
        return super().deadline if is_current else self._context.now

    def tick(self, turn: Turn) -> None:
        """After the last update, keep reporting the ledger, which peers may still change."""
        if self._final_ledger != self._context.model.final_ledger:
            self._final_ledger = self._context.model.final_ledger
            self.on_event(ProgressChanged(Activity.FINISHED, self._final_ledger), turn)
        super().tick(turn)

    def on_received(self, record: ProgressRecord, turn: Turn) -> None:
        if record.author == self._me:
            self._report(turn, gap=int(self._context.randomness.random() * RESTART_GAP_MAX))

    def leave(self, turn: Turn) -> None:
        """Keep the other members from waiting for this node."""
        if self.table:
            self._report(turn, has_left=True)
        super().leave(turn)

    def _report(self, turn: Turn, *, has_left: bool = False, gap: int = 0) -> None:
        progress = self._reported or ProgressChanged(Activity.TRAINING)
        if previous := self.records_of(self._me):
            number = min(previous[0].number + 1 + gap, VERSION_MAX)
        else:
            number = int(self._context.randomness.random() * FIRST_NUMBER_MAX)
        record = ProgressRecord(
            author=self._me,
            number=number,
            name=self._name,
            activity=_ACTIVITIES.index(progress.activity),
            model=progress.model,
            round=progress.round,
            detail=progress.detail,
            has_left=has_left,
        )
        self.publish(record, turn.now)

    def status(self) -> ProgressStatus:
        """Return the latest records."""
        records = (record for author in self.table for record in self.records_of(author))
        return ProgressStatus(tuple(map(_decode, records)))


def _decode(record: ProgressRecord) -> MemberProgress:
    peer_id = peer_text(record.author)
    return MemberProgress(
        id=peer_id,
        name=record.name or peer_id[-8:],
        activity=_ACTIVITIES[record.activity],
        model=record.model,
        round=record.round,
        detail=record.detail,
        has_left=record.has_left,
    )
