"""Presence: each node keeps a record of every other member, a few minutes old at most.

Every few seconds a node compares its records with one random active peer
(`membership.record_exchange`). The more members there are, the rarer the exchanges: that bounds the
cost (`Limits.presence_s`). It is a `LearningMode`, since modes are told of peers and messages. It
learns nothing, and a node without it neither sends nor accepts records.

In marks and in `links` a member is named by the first bytes of its key (`TAG_BYTES`). An attacker
who finds a key with the same first bytes can hide that member from the status, and no more.

Owns the table of records, which is bounded. Must never keep a record of an author who is no member,
or didn't sign it for this swarm. Once the table is full, only members with a link to us are added.
"""

from __future__ import annotations

import math
import struct
from collections import defaultdict
from dataclasses import dataclass
from typing import Annotated, ClassVar

from p2pnode.protocols.api.events import Event, ModelEvaluated
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.membership.record_exchange import Held, RecordExchange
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
LINKS_MAX = 8
TAG_BYTES = 4
TOLD_MAX = 24  # records at a time: 7 KB at most
NUMBER_MAX = (1 << 32) - 1
# exchanges until our record is renewed, with and without news; until it expires
CHANGED = 5
UNCHANGED = 15
GONE = 45
SILENT_MAX = 8  # digests in a row that a peer doesn't answer: it has no presence mode


@dataclass(frozen=True, slots=True)
class Presence:
    """Record of `author` about itself.

    `number`: higher in each record; `lasts_s`: it expires after so many seconds.

    `age`: local updates its model has seen. `value`: of `metric` on its test data, as a float of 4
    bytes; empty: unknown. `links`: the tags of its active peers.
    """

    author: PeerId
    number: Annotated[int, Cap(NUMBER_MAX)]
    lasts_s: Annotated[int, Cap(86_400)]
    name: Annotated[str, Cap(NAME_BYTES_MAX)]
    age: int
    metric: Annotated[str, Cap(METRIC_BYTES_MAX)]
    value: Annotated[bytes, Cap(4)]
    version: Annotated[str, Cap(VERSION_BYTES_MAX)]
    links: Annotated[bytes, Cap(LINKS_MAX * TAG_BYTES)]


_PRESENCE = RecordDecoder(Presence)


@dataclass(frozen=True, slots=True)
class PresenceSettings:
    """Constant part of this node's record. Texts that are too long are cut."""

    mode: ClassVar[str] = "presence"

    name: str = ""
    metric: str = ""
    version: str = ""


@dataclass(frozen=True, slots=True)
class Member:
    """Last record of a member, from `since` (seconds of the driver's clock).

    `value`: of `metric`, None: unknown.
    """

    peer: PeerId
    name: str
    age: int
    metric: str
    value: float | None
    version: str
    links: tuple[PeerId, ...]
    since: float


@dataclass(frozen=True, slots=True)
class PresenceStatus:
    """Records of all other members that haven't expired."""

    members: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class _Record:
    presence: Presence
    signed: SignedRecord
    since: float


@dataclass(slots=True)
class _Side:
    """Exchange of records with a linked peer."""

    asked: int = 0  # digests since its last message about presence
    answered: float = -math.inf


class PresenceMode(LearningMode):
    """Presence of one node, and the records of others (a `LearningMode`)."""

    messages: frozenset[type] = frozenset({RecordVersionVector, Records})
    events: frozenset[type] = frozenset({ModelEvaluated})

    def __init__(self, settings: PresenceSettings, context: ModeContext) -> None:
        self._context = context
        self._limits = context.limits
        self._about = settings
        self._records: dict[PeerId, _Record] = {}  # of others
        self._sides = defaultdict[PeerId, _Side](_Side)
        self._tested = ModelEvaluated(0, None)
        self._exchange = RecordExchange(RecordKind.PRESENCE, TAG_BYTES, self._held)
        self._number = 0  # of our last record
        self._own = self._new_record(context.now)
        self._next = context.now + self._exchange_s

    @property
    def _exchange_s(self) -> float:
        return max(self._limits.presence_s_min, self._limits.presence_s * (len(self._records) + 1))

    # --- our own record ---------------------------------------------------------------------------

    def _present(self) -> Presence:
        """Return our record as it would be now."""
        me = self._context.identity.peer
        about = self._about
        model = self._context.model
        value = b"" if self._tested.value is None else struct.pack(">f", self._tested.value)
        links = b"".join(_tag(peer) for peer in sorted(self._context.active)[:LINKS_MAX])
        age = max(model.age, self._tested.age)
        lasts_s = min(round(GONE * self._exchange_s), 86_400)
        name = truncate_text(about.name, NAME_BYTES_MAX)
        metric = truncate_text(about.metric, METRIC_BYTES_MAX)
        return Presence(
            author=me,
            number=self._number,
            lasts_s=lasts_s,
            name=name,
            age=age,
            metric=metric,
            value=value,
            version=truncate_text(about.version, VERSION_BYTES_MAX),
            links=links,
        )

    def _new_record(self, now: float) -> _Record:
        self._number = min(self._number + 1, NUMBER_MAX)
        one = self._present()
        return _Record(
            one,
            sign_record(self._context.identity, RecordKind.PRESENCE, self._context.scope, one),
            now,
        )

    def _renew(self, now: float) -> None:
        """Renew our record when the model has news, or peers would soon drop it.

        Links change too often to be a reason.
        """
        old = self._own.presence
        new = self._present()
        passed_s = now - self._own.since
        first_test = new.value and not old.value
        news = (new.age, new.value) != (old.age, old.value)
        if (
            passed_s >= old.lasts_s * UNCHANGED / GONE
            or first_test
            or (news and passed_s >= CHANGED * self._exchange_s)
        ):
            self._own = self._new_record(now)

    # --- time and peers ---------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """Time of the next exchange; infinite without active peers."""
        return self._next if self._context.active else math.inf

    def tick(self, turn: Turn) -> None:
        """Drop expired records, and ask one peer for news."""
        if turn.now < self._next:
            return
        for author in [
            author
            for author, one in self._records.items()
            if turn.now - one.since >= one.presence.lasts_s
        ]:
            del self._records[author]
        self._next = turn.now + self._exchange_s
        if peers := [peer for peer in self._context.active if self._sides[peer].asked < SILENT_MAX]:
            self._ask(self._context.randomness.choice(peers), turn)

    def _ask(self, peer: PeerId, turn: Turn) -> None:
        self._renew(turn.now)
        self._sides[peer].asked += 1
        self._exchange.ask(peer, turn)

    def _held(self, peer: PeerId) -> dict[bytes, Held]:
        every = (*self._records.items(), (self._context.identity.peer, self._own))
        return {
            _tag(author): Held(one.signed, one.presence.number, one.since) for author, one in every
        }

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Exchange records at once with a peer that we have dialed, so that newcomers are soon
        known.
        """
        if link.peer not in self._sides and link.dialed:
            self._ask(link.peer, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Forget the link; the peer's record stays until it expires."""
        self._sides.pop(peer, None)

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        """Drop the record of a peer that is no longer a member."""
        self._records.pop(peer, None)

    # --- events and messages ----------------------------------------------------------------------

    def on_event(self, event: Event, turn: Turn) -> None:
        """Keep the result of the model's test for our record."""
        assert isinstance(event, ModelEvaluated)
        self._tested = event

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        """Answer a digest, or take records.

        Raises RemoteError for a record that its author didn't sign.
        """
        side = self._sides[link.peer]
        asked = side.asked
        side.asked = 0
        match message:
            case RecordVersionVector(RecordKind.PRESENCE, marks) if (
                turn.now - side.answered >= self._limits.presence_s_min / 2
            ):
                side.answered = turn.now  # the answer may take 7 KB
                self._renew(turn.now)
                self._exchange.answer(link.peer, marks, turn, TOLD_MAX)
            case Records(RecordKind.PRESENCE, records, wanted):
                if asked and wanted:  # else a peer could make us send much for a few bytes
                    self._exchange.send_wanted(link.peer, wanted, turn, TOLD_MAX)
                for signed in records:
                    self._take(link, signed, turn)

    def _take(self, link: Link, signed: SignedRecord, turn: Turn) -> None:
        """Keep a record if it is new.

        Raises RemoteError when it is malformed, or its author didn't sign it.
        """
        one = _PRESENCE.unpack(signed.body, self._limits)
        mine = one.author == self._context.identity.peer
        known = self._own if mine else self._records.get(one.author)
        if known is not None and one.number <= known.presence.number:
            return
        # Once the table is full, the oldest author without a link makes room for one with a link to
        # us
        has_room = len(self._records) + 1 < self._limits.members_max or (
            one.author in self._sides and bool(self._unlinked)
        )
        if (
            signed.age_s >= one.lasts_s
            or one.author not in self._context.members
            or not (mine or known or has_room)
        ):
            return
        link.charge(turn.now, self._limits)  # a signature costs us as much as a frame
        check_record(
            signed,
            one.author,
            RecordKind.PRESENCE,
            self._context.scope,
            self._context.identity.verify,
        )
        if mine:  # from before our last start: continue from its number
            self._number = one.number
            self._own = self._new_record(turn.now)
        else:
            self._records[one.author] = _Record(one, signed, turn.now - signed.age_s)
            if len(self._records) >= self._limits.members_max:
                del self._records[
                    min(self._unlinked, key=lambda other: (self._records[other].since, other))
                ]

    @property
    def _unlinked(self) -> list[PeerId]:
        return [author for author in self._records if author not in self._sides]

    # --- status -----------------------------------------------------------------------------------

    def status(self) -> PresenceStatus:
        """Return the last records of the other members."""
        peers = {
            _tag(peer): peer
            for peer in (self._context.identity.peer, *self._context.active, *self._records)
        }
        return PresenceStatus(
            tuple(
                _member(one.presence, one.since, peers) for _, one in sorted(self._records.items())
            )
        )


def _tag(peer: PeerId) -> bytes:
    return peer[:TAG_BYTES]


def _member(one: Presence, since: float, peers: dict[bytes, PeerId]) -> Member:
    """Convert a record for people. `peers`: the members by tag, as far as we know."""
    tags = (one.links[at : at + TAG_BYTES] for at in range(0, len(one.links), TAG_BYTES))
    links = tuple(peers[tag] for tag in tags if tag in peers)
    value = (
        struct.unpack(">f", one.value)[0] if len(one.value) == struct.calcsize(">f") else math.nan
    )
    known = value if math.isfinite(value) else None
    return Member(
        peer=one.author,
        name=one.name,
        age=one.age,
        metric=one.metric,
        value=known,
        version=one.version,
        links=links,
        since=since,
    )
