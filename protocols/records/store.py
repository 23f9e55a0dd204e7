"""Replicate the latest signed records of each member.

An author pushes a new record to its active peers. Everything else is reconciliation by version
vectors (`RecordExchange`): with each new peer, regularly with a random peer, and with all peers
after each change. Records of a *flooded* kind are also pushed on to the peers that may lack them. A
store without records sends nothing.

A record is kept only if a member has signed it for this swarm and run. It stays until it is
replaced, its author is banned, or the table needs its room for a connected member.

A subclass is one kind of record, such as presence or progress. It is a `LearningMode` only
because modes receive peers and messages.
"""

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from typing import Protocol

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.membership.record_exchange import RecordExchange, VersionedRecord
from p2pnode.protocols.wire.fields import RecordDecoder
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import (
    Message,
    RecordKind,
    Records,
    RecordVersionVector,
    SignedRecord,
)
from p2pnode.protocols.wire.signatures import check_record, sign_record

KEY_BYTES = 4
TAG_BYTES = 4
VERSION_MAX = (1 << 32) - 1
NAME_BYTES_MAX = 32  # Of a member's name.
EXCHANGE_S_MIN = 1.0  # Between two version vectors to one peer.
RECORDS_PER_S = 10.0  # Spaces an author's pushes, and the version vectors of a large table.
PUSH_RECORDS_MAX = 64  # If they are large, they take half of the burst that a link allows.
FLOOD_S = 0.02  # Between two pushes of flooded records.
REPAIR_S_MIN = 30.0  # Changes spread at once, so only losses need repair.
UNANSWERED_MAX = 8  # A peer that ignores this many exchanges in a row has no such store.
# Records count against a link's rate limit as one frame per this many signature checks or bytes.
CHECKS_PER_CHARGE = 2
BYTES_PER_CHARGE = 4096


def tag_of(peer: PeerId) -> bytes:
    """Return a member's short name in records."""
    return peer[:TAG_BYTES]


class Record(Protocol):
    """The fields by which the store files a record."""

    @property
    def author(self) -> PeerId: ...

    @property
    def slot(self) -> bytes:
        """Tells the records of one author apart."""

    @property
    def number(self) -> int:
        """The version. A record replaces one of the same author and slot with a lower number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordType[R: Record]:
    """How one kind of record is replicated.

    Attributes:
        capacity: Returns the largest number of other members' records.
        per_answer: The largest number of records in one answer.
        is_flooded: Whether received records are sent on unasked. Authors must limit their rate.
        lifetime_s: Returns how long a record is valid.
    """

    kind: RecordKind
    decoder: RecordDecoder[R]
    capacity: Callable[[Limits], int]
    per_answer: int
    is_flooded: bool = False
    lifetime_s: Callable[[R], float] = lambda record: math.inf


@dataclass(frozen=True, slots=True)
class Stored[R: Record]:
    """A verified record, which was created or has arrived at `since` on the driver's clock."""

    record: R
    key: bytes
    wire: VersionedRecord
    since: float


@dataclass(slots=True)
class _PeerState:
    has_news: bool = True  # Our table has changed since our last version vector.
    may_request: bool = False  # It may request records once for each of our version vectors.
    unanswered: int = 0  # Version vectors sent since its last message.
    asked_at: float = -math.inf
    answered_at: float = -math.inf


class RecordStore[R: Record](LearningMode):
    """The table of one kind of record.

    Attributes:
        table: All records, including this node's, by author and slot.
        dropped: The number of records for which there was no room.
    """

    messages: frozenset[type] = frozenset({RecordVersionVector, Records})

    def __init__(self, record_type: RecordType[R], context: ModeContext) -> None:
        self.table: dict[PeerId, dict[bytes, Stored[R]]] = {}
        self.dropped = 0
        self._type = record_type
        self._context = context
        self._me = context.identity.peer
        self._size = 0  # The number of other members' records.
        self._peers: dict[PeerId, _PeerState] = {}
        self._exchange = RecordExchange(record_type.kind, KEY_BYTES, self._records_for)
        self._unsent: dict[tuple[PeerId, bytes], PeerId] = {}  # Sources, by author and slot.
        self._checks = 0
        self._push_at = context.now
        self._repair_at = context.now + self.repair_s

    # What a kind of record may override

    @property
    def repair_s(self) -> float:
        """The time between two regular exchanges. It grows with the table, to bound their cost."""
        return max(REPAIR_S_MIN, self._context.limits.presence_s * (self._size + 1))

    def accepts(self, record: R) -> bool:
        """Return False to ignore a record that is not verified yet. May raise `RemoteError`."""
        return True

    def on_received(self, record: R, turn: Turn) -> None:
        """Called for each new record. It may be one of this node's, from before a restart."""

    def has_reached(self, record: R, peer: PeerId) -> bool:
        """Return True if the author of a flooded record has sent it to a peer itself."""
        return False

    def ask(self, peer: PeerId, turn: Turn) -> None:
        """Send a peer our version vector."""
        state = self._state_of(peer)
        state.has_news = False
        state.may_request = True
        state.unanswered += 1
        state.asked_at = turn.now
        self._exchange.start(peer, turn)

    def forget(self, author: PeerId) -> None:
        """Drop all records of an author."""
        for slot in list(self.table.get(author, ())):
            self.discard(author, slot)

    # The table

    def records_of(self, author: PeerId) -> list[R]:
        """Return the records of one author."""
        return [stored.record for stored in self.table.get(author, {}).values()]

    def signed_records(self) -> tuple[SignedRecord, ...]:
        """Return all records, for a `SavedState`."""
        return tuple(each.wire.signed for slots in self.table.values() for each in slots.values())

    def restore(self, records: Iterable[SignedRecord]) -> None:
        """Add the `signed_records` of an earlier start."""
        for signed in records:
            with suppress(RemoteError):  # The model or the swarm's members have changed.
                self.add(signed, Turn(self._context.now))

    def sign(self, record: R, now: float) -> None:
        """Store a record of this node. Peers get it when they reconcile."""
        context = self._context
        self._put(
            record, sign_record(context.identity, self._type.kind, context.scope, record), now
        )

    def publish(self, record: R, now: float) -> None:
        """Like `sign`, and push the record as soon as the rate limit allows."""
        self.sign(record, now)
        self._unsent[self._me, record.slot] = self._me

    def push(self, turn: Turn) -> None:
        """Send the records of `publish`, and received flooded ones, to peers that may lack them."""
        limit = None if self._type.is_flooded else PUSH_RECORDS_MAX
        unsent = []
        for author, slot in list(self._unsent)[:limit]:
            source = self._unsent.pop((author, slot))
            if slot in self.table.get(author, ()):
                unsent.append((self.table[author][slot], (author, source)))
        delay_s = FLOOD_S if self._type.is_flooded else len(unsent) / RECORDS_PER_S
        self._push_at = turn.now + delay_s
        for peer in self._context.active:
            records = [
                stored.wire
                for stored, holders in unsent
                if peer not in holders and not self.has_reached(stored.record, peer)
            ]
            self._exchange.send(peer, records, turn)

    def discard(self, author: PeerId, slot: bytes) -> None:
        """Drop one record."""
        del self.table[author][slot]
        if not self.table[author]:
            del self.table[author]
        if author != self._me:
            self._size -= 1

    def add(self, signed: SignedRecord, turn: Turn, link: Link | None = None) -> None:
        """Store a record from `link`, or else from the disk, if it is new.

        Raises:
            RemoteError: It is malformed or forged, or the link exceeds its rate limit.
        """
        context = self._context
        record = self._type.decoder.unpack(signed.body, context.limits)
        author = record.author
        known = self.table.get(author, {}).get(record.slot)
        is_new = known is None or record.number > known.record.number
        is_valid = author in context.members and signed.age_s < self._type.lifetime_s(record)
        if not (is_new and is_valid and self.accepts(record)):
            return

        evicted = None
        is_full = self._size >= self._type.capacity(context.limits)
        if is_full and known is None and author != self._me:
            self.dropped += 1
            if (evicted := self._choose_evicted(author)) is None:
                return
        self._checks += 1
        if link is not None and self._checks % CHECKS_PER_CHARGE == 0:
            link.charge(turn.now, context.limits)
        check_record(signed, author, self._type.kind, context.scope, context.identity.verify)
        if evicted is not None:
            self.forget(evicted)
        self._put(record, signed, turn.now)
        for state in self._peers.values():  # Including the sender, which may have more.
            state.has_news = True
        if self._type.is_flooded and link is not None:
            others = (peer for peer in context.active if peer not in (author, link.peer))
            if not all(self.has_reached(record, peer) for peer in others):
                self._unsent[author, record.slot] = link.peer
        self.on_received(record, turn)

    def _put(self, record: R, signed: SignedRecord, now: float) -> None:
        slots = self.table.setdefault(record.author, {})
        if record.slot not in slots and record.author != self._me:
            self._size += 1
        ages = math.isfinite(self._type.lifetime_s(record))
        since = now - signed.age_s if ages else now
        wire = VersionedRecord(signed, record.number, since if ages else math.inf)
        slots[record.slot] = Stored(record, record_key(record), wire, since)

    def _choose_evicted(self, newcomer: PeerId) -> PeerId | None:
        """Return the author whose records make room for one of `newcomer`, if there is one.

        Among live members it is the latest, so that a series of identities can't empty the table.
        """
        members = self._context.members
        active = self._context.active
        kept = {self._me, newcomer, *active}
        others = [author for author in self.table if author not in kept]
        gone = [author for author in others if author not in members]
        if gone:
            return gone[0]
        return others[-1] if others and newcomer in active else None

    def _records_for(self, peer: PeerId) -> dict[bytes, VersionedRecord]:
        records = [each for slots in self.table.values() for each in slots.values()]
        # Records that the peer refuses must not fill every answer.
        self._context.randomness.shuffle(records)
        return {each.key: each.wire for each in records}

    def _expire(self, now: float) -> None:
        for author, slots in list(self.table.items()):
            for slot, stored in list(slots.items()):
                has_expired = now - stored.since >= self._type.lifetime_s(stored.record)
                if has_expired and author != self._me:
                    self.discard(author, slot)

    # Time and peers

    @property
    def deadline(self) -> float:
        """Time of the next push or exchange; infinite without records or active peers."""
        if not (self.table and self._context.active):
            return math.inf
        deadline = min(self._repair_at, self._push_at if self._unsent else math.inf)
        return min(deadline, *map(self._news_at, self._context.active))

    def tick(self, turn: Turn) -> None:
        """Drop expired records, push new records, and reconcile where that is due."""
        if not self.table:
            return
        active = self._context.active
        if self._unsent and turn.now >= self._push_at:
            self.push(turn)
        if turn.now >= self._repair_at:
            self._expire(turn.now)
            self._repair_at = turn.now + self.repair_s
            peers = [peer for peer in active if self._state_of(peer).unanswered < UNANSWERED_MAX]
            if peers:
                self._state_of(self._context.randomness.choice(peers)).has_news = True
        for peer in active:
            if turn.now >= self._news_at(peer):
                self.ask(peer, turn)

    def _state_of(self, peer: PeerId) -> _PeerState:
        if peer not in self._peers:
            self._peers[peer] = _PeerState()
        return self._peers[peer]

    def _news_at(self, peer: PeerId) -> float:
        state = self._state_of(peer)
        if not state.has_news:
            return math.inf
        interval_s = max(EXCHANGE_S_MIN, self._size / RECORDS_PER_S)
        return max(self._context.now, state.asked_at + interval_s)

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Reconcile with a new peer."""
        if self.table and self._state_of(link.peer).asked_at == -math.inf:
            self.ask(link.peer, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Forget the link; the peer's records stay."""
        self._peers.pop(peer, None)

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        """Drop the records of a peer that is no longer a member."""
        if peer != self._me:
            self.forget(peer)

    def leave(self, turn: Turn) -> None:
        """Send the records that were published just before the end."""
        self.push(turn)

    # Messages

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        assert isinstance(message, RecordVersionVector | Records)
        if message.kind != self._type.kind:
            return
        state = self._state_of(link.peer)
        state.unanswered = 0
        match message:
            case RecordVersionVector(_, vector):
                if turn.now - state.answered_at >= EXCHANGE_S_MIN / 2:  # An answer can be large.
                    state.answered_at = turn.now
                    self._exchange.answer(link.peer, vector, turn, limit=self._type.per_answer)
            case Records(_, records, wanted):
                if wanted and state.may_request:  # Otherwise a few bytes could make us send many.
                    state.may_request = False
                    self._exchange.send_wanted(link.peer, wanted, turn, limit=self._type.per_answer)
                for _ in range(sum(len(signed.body) for signed in records) // BYTES_PER_CHARGE):
                    link.charge(turn.now, self._context.limits)
                for signed in records:
                    self.add(signed, turn, link)


def record_key(record: Record) -> bytes:
    """Return a record's short name in version vectors.

    A member who finds the key of another's record can delay that record, but not change it.
    """
    return sha256(record.author + record.slot).digest()[:KEY_BYTES]
