"""Presence: every node keeps a recent record of each other member, for status displays.

Records expire, and spread slowly, which bounds their cost (`Limits.presence_s`). A node without
this mode neither sends nor accepts them.

A record's figures are unverified. They are shown to the user, and never acted on. It refers to
other members by a *tag*, the first bytes of their keys.
"""

from __future__ import annotations

import math
import struct
from dataclasses import dataclass
from typing import Annotated, ClassVar

from p2pnode.protocols.api.events import Event, ModelEvaluated
from p2pnode.protocols.api.jobs import ModelTrained, StepsTaken, Strides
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
LINKS_MAX = 8
TAG_BYTES = 4
LIFETIME_S_MAX = 86_400

# Ages of a record, in exchange intervals.
REFRESH_CHANGED = 5
REFRESH_UNCHANGED = 15
EXPIRY = 45

_Figure = Annotated[bytes, Cap(4)]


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
    """

    author: PeerId
    number: Annotated[int, Cap(VERSION_MAX)]
    lasts_s: Annotated[int, Cap(LIFETIME_S_MAX)]
    name: Annotated[str, Cap(NAME_BYTES_MAX)]
    age: int
    metric: Annotated[str, Cap(METRIC_BYTES_MAX)]
    value: _Figure
    version: Annotated[str, Cap(VERSION_BYTES_MAX)]
    links: Annotated[bytes, Cap(LINKS_MAX * TAG_BYTES)]
    test_loss: _Figure = b""
    train_loss: _Figure = b""
    stride: _Figure = b""
    dropped_rounds: int = 0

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
    test_loss: float | None
    train_loss: float | None
    stride: float | None
    dropped_rounds: int
    version: str
    links: tuple[PeerId, ...]
    since: float


@dataclass(frozen=True, slots=True)
class PresenceStatus:
    """Records of all other members that haven't expired."""

    members: tuple[Member, ...]


class PresenceMode(RecordStore[Presence]):
    """Publishes this node's presence, and collects that of the other members."""

    events: frozenset[type] = frozenset({ModelEvaluated, ModelTrained, StepsTaken})

    def __init__(self, settings: PresenceSettings, context: ModeContext) -> None:
        super().__init__(PRESENCE, context)
        self._settings = settings
        self._evaluation = ModelEvaluated(0, None)
        self._train_loss: float | None = None
        self._strides = Strides()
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
            value=_pack_value(evaluation.value),
            version=truncate_text(self._settings.version, VERSION_BYTES_MAX),
            links=b"".join(_tag(peer) for peer in neighbors),
            test_loss=_pack_value(evaluation.loss),
            train_loss=_pack_value(self._train_loss),
            stride=_pack_value(self._strides.latest or None),
            dropped_rounds=self._strides.dropped_rounds,
        )

    def _refresh(self, now: float) -> None:
        """Sign a new record if the model has changed or the old record will expire soon.

        Links change too often to trigger a new record.
        """
        [stored] = self.table[self._me].values()
        old = stored.record
        new = self._next_presence()
        age_s = now - stored.since
        has_new_figure = _figures(new).count(b"") < _figures(old).count(b"")
        has_changed = (new.age, _figures(new)) != (old.age, _figures(old))
        if (
            age_s >= old.lasts_s * REFRESH_UNCHANGED / EXPIRY
            or has_new_figure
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
        """Store the latest figures for our next record."""
        if isinstance(event, ModelEvaluated):
            self._evaluation = event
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
            _tag(peer): peer
            for peer in (self._context.identity.peer, *self._context.active, *self.table)
        }
        members = []
        for author in sorted(self.table.keys() - {self._me}):
            [stored] = self.table[author].values()
            members.append(_to_member(stored.record, stored.since, peers))
        return PresenceStatus(tuple(members))


def _tag(peer: PeerId) -> bytes:
    return peer[:TAG_BYTES]


def _figures(presence: Presence) -> tuple[bytes, ...]:
    return presence.value, presence.test_loss, presence.train_loss, presence.stride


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


def _to_member(presence: Presence, since: float, peers_by_tag: dict[bytes, PeerId]) -> Member:
    links = presence.links
    tags = [links[offset : offset + TAG_BYTES] for offset in range(0, len(links), TAG_BYTES)]
    return Member(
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
        since=since,
    )
