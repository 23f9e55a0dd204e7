"""Presence: every node keeps a recent record of each other member, for status displays.

Records expire, and spread slowly, which bounds their cost (`Limits.presence_s`). A node without
this mode neither sends nor accepts them.

A record may hold a `HarmReport`: its author ignores some members, or trains alone. A record with a
new report is sent to all active peers at once. Reports are shown to the user and never acted on.

Records refer to other members by a *tag*, the first bytes of their keys. An attacker who finds a
key with the same tag can have that member shown a report that concerns the attacker.
"""

from __future__ import annotations

import math
import struct
from dataclasses import dataclass
from typing import Annotated, ClassVar

from p2pnode.protocols.api.events import Event, ModelEvaluated
from p2pnode.protocols.api.jobs import Figures, Ignored, Measure, TrainedLocally
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.records.store import NAME_BYTES_MAX, VERSION_MAX, RecordStore, RecordType
from p2pnode.protocols.wire.fields import Cap, RecordDecoder
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import (
    RecordKind,
    truncate_text,
)

METRIC_BYTES_MAX = 24
VERSION_BYTES_MAX = 16
MEASURE_BYTES_MAX = 16
LINKS_MAX = 8
IGNORED_MAX = 8  # Further members are not notified by this node.
TAG_BYTES = 4
LIFETIME_S_MAX = 86_400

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
    """

    author: PeerId
    number: Annotated[int, Cap(VERSION_MAX)]
    lasts_s: Annotated[int, Cap(LIFETIME_S_MAX)]
    name: Annotated[str, Cap(NAME_BYTES_MAX)]
    age: int
    metric: Annotated[str, Cap(METRIC_BYTES_MAX)]
    value: Annotated[bytes, Cap(4)]
    version: Annotated[str, Cap(VERSION_BYTES_MAX)]
    links: Annotated[bytes, Cap(LINKS_MAX * TAG_BYTES)]
    harm: Annotated[tuple[HarmReport, ...], Cap(1)] = ()

    @property
    def slot(self) -> bytes:
        """See `Record`. A member has one presence."""
        return b""


PRESENCE = RecordType(
    kind=RecordKind.PRESENCE,
    decoder=RecordDecoder(Presence),
    capacity=lambda limits: limits.members_max - 1,
    per_answer=24,  # At most 8 KB.
    lifetime_s=lambda presence: presence.lasts_s,
)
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


class PresenceMode(RecordStore[Presence]):
    """Publishes this node's presence, and collects that of the other members."""

    events: frozenset[type] = frozenset({ModelEvaluated, TrainedLocally})

    def __init__(self, settings: PresenceSettings, context: ModeContext) -> None:
        super().__init__(PRESENCE, context)
        self._settings = settings
        self._evaluation = ModelEvaluated(0, None)
        self._harm: tuple[HarmReport, ...] = ()
        self.sign(self._next_presence(), context.now)

    # Our own record

    def _next_presence(self) -> Presence:
        evaluation = self._evaluation
        number = max((presence.number for presence in self.records_of(self._me)), default=0)
        neighbors = sorted(self._context.active)[:LINKS_MAX]
        return Presence(
            author=self._context.identity.peer,
            number=min(number + 1, VERSION_MAX),
            lasts_s=min(round(EXPIRY * self.repair_s), LIFETIME_S_MAX),
            name=truncate_text(self._settings.name, NAME_BYTES_MAX),
            age=max(self._context.model.age, evaluation.age),
            metric=truncate_text(self._settings.metric, METRIC_BYTES_MAX),
            value=b"" if evaluation.value is None else _pack_float(evaluation.value),
            version=truncate_text(self._settings.version, VERSION_BYTES_MAX),
            links=b"".join(_tag(peer) for peer in neighbors),
            harm=self._harm,
        )

    def _refresh(self, now: float) -> None:
        """Sign a new record if the model has changed or the old record will expire soon.

        Links change too often to trigger a new record.
        """
        [stored] = self.table[self._me].values()
        old = stored.record
        new = self._next_presence()
        age_s = now - stored.since
        is_first_evaluation = new.value and not old.value
        has_changed = (new.age, new.value) != (old.age, old.value)
        if (
            age_s >= old.lasts_s * REFRESH_UNCHANGED / EXPIRY
            or is_first_evaluation
            or (has_changed and age_s >= REFRESH_CHANGED * self.repair_s)
        ):
            self.sign(new, now)

    # Replication

    def ask(self, peer: PeerId, turn: Turn) -> None:
        self._refresh(turn.now)
        super().ask(peer, turn)

    def answer(self, peer: PeerId, vector: bytes, turn: Turn) -> None:
        self._refresh(turn.now)
        super().answer(peer, vector, turn)

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Both sides have records, so one exchange is enough."""
        if link.dialed:
            super().peer_active(link, turn)

    def on_received(self, record: Presence, turn: Turn) -> None:
        if record.author == self._me:  # Continue above its number.
            self.sign(self._next_presence(), turn.now)

    # Events

    def on_event(self, event: Event, turn: Turn) -> None:
        """Store the latest evaluation for our next record, or report a change at once."""
        if isinstance(event, ModelEvaluated):
            self._evaluation = event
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
            self.publish(self._next_presence(), turn.now)

    # Status

    def status(self) -> PresenceStatus:
        """Return the last records of the other members."""
        peers = {
            _tag(peer): peer
            for peer in (self._context.identity.peer, *self._context.active, *self.table)
        }
        own_tag = _tag(self._context.identity.peer)
        members = []
        ignored_by = []
        isolated = []
        for author in sorted(self.table.keys() - {self._me}):
            [stored] = self.table[author].values()
            members.append(_to_member(stored.record, stored.since, peers))
            for report in stored.record.harm:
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
    )
