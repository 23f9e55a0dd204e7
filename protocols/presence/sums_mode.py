"""Replicate each member's latest `Sums` of each topic.

Sums may exceed a frame, so their author splits them into *parts* and signs each. They take effect
once all parts have arrived; until then, the previous sums stay. All members pass parts on, and keep
them until their author is banned or the node stops. Nothing is written to disk.

An author sends new parts to its active peers. A node that has received new parts sends its version
vector to its own peers, which request what they lack. A slow periodic exchange repairs losses. In a
swarm in which nobody has published sums, this mode sends nothing. A version vector that lists all
parts of a record also confirms its delivery to the author.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Annotated, ClassVar

from p2pnode.protocols.api.events import Event, PublishSums
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.membership.record_exchange import RecordExchange, VersionedRecord
from p2pnode.protocols.presence.mode import NAME_BYTES_MAX
from p2pnode.protocols.presence.sums import SUMS_BYTES_MAX, TOPIC_BYTES_MAX, Sums
from p2pnode.protocols.wire.fields import Cap, RecordDecoder, malformed
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import (
    RECORD_TAG_BYTES,
    RECORD_VECTOR_BYTES_MAX,
    Message,
    RecordKind,
    Records,
    RecordVersionVector,
    SignedRecord,
    truncate_text,
)
from p2pnode.protocols.wire.signatures import check_record, sign_record

KIND = RecordKind.SUMS
KEY_BYTES = 4
NUMBER_MAX = (1 << 32) - 1
PART_BYTES = 8 * 1024
PARTS_MAX = SUMS_BYTES_MAX // PART_BYTES  # Per record.
TOPICS_MAX = 8  # Per author.
# The parts of all other authors: what a version vector can list beside our own. That is 7 MB.
TABLE_PARTS_MAX = RECORD_VECTOR_BYTES_MAX // RECORD_TAG_BYTES - TOPICS_MAX * PARTS_MAX
PARTS_PER_ANSWER = 16
EXCHANGE_S_MIN = 1.0  # Between two version vectors to one peer.
PARTS_PER_S = 10.0  # Spaces an author's pushes, and the version vectors of a large table.
REPAIR_S = 30.0  # Between exchanges while nothing changes. Not tuned.


@dataclass(frozen=True, slots=True)
class SumsPart:
    """A slice of the encoded `Sums` that `author` has published under `topic`.

    Attributes:
        number: Increases with each record of that author and topic.
        name: The author's name, for displays.
    """

    author: PeerId
    topic: Annotated[str, Cap(TOPIC_BYTES_MAX, minimum=1)]
    number: Annotated[int, Cap(NUMBER_MAX)]
    name: Annotated[str, Cap(NAME_BYTES_MAX)]
    index: Annotated[int, Cap(PARTS_MAX - 1)]
    num_parts: Annotated[int, Cap(PARTS_MAX, minimum=1)]
    data: Annotated[bytes, Cap(PART_BYTES)] = field(repr=False)

    @property
    def key(self) -> bytes:
        """The part's key in version vectors."""
        return sha256(self.author + bytes([self.index]) + self.topic.encode()).digest()[:KEY_BYTES]


_DECODER = RecordDecoder(SumsPart)


@dataclass(frozen=True, slots=True)
class SumsSettings:
    """This node's name. An overlong name is truncated."""

    mode: ClassVar[str] = "sums"

    name: str = ""


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """A member's valid sums of one topic, which arrived at `since` on the driver's clock."""

    peer: PeerId
    topic: str
    name: str
    sums: Sums
    since: float


@dataclass(frozen=True, slots=True)
class SumsStatus:
    """The records of all members, including this node.

    Attributes:
        dropped: The number of parts for which there was no room.
        undelivered: The topics whose latest record from this node no peer has confirmed.
    """

    records: tuple[MemberRecord, ...]
    dropped: int = 0
    undelivered: tuple[str, ...] = ()

    def of_topic(self, topic: str) -> list[MemberRecord]:
        """Return the records of one topic, sorted by author."""
        records = (record for record in self.records if record.topic == topic)
        return sorted(records, key=lambda record: record.peer)


@dataclass(slots=True)
class _Slot:
    """The newest parts of one author and topic, and the last record that was complete."""

    number: int
    num_parts: int
    parts: dict[int, tuple[bytes, VersionedRecord]] = field(default_factory=dict)  # With keys.
    record: MemberRecord | None = None
    record_parts: int = 0

    @property
    def size(self) -> int:
        return max(self.num_parts, self.record_parts)


@dataclass(slots=True)
class _PeerState:
    has_news: bool = True  # Our table has changed since our last version vector.
    may_request: bool = False  # It may request parts once for each of our version vectors.
    asked_at: float = -math.inf
    answered_at: float = -math.inf


class SumsMode(LearningMode):
    """Publishes this node's sums, and collects those of the other members."""

    messages: frozenset[type] = frozenset({RecordVersionVector, Records})
    events: frozenset[type] = frozenset({PublishSums})

    def __init__(self, settings: SumsSettings, context: ModeContext) -> None:
        self._context = context
        self._me = context.identity.peer
        self._name = truncate_text(settings.name, NAME_BYTES_MAX)
        self._slots: dict[PeerId, dict[str, _Slot]] = {}  # By author and topic.
        self._num_parts = 0  # The size of the other authors' slots.
        self._published: dict[str, bytes] = {}  # By topic, in this run.
        self._unsent: list[str] = []
        self._undelivered: set[str] = set()
        self._peers = defaultdict[PeerId, _PeerState](_PeerState)
        self._exchange = RecordExchange(KIND, KEY_BYTES, self._records_for)
        self._push_at = context.now
        self._repair_at = context.now + REPAIR_S
        self._dropped = 0

    def _records_for(self, peer: PeerId) -> dict[bytes, VersionedRecord]:
        slots = (slot for by_topic in self._slots.values() for slot in by_topic.values())
        return dict(part for slot in slots for part in slot.parts.values())

    # Time and peers

    @property
    def deadline(self) -> float:
        """Time of the next push or exchange; infinite without sums or active peers."""
        if not (self._slots and self._context.active):
            return math.inf
        push_at = self._push_at if self._unsent else math.inf
        return min(self._repair_at, push_at, *map(self._exchange_at, self._context.active))

    def _exchange_at(self, peer: PeerId) -> float:
        state = self._peers.get(peer) or _PeerState()
        if not state.has_news:
            return math.inf
        interval_s = max(EXCHANGE_S_MIN, self._num_parts / PARTS_PER_S)
        return max(self._context.now, state.asked_at + interval_s)

    def tick(self, turn: Turn) -> None:
        """Push our new parts, and reconcile with the peers for which that is due."""
        if turn.now < self.deadline:
            return
        active = list(self._context.active)
        if turn.now >= self._push_at:
            self._push(turn)
        if turn.now >= self._repair_at:
            self._repair_at = turn.now + max(REPAIR_S, self._num_parts)
            self._peers[self._context.randomness.choice(active)].has_news = True
        for peer in active:
            if turn.now >= self._exchange_at(peer):
                state = self._peers[peer]
                state.has_news = False
                state.may_request = True
                state.asked_at = turn.now
                self._exchange.start(peer, turn)

    def _push(self, turn: Turn) -> None:
        slots = [self._slots[self._me][topic] for topic in self._unsent]
        parts = [part for slot in slots for _, part in slot.parts.values()]
        self._unsent.clear()
        self._push_at = turn.now + len(parts) / PARTS_PER_S
        for peer in self._context.active:
            self._exchange.send(peer, parts, turn)

    def leave(self, turn: Turn) -> None:
        """Send the sums that were published just before the end, and confirm those received."""
        self._push(turn)
        for peer in self._context.active:
            if self._num_parts and self._peers[peer].has_news:
                self._exchange.start(peer, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Forget the link; the peer's sums stay."""
        self._peers.pop(peer, None)

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        """Drop the sums of a peer that is no longer a member."""
        if peer != self._me:
            self._num_parts -= sum(slot.size for slot in self._slots.pop(peer, {}).values())

    # Our own sums

    def on_event(self, event: Event, turn: Turn) -> None:
        """Replace our sums of a topic. The caller has validated them."""
        assert isinstance(event, PublishSums)
        if self._published.get(event.topic) == event.data:
            return
        self._published[event.topic] = event.data
        slot = self._slots.get(self._me, {}).get(event.topic)
        self._sign(event.topic, max(int(event.at), slot.number + 1 if slot else 0), turn.now)

    def _sign(self, topic: str, number: int, now: float) -> None:
        data = self._published[topic]
        number = min(number, NUMBER_MAX)
        offsets = range(0, len(data), PART_BYTES)
        record = MemberRecord(self._me, topic, self._name, Sums.decode(data), now)
        slot = _Slot(number, len(offsets), record=record)
        for index, offset in enumerate(offsets):
            piece = data[offset : offset + PART_BYTES]
            part = SumsPart(self._me, topic, number, self._name, index, len(offsets), piece)
            signed = sign_record(self._context.identity, KIND, self._context.scope, part)
            slot.parts[index] = part.key, VersionedRecord(signed, number)
        self._slots.setdefault(self._me, {})[topic] = slot
        if topic not in self._unsent:
            self._unsent.append(topic)
        self._undelivered.add(topic)

    def _confirm_delivery(self, vector: bytes) -> None:
        if not self._undelivered:
            return
        versions = self._exchange.parse_vector(vector)
        for topic, slot in self._slots[self._me].items():
            if all(versions.get(key) == slot.number for key, _ in slot.parts.values()):
                self._undelivered.discard(topic)

    # The sums of other members

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        match message:
            case RecordVersionVector(RecordKind.SUMS, versions):
                self._confirm_delivery(versions)
                state = self._peers[link.peer]
                if turn.now - state.answered_at >= EXCHANGE_S_MIN / 2:  # An answer can be large.
                    state.answered_at = turn.now
                    self._exchange.answer(link.peer, versions, turn, limit=PARTS_PER_ANSWER)
            case Records(RecordKind.SUMS, records, wanted):
                state = self._peers[link.peer]
                if wanted and state.may_request:
                    state.may_request = False
                    self._exchange.send_wanted(link.peer, wanted, turn, limit=PARTS_PER_ANSWER)
                for signed in records:
                    self._add_part(link, signed, turn)

    def _add_part(self, link: Link, signed: SignedRecord, turn: Turn) -> None:
        """Store a part if it is new. Raise `RemoteError` if it is malformed or forged."""
        part = _DECODER.unpack(signed.body, self._context.limits)
        if part.index >= part.num_parts:
            raise malformed("part of sums beyond their end")
        old = self._slots.get(part.author, {}).get(part.topic)
        if part.author not in self._context.members or not _is_new(part, old):
            return
        if not self._has_room(part, old):
            self._dropped += 1
            return
        link.charge(turn.now, self._context.limits)  # A signature check costs as much as a frame.
        check_record(signed, part.author, KIND, self._context.scope, self._context.identity.verify)
        if part.author == self._me and part.topic in self._published:
            self._sign(part.topic, part.number + 1, turn.now)  # It predates our restart.
            return

        old_size = old.size if old else 0
        slot = old or _Slot(part.number, part.num_parts)
        if part.number > slot.number:
            slot = _Slot(part.number, part.num_parts, {}, slot.record, slot.record_parts)
        slot.parts[part.index] = part.key, VersionedRecord(signed, part.number)
        self._slots.setdefault(part.author, {})[part.topic] = slot
        if len(slot.parts) == slot.num_parts:
            self._assemble(slot, part, turn)
        if part.author != self._me:
            self._num_parts += slot.size - old_size
        for state in self._peers.values():  # Including the sender, which may have more.
            state.has_news = True

    def _has_room(self, part: SumsPart, old: _Slot | None) -> bool:
        if old is None and len(self._slots.get(part.author, ())) >= TOPICS_MAX:
            return False
        growth = part.num_parts - (old.size if old else 0)
        return part.author == self._me or self._num_parts + growth <= TABLE_PARTS_MAX

    def _assemble(self, slot: _Slot, last: SumsPart, turn: Turn) -> None:
        """Decode complete sums. Invalid parts are kept, so that no peer sends them again."""
        bodies = (slot.parts[index][1].signed.body for index in range(slot.num_parts))
        data = b"".join(_DECODER.unpack(body, self._context.limits).data for body in bodies)
        slot.record_parts = slot.num_parts
        try:
            sums = Sums.decode(data)
        except RemoteError as error:
            slot.record = None
            # A peer that relays a single part can't validate the sums.
            turn.faults.append((last.author, error))
        else:
            slot.record = MemberRecord(last.author, last.topic, last.name, sums, turn.now)

    def status(self) -> SumsStatus:
        """Return the complete records of all current members."""
        records = (
            slot.record
            for author, by_topic in self._slots.items()
            if author == self._me or author in self._context.members
            for slot in by_topic.values()
            if slot.record is not None
        )
        return SumsStatus(tuple(records), self._dropped, tuple(sorted(self._undelivered)))


def _is_new(part: SumsPart, slot: _Slot | None) -> bool:
    if slot is None or part.number > slot.number:
        return True
    is_same_record = (part.number, part.num_parts) == (slot.number, slot.num_parts)
    return is_same_record and part.index not in slot.parts
