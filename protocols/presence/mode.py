"""Presence: every node keeps a recent record of each other member, for status displays.

Every few seconds, a node reconciles its records with one random active peer. The interval grows
with the number of members, which bounds the cost (`Limits.presence_s`). This is a `LearningMode`
only because modes receive peers and messages; a node without it neither sends nor accepts records.

A record is kept only if a member signed it for this swarm. Once the table is full, only members
that are connected to this node are added.

A record may hold a `HarmReport`: its author ignores some members, or trains alone. A record with a
new report is sent to all active peers at once. Reports are shown to the user and never acted on.
A change of a training loop's `Activity` is also sent at once.

Version vectors and records identify a member by a *tag*, the first bytes of its key. An attacker
who finds a key with the same tag can hide that member from the status, or have it shown a report
that concerns the attacker, but nothing more.
"""

from __future__ import annotations

import math
import struct
from collections import defaultdict
from dataclasses import dataclass
from typing import Annotated, ClassVar

from p2pnode.protocols.api.events import Activity, ActivityChanged, Event, ModelEvaluated
from p2pnode.protocols.api.jobs import Figures, Ignored, Measure, TrainedLocally
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.membership.record_exchange import RecordExchange, VersionedRecord
from p2pnode.protocols.wire.fields import Cap, RecordDecoder
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import (
    Message,
    RecordKind,
    Records,
    RecordVersionVector,
    SignedRecord,
    truncate_text,
)
from p2pnode.protocols.wire.signatures import check_record, sign_record

NAME_BYTES_MAX = 32
METRIC_BYTES_MAX = 24
VERSION_BYTES_MAX = 16
MEASURE_BYTES_MAX = 16
ACTIVITY_BYTES_MAX = 16
LEDGER_BYTES_MAX = 16
LINKS_MAX = 8
IGNORED_MAX = 8  # Further members are not notified by this node.
TAG_BYTES = 4
NUMBER_MAX = (1 << 32) - 1
LIFETIME_S_MAX = 86_400
RECORDS_PER_ANSWER = 24  # At most 8 KB.
UNANSWERED_MAX = 8  # A peer that ignores this many exchanges in a row does not run this mode.

# Ages of a record, in exchange intervals.
REFRESH_CHANGED = 5
REFRESH_UNCHANGED = 15
EXPIRY = 45


@dataclass(frozen=True, slots=True)
class HarmReport:
    """Whose updates a member ignores, and the `Figures` that decided it.

    Attributes:
        is_isolated: True if it ignores all members and trains alone.
        ignored: Otherwise, the concatenated tags of the ignored members.
        measure: The value of a `Measure`.
        own: That measure for the member's local model, as a 32-bit float. May be infinite or NaN.
        shared: The same for the shared model.
    """

    is_isolated: bool
    ignored: Annotated[bytes, Cap(IGNORED_MAX * TAG_BYTES)]
    measure: Annotated[str, Cap(MEASURE_BYTES_MAX)]
    own: Annotated[bytes, Cap(4)]
    shared: Annotated[bytes, Cap(4)]


@dataclass(frozen=True, slots=True)
class Presence:
    """What a member publishes about itself.

    Attributes:
        number: Increases with each record.
        lasts_s: Lifetime of the record.
        age: Optimizer steps that the member's model has seen.
        value: Its latest value of `metric`, as a 32-bit float. Empty if unknown.
        links: The concatenated tags of its active peers.
        harm: One report if it ignores any member, or else none.
        activity: The value of an `Activity`. Empty if it reports none.
        ledger: The digest of the ledger to which that activity refers, if any.
    """

    author: PeerId
    number: Annotated[int, Cap(NUMBER_MAX)]
    lasts_s: Annotated[int, Cap(LIFETIME_S_MAX)]
    name: Annotated[str, Cap(NAME_BYTES_MAX)]
    age: int
    metric: Annotated[str, Cap(METRIC_BYTES_MAX)]
    value: Annotated[bytes, Cap(4)]
    version: Annotated[str, Cap(VERSION_BYTES_MAX)]
    links: Annotated[bytes, Cap(LINKS_MAX * TAG_BYTES)]
    harm: Annotated[tuple[HarmReport, ...], Cap(1)] = ()
    activity: Annotated[str, Cap(ACTIVITY_BYTES_MAX)] = ""
    ledger: Annotated[bytes, Cap(LEDGER_BYTES_MAX)] = b""


_DECODER = RecordDecoder(Presence)
_FLOAT = struct.Struct(">f")


@dataclass(frozen=True, slots=True)
class PresenceSettings:
    """The constant part of this node's record. Overlong texts are truncated."""

    mode: ClassVar[str] = "presence"

    name: str = ""
    metric: str = ""
    version: str = ""


@dataclass(frozen=True, slots=True)
class Member:
    """A member's decoded record, created at `since` on the driver's clock."""

    peer: PeerId
    name: str
    age: int
    metric: str
    value: float | None
    version: str
    links: tuple[PeerId, ...]
    since: float
    activity: Activity | None = None
    ledger: bytes = b""


@dataclass(frozen=True, slots=True)
class Claim:
    """A member's unverified report of harm. `figures` is None if they are invalid."""

    peer: PeerId
    figures: Figures | None


@dataclass(frozen=True, slots=True)
class PresenceStatus:
    """Records of all other members that haven't expired.

    Attributes:
        ignored_by: The members that report that they ignore this node, but not all others.
        isolated: The members that report that they train alone.
    """

    members: tuple[Member, ...]
    ignored_by: tuple[Claim, ...] = ()
    isolated: tuple[Claim, ...] = ()


@dataclass(frozen=True, slots=True)
class _Record:
    presence: Presence
    signed: SignedRecord
    since: float


@dataclass(slots=True)
class _PeerState:
    unanswered: int = 0  # Version vectors sent since the peer's last message.
    answered_at: float = -math.inf


class PresenceMode(LearningMode):
    """Publishes this node's presence, and collects that of the other members."""

    messages: frozenset[type] = frozenset({RecordVersionVector, Records})
    events: frozenset[type] = frozenset({ActivityChanged, ModelEvaluated, TrainedLocally})

    def __init__(self, settings: PresenceSettings, context: ModeContext) -> None:
        self._context = context
        self._limits = context.limits
        self._settings = settings
        self._records: dict[PeerId, _Record] = {}  # Other members only.
        self._peers = defaultdict[PeerId, _PeerState](_PeerState)
        self._evaluation = ModelEvaluated(0, None)
        self._harm: tuple[HarmReport, ...] = ()
        self._activity = ActivityChanged(None)
        self._exchange = RecordExchange(RecordKind.PRESENCE, TAG_BYTES, self._records_for)
        self._number = 0  # The number of our latest record.
        self._local = self._new_record(context.now)
        self._next_exchange_at = context.now + self._exchange_s

    @property
    def _exchange_s(self) -> float:
        return max(self._limits.presence_s_min, self._limits.presence_s * (len(self._records) + 1))

    # Our own record

    def _current_presence(self) -> Presence:
        evaluation = self._evaluation
        neighbors = sorted(self._context.active)[:LINKS_MAX]
        return Presence(
            author=self._context.identity.peer,
            number=self._number,
            lasts_s=min(round(EXPIRY * self._exchange_s), LIFETIME_S_MAX),
            name=truncate_text(self._settings.name, NAME_BYTES_MAX),
            age=max(self._context.model.age, evaluation.age),
            metric=truncate_text(self._settings.metric, METRIC_BYTES_MAX),
            value=b"" if evaluation.value is None else _pack_float(evaluation.value),
            version=truncate_text(self._settings.version, VERSION_BYTES_MAX),
            links=b"".join(_tag(peer) for peer in neighbors),
            harm=self._harm,
            activity=str(self._activity.activity or ""),
            ledger=self._activity.ledger[:LEDGER_BYTES_MAX],
        )

    def _new_record(self, now: float) -> _Record:
        self._number = min(self._number + 1, NUMBER_MAX)
        presence = self._current_presence()
        signed = sign_record(
            self._context.identity, RecordKind.PRESENCE, self._context.scope, presence
        )
        return _Record(presence, signed, since=now)

    def _refresh(self, now: float) -> None:
        """Sign a new record if the model has changed or the old record will expire soon.

        Links change too often to trigger a new record.
        """
        old = self._local.presence
        new = self._current_presence()
        age_s = now - self._local.since
        is_first_evaluation = new.value and not old.value
        has_changed = (new.age, new.value) != (old.age, old.value)
        if (
            age_s >= old.lasts_s * REFRESH_UNCHANGED / EXPIRY
            or is_first_evaluation
            or (has_changed and age_s >= REFRESH_CHANGED * self._exchange_s)
        ):
            self._local = self._new_record(now)

    # Time and peers

    @property
    def deadline(self) -> float:
        """Time of the next exchange; infinite without active peers."""
        return self._next_exchange_at if self._context.active else math.inf

    def tick(self, turn: Turn) -> None:
        """Drop expired records, and reconcile with one peer."""
        if turn.now < self._next_exchange_at:
            return
        for author, record in list(self._records.items()):
            if turn.now - record.since >= record.presence.lasts_s:
                del self._records[author]
        self._next_exchange_at = turn.now + self._exchange_s
        if peers := self._responsive_peers:
            self._start_exchange(self._context.randomness.choice(peers), turn)

    @property
    def _responsive_peers(self) -> list[PeerId]:
        active = self._context.active
        return [peer for peer in active if self._peers[peer].unanswered < UNANSWERED_MAX]

    def _start_exchange(self, peer: PeerId, turn: Turn) -> None:
        self._refresh(turn.now)
        self._peers[peer].unanswered += 1
        self._exchange.start(peer, turn)

    def _records_for(self, peer: PeerId) -> dict[bytes, VersionedRecord]:
        records = (*self._records.items(), (self._context.identity.peer, self._local))
        return {
            _tag(author): VersionedRecord(record.signed, record.presence.number, record.since)
            for author, record in records
        }

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Reconcile at once with a peer that we dialed, so that newcomers appear quickly."""
        if link.peer not in self._peers and link.dialed:
            self._start_exchange(link.peer, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Forget the link; the peer's record stays until it expires."""
        self._peers.pop(peer, None)

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        """Drop the record of a peer that is no longer a member."""
        self._records.pop(peer, None)

    # Events and messages

    def on_event(self, event: Event, turn: Turn) -> None:
        """Store the latest evaluation for our next record, or report a change at once."""
        if isinstance(event, ModelEvaluated):
            self._evaluation = event
            return
        if isinstance(event, ActivityChanged):
            if event != self._activity:
                self._activity = event
                self._send_new_record(turn)
            return
        assert isinstance(event, TrainedLocally)
        if math.isfinite(event.loss):  # A skipped round has no information about peers.
            self._report_harm(event.ignored, turn)

    def _report_harm(self, ignored: Ignored | None, turn: Turn) -> None:
        """Send a new record at once, because a short script may end before the next exchange.

        New figures alone wait for the next record.
        """
        previous = self._harm
        self._harm = () if ignored is None else (_to_report(ignored),)
        if _without_figures(self._harm) != _without_figures(previous):
            self._send_new_record(turn)

    def _send_new_record(self, turn: Turn) -> None:
        self._local = self._new_record(turn.now)
        for peer in self._responsive_peers:
            self._exchange.send(peer, [VersionedRecord(self._local.signed)], turn)

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        state = self._peers[link.peer]
        unanswered = state.unanswered
        state.unanswered = 0
        match message:
            case RecordVersionVector(RecordKind.PRESENCE, versions) if (
                turn.now - state.answered_at >= self._limits.presence_s_min / 2
            ):
                state.answered_at = turn.now  # Limited, because an answer can take 8 KB.
                self._refresh(turn.now)
                self._exchange.answer(link.peer, versions, turn, limit=RECORDS_PER_ANSWER)
            case Records(RecordKind.PRESENCE, records, wanted):
                if unanswered and wanted:  # Otherwise a few bytes could make us send many.
                    self._exchange.send_wanted(link.peer, wanted, turn, limit=RECORDS_PER_ANSWER)
                for signed in records:
                    self._add_record(link, signed, turn)

    def _add_record(self, link: Link, signed: SignedRecord, turn: Turn) -> None:
        """Store a record if it is new. Raise `RemoteError` if it is malformed or forged."""
        presence = _DECODER.unpack(signed.body, self._limits)
        is_local = presence.author == self._context.identity.peer
        known = self._local if is_local else self._records.get(presence.author)
        if known is not None and presence.number <= known.presence.number:
            return
        # In a full table, a connected member replaces the oldest presence that is not connected.
        has_room = len(self._records) + 1 < self._limits.members_max or (
            presence.author in self._peers and bool(self._unlinked)
        )
        if (
            signed.age_s >= presence.lasts_s
            or presence.author not in self._context.members
            or not (is_local or known or has_room)
        ):
            return
        link.charge(turn.now, self._limits)  # A signature check costs as much as a frame.
        check_record(
            signed,
            presence.author,
            RecordKind.PRESENCE,
            self._context.scope,
            self._context.identity.verify,
        )
        if is_local:  # It predates our restart, so continue above its number.
            self._number = presence.number
            self._local = self._new_record(turn.now)
        else:
            self._records[presence.author] = _Record(presence, signed, turn.now - signed.age_s)
            if len(self._records) >= self._limits.members_max:
                oldest = min(self._unlinked, key=lambda other: (self._records[other].since, other))
                del self._records[oldest]

    @property
    def _unlinked(self) -> list[PeerId]:
        return [author for author in self._records if author not in self._peers]

    # Status

    def status(self) -> PresenceStatus:
        """Return the last records of the other members."""
        peers = {
            _tag(peer): peer
            for peer in (self._context.identity.peer, *self._context.active, *self._records)
        }
        own_tag = _tag(self._context.identity.peer)
        members = []
        ignored_by = []
        isolated = []
        for author, record in sorted(self._records.items()):
            members.append(_to_member(record.presence, record.since, peers))
            for report in record.presence.harm:
                if report.is_isolated:
                    isolated.append(Claim(author, _to_figures(report)))
                elif own_tag in _split_tags(report.ignored):
                    ignored_by.append(Claim(author, _to_figures(report)))
        return PresenceStatus(tuple(members), tuple(ignored_by), tuple(isolated))


def _tag(peer: PeerId) -> bytes:
    return peer[:TAG_BYTES]


def _split_tags(tags: bytes) -> list[bytes]:
    return [tags[offset : offset + TAG_BYTES] for offset in range(0, len(tags), TAG_BYTES)]


def _pack_float(value: float) -> bytes:
    try:
        return _FLOAT.pack(value)
    except OverflowError:
        return _FLOAT.pack(math.copysign(math.inf, value))


def _to_report(ignored: Ignored) -> HarmReport:
    members = () if ignored.is_isolated else ignored.members[:IGNORED_MAX]
    return HarmReport(
        is_isolated=ignored.is_isolated,
        ignored=b"".join(_tag(member) for member in members),
        measure=ignored.figures.measure.value,
        own=_pack_float(ignored.figures.own),
        shared=_pack_float(ignored.figures.shared),
    )


def _without_figures(reports: tuple[HarmReport, ...]) -> list[tuple[bool, bytes]]:
    return [(report.is_isolated, report.ignored) for report in reports]


def _to_figures(report: HarmReport) -> Figures | None:
    """Return None for figures that no node can have measured."""
    try:
        measure = Measure(report.measure)
        [own] = _FLOAT.unpack(report.own)
        [shared] = _FLOAT.unpack(report.shared)
    except (ValueError, struct.error):
        return None
    if measure is Measure.ACCURACY and any(value < 0 or value > 1 for value in (own, shared)):
        return None
    if measure is Measure.UPDATE_SIZE and (own != 1 or shared < 0):
        return None
    return Figures(measure, own=own, shared=shared)


def _unpack_value(data: bytes) -> float | None:
    if len(data) != _FLOAT.size:
        return None
    value: float = _FLOAT.unpack(data)[0]
    return value if math.isfinite(value) else None


def _to_member(presence: Presence, since: float, peers_by_tag: dict[bytes, PeerId]) -> Member:
    tags = _split_tags(presence.links)
    return Member(
        peer=presence.author,
        name=presence.name,
        age=presence.age,
        metric=presence.metric,
        value=_unpack_value(presence.value),
        version=presence.version,
        links=tuple(peers_by_tag[tag] for tag in tags if tag in peers_by_tag),
        since=since,
        activity=next((each for each in Activity if each == presence.activity), None),
        ledger=presence.ledger,
    )
