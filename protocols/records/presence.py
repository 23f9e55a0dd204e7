"""Presence: each member's one report about itself, which all status displays read.

A member reports after each evaluation that changes a figure, and otherwise rarely. Its figures are
unverified. A node without this mode neither sends nor accepts reports.

There are no heartbeats. A node whose link to a member breaks or falls silent *suspects* that
member, by naming the member's latest report in its own. A live member refutes this with a new
report. Otherwise it is *absent* after a grace period, as is a member that has left. Reports refer
to other members by a *tag*, the first bytes of their keys.

Source: SWIM (Das, Gupta and Motivala 2002), §4.2.
"""

import math
import struct
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar

from p2pnode.protocols.api.events import Event, ModelEvaluated
from p2pnode.protocols.api.jobs import ModelTrained, StepsTaken, Strides
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.membership.failure_detector import FailureDetector
from p2pnode.protocols.records.statistics import Statistics
from p2pnode.protocols.records.store import (
    EXCHANGE_S_MIN,
    NAME_BYTES_MAX,
    TAG_BYTES,
    VERSION_MAX,
    RecordStore,
    RecordType,
    Stored,
    tag_of,
)
from p2pnode.protocols.wire.fields import Cap, RecordDecoder
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import NEIGHBORS_MAX
from p2pnode.protocols.wire.messages import RecordKind, truncate_text

METRIC_BYTES_MAX = 24
VERSION_BYTES_MAX = 16
LIFETIME_S_MAX = 86_400
EVALUATION_BYTES_MAX = 6 * 1024  # Fits three 64-bit counts for each of 200 classes.
SUSPICIONS_MAX = 16
UNPOOLED_SPACING = 5  # Nobody waits for a report without sums, so it may be this much rarer.
GRACE_S_MIN = 5.0  # For a refutation to arrive. A larger swarm gets longer.

# Ages of a record, in exchange intervals.
REFRESH_UNCHANGED = 15
EXPIRY = 45

_Figure = Annotated[bytes, Cap(4)]


@dataclass(frozen=True, slots=True)
class Suspicion:
    """A link to the member with this `tag` failed after its report with this `number`."""

    tag: Annotated[bytes, Cap(TAG_BYTES)]
    number: int


@dataclass(frozen=True, slots=True)
class Presence:
    """What a member publishes about itself.

    Attributes:
        number: Increases with each record.
        lasts_s: Lifetime of the record.
        age: Optimizer steps that the member's model has seen.
        value: Its latest value of `metric`, as a 32-bit float. Empty if unknown.
        links: The concatenated tags of its active peers.
        test_loss: The loss of that evaluation. Like the next two, it has the form of `value`.
        train_loss: Its recent mean training loss.
        stride: See `Strides`, also for `dropped_rounds`.
        evaluation: The encoded `Statistics` of that evaluation, which members pool. May be empty.
        has_left: True if its node has stopped on purpose.
    """

    author: PeerId
    number: Annotated[int, Cap(VERSION_MAX)]
    lasts_s: Annotated[int, Cap(LIFETIME_S_MAX)]
    name: Annotated[str, Cap(NAME_BYTES_MAX)]
    age: int
    metric: Annotated[str, Cap(METRIC_BYTES_MAX)]
    value: _Figure
    version: Annotated[str, Cap(VERSION_BYTES_MAX)]
    links: Annotated[bytes, Cap(NEIGHBORS_MAX * TAG_BYTES)]
    test_loss: _Figure = b""
    train_loss: _Figure = b""
    stride: _Figure = b""
    dropped_rounds: int = 0
    evaluation: Annotated[bytes, Cap(EVALUATION_BYTES_MAX)] = field(default=b"", repr=False)
    suspicions: Annotated[tuple[Suspicion, ...], Cap(SUSPICIONS_MAX)] = ()
    has_left: bool = False

    @property
    def slot(self) -> bytes:
        """See `Record`. A member has one presence."""
        return b""


PRESENCE = RecordType(
    kind=RecordKind.PRESENCE,
    decoder=RecordDecoder(Presence),
    capacity=lambda limits: limits.members_max - 1,
    per_answer=24,
    lifetime_s=lambda presence: presence.lasts_s,
)
_FLOAT = struct.Struct(">f")
_NO_EVALUATION = (None, -math.inf)


@dataclass(frozen=True, slots=True)
class PresenceSettings:
    """The constant part of this node's record. Overlong texts are truncated."""

    mode: ClassVar[str] = "presence"

    name: str = ""
    metric: str = ""
    version: str = ""


@dataclass(frozen=True, slots=True)
class MemberReport:
    """A decoded `Presence`. Times are on the driver's clock.

    Attributes:
        since: When the member made the report.
        evaluated_at: When it made the first report with this `evaluation` that has arrived here.
        absent_at: From when it counts as absent. Infinite unless it is suspected or has left.
    """

    peer: PeerId
    name: str
    age: int
    metric: str
    value: float | None
    test_loss: float | None
    train_loss: float | None
    stride: float | None
    dropped_rounds: int
    version: str
    links: tuple[PeerId, ...]
    since: float
    evaluation: Statistics | None = None
    evaluated_at: float = -math.inf
    absent_at: float = math.inf
    has_left: bool = False


@dataclass(frozen=True, slots=True)
class PresenceStatus:
    """Records of all other members that haven't expired."""

    members: tuple[MemberReport, ...] = ()


class PresenceMode(RecordStore[Presence]):
    """Publishes this node's presence, and collects that of the other members."""

    events: frozenset[type] = frozenset({ModelEvaluated, ModelTrained, StepsTaken})

    def __init__(self, settings: PresenceSettings, context: ModeContext) -> None:
        super().__init__(PRESENCE, context)
        self._settings = settings
        self._evaluation = ModelEvaluated(0, None)
        self._train_loss: float | None = None
        self._strides = Strides()
        self._links: dict[PeerId, Link] = {}  # Those that were active, until they are gone.
        self._link_lost_at = context.now
        self._suspected_at: dict[Suspicion, float] = {}  # Only those that are not refuted.
        # Decoded once, for the status, and with their `evaluated_at`.
        self._evaluations: dict[PeerId, tuple[Statistics, float]] = {}
        self._report_at = math.inf
        self._is_suspected = False
        self._refuted_at = -math.inf
        self.sign(self._next_presence(), context.now)

    # Our own record

    def _next_presence(self) -> Presence:
        evaluation = self._evaluation
        number = max((presence.number for presence in self.records_of(self._me)), default=0)
        neighbors = sorted(self._context.active)[:NEIGHBORS_MAX]
        return Presence(
            author=self._context.identity.peer,
            number=min(number + 1, VERSION_MAX),
            lasts_s=min(round(EXPIRY * self.repair_s), LIFETIME_S_MAX),
            name=truncate_text(self._settings.name, NAME_BYTES_MAX),
            age=max(self._context.model.age, evaluation.age),
            metric=truncate_text(self._settings.metric, METRIC_BYTES_MAX),
            value=_pack_value(evaluation.value),
            version=truncate_text(self._settings.version, VERSION_BYTES_MAX),
            links=b"".join(tag_of(peer) for peer in neighbors),
            test_loss=_pack_value(evaluation.loss),
            train_loss=_pack_value(self._train_loss),
            stride=_pack_value(self._strides.latest or None),
            dropped_rounds=self._strides.dropped_rounds,
            evaluation=evaluation.sums,
            suspicions=tuple(self._suspected_at)[-SUSPICIONS_MAX:],
        )

    @property
    def _own(self) -> Stored[Presence]:
        return self.table[self._me][b""]

    @property
    def _spacing_s(self) -> float:
        """The time between two reports of new figures, which every member receives."""
        return self._context.limits.presence_s * self._size

    def _report_soon(self, spacing_s: float = EXCHANGE_S_MIN) -> None:
        self._report_at = min(self._report_at, self._own.since + spacing_s)

    def _report_new_figures(self) -> None:
        """Links change too often to count as news."""
        if _figures(self._next_presence()) != _figures(self._own.record):
            self._report_soon(self._spacing_s * (1 if self._evaluation.sums else UNPOOLED_SPACING))

    @property
    def deadline(self) -> float:
        """Time of the next report, push or exchange."""
        return min(super().deadline, self._report_at if self._context.active else math.inf)

    def tick(self, turn: Turn) -> None:
        """Report if that is due, and replicate."""
        for link in filter(FailureDetector.suspected, self._links.values()):
            self._suspect(link.peer, turn.now)
        if turn.now >= self._repair_at:
            self._report_new_figures()  # A large model is evaluated rarely.
            self._report_soon(self._own.record.lasts_s * REFRESH_UNCHANGED / EXPIRY)
        if turn.now >= self._report_at and self._context.active:
            self._report_at = math.inf
            if self._is_suspected:
                self._is_suspected = False
                self._refuted_at = turn.now
            self.publish(self._next_presence(), turn.now)
        super().tick(turn)

    def leave(self, turn: Turn) -> None:
        """Send a last report, with the latest evaluation."""
        self.publish(replace(self._next_presence(), has_left=True), turn.now)
        super().leave(turn)

    # Other members

    def peer_active(self, link: Link, turn: Turn) -> None:
        self._links[link.peer] = link
        if not self._own.record.links:
            self._report_soon()
        super().peer_active(link, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Suspect the peer, unless one side has closed the link on purpose."""
        super().peer_lost(peer, turn)
        if (link := self._links.pop(peer, None)) is None:
            return
        self._link_lost_at = turn.now
        if link.overlay.has_failed:
            self._suspect(peer, turn.now)

    def _suspect(self, peer: PeerId, now: float) -> None:
        for suspicion in map(_suspicion_of, self.records_of(peer)):
            if suspicion not in self._suspected_at:
                self._suspected_at[suspicion] = now
                self._report_soon()

    def accepts(self, record: Presence) -> bool:
        if record.evaluation:
            Statistics.decode(record.evaluation)
        return True

    def on_received(self, record: Presence, turn: Turn) -> None:
        known, evaluated_at = self._evaluations.pop(record.author, _NO_EVALUATION)
        if record.author == self._me:  # Continue above its number.
            self.publish(self._next_presence(), turn.now)
        elif record.evaluation:
            evaluation = Statistics.decode(record.evaluation)
            if evaluation != known:
                evaluated_at = self.table[record.author][record.slot].since
            self._evaluations[record.author] = evaluation, evaluated_at
        self._update_suspicions(turn.now)

    def discard(self, author: PeerId, slot: bytes) -> None:
        super().discard(author, slot)
        self._evaluations.pop(author, None)

    def _update_suspicions(self, now: float) -> None:
        """Adopt the suspicions that name a member's latest report, and refute our own."""
        reports = [slots[b""].record for peer, slots in self.table.items() if peer != self._me]
        stated = set(self._suspected_at).union(*(report.suspicions for report in reports))
        self._suspected_at = {
            suspicion: self._suspected_at.get(suspicion, now)
            for suspicion in map(_suspicion_of, reports)
            if suspicion in stated
        }
        if _suspicion_of(self._own.record) in stated:
            # A member that keeps suspecting this node gets no more reports than new figures cause.
            self._is_suspected = True
            self._report_at = min(self._report_at, max(now, self._refuted_at + self._spacing_s))

    def _absent_at(self, presence: Presence) -> float:
        active = self._context.active
        if presence.author in active and not FailureDetector.suspected(active[presence.author]):
            return math.inf
        if presence.has_left:
            return -math.inf
        alone_at = math.inf if active else self._link_lost_at
        suspected_at = self._suspected_at.get(_suspicion_of(presence), alone_at)
        return suspected_at + max(GRACE_S_MIN, self._spacing_s / 2)

    # Events

    def on_event(self, event: Event, turn: Turn) -> None:
        """Store the latest figures for our next record."""
        if isinstance(event, ModelEvaluated):
            self._evaluation = event
            self._report_new_figures()
            return
        assert isinstance(event, ModelTrained | StepsTaken)
        if event.loss and math.isfinite(event.loss):  # It is 0 if it is unknown or private.
            self._train_loss = event.loss
        if isinstance(event, StepsTaken):
            self._strides = event.strides or self._strides

    # Status

    def status(self) -> PresenceStatus:
        """Return the last records of the other members."""
        peers = {
            tag_of(peer): peer
            for peer in (self._context.identity.peer, *self._context.active, *self.table)
        }
        others = sorted(self.table.keys() - {self._me})
        return PresenceStatus(tuple(self._decode(author, peers) for author in others))

    def _decode(self, author: PeerId, peers_by_tag: dict[bytes, PeerId]) -> MemberReport:
        stored = self.table[author][b""]
        presence = stored.record
        links = presence.links
        tags = [links[offset : offset + TAG_BYTES] for offset in range(0, len(links), TAG_BYTES)]
        evaluation, evaluated_at = self._evaluations.get(author, _NO_EVALUATION)
        return MemberReport(
            peer=presence.author,
            name=presence.name,
            age=presence.age,
            metric=presence.metric,
            value=_unpack_value(presence.value),
            test_loss=_unpack_value(presence.test_loss),
            train_loss=_unpack_value(presence.train_loss),
            stride=_unpack_value(presence.stride),
            dropped_rounds=presence.dropped_rounds,
            version=presence.version,
            links=tuple(peers_by_tag[tag] for tag in tags if tag in peers_by_tag),
            since=stored.since,
            evaluation=evaluation,
            evaluated_at=evaluated_at,
            absent_at=self._absent_at(presence),
            has_left=presence.has_left,
        )


def _suspicion_of(presence: Presence) -> Suspicion:
    return Suspicion(tag_of(presence.author), presence.number)


def _figures(presence: Presence) -> Presence:
    return replace(presence, number=0, lasts_s=0, links=b"", suspicions=())


def _pack_value(value: float | None) -> bytes:
    if value is None:
        return b""
    try:
        return _FLOAT.pack(value)
    except OverflowError:
        return _FLOAT.pack(math.copysign(math.inf, value))


def _unpack_value(data: bytes) -> float | None:
    if len(data) != _FLOAT.size:
        return None
    value: float = _FLOAT.unpack(data)[0]
    return value if math.isfinite(value) else None
