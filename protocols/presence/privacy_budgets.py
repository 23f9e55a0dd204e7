"""Replicate privacy budgets, so that a node restored from a backup cannot spend its budget twice.

A node that trains with differential privacy sends a signed record of its steps before each update.
All members pass these records on and store them with their checkpoints. At each start, such a node
suspends training (`ModelState.is_held`) until a peer has answered. Steps from an earlier run that
the node did not know of are counted, even if their record arrives late, but only if the node itself
signed that record.

Two records are kept per author, so that a restored node's new record does not replace the one that
it has yet to receive. In a swarm without differentially private members, this mode sends nothing.
"""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Annotated, ClassVar

from p2pnode.protocols.api.events import Event
from p2pnode.protocols.api.jobs import (
    HISTORY_MAX,
    AccountPrivacy,
    NoisySteps,
    PrivacySpent,
    StepHistory,
    Trained,
    TrainedLocally,
    count_steps,
    merge_histories,
)
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError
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
)
from p2pnode.protocols.wire.signatures import check_record, sign_record

KIND = RecordKind.PRIVACY_BUDGET
KEY_BYTES = 4
STEPS_MAX = (1 << 32) - 1
RECORDS_PER_AUTHOR = 2
SETTLE_S = 2.0  # After the first peer's answer, wait this long for others. Not tuned.
ACCOUNT_INTERVAL_S = 1.0  # A custom loop keeps stepping while the node waits, so count repeatedly.
# Records count against a link's rate limit as one frame per this many records or bytes.
RECORDS_PER_CHARGE = 4
BYTES_PER_CHARGE = 1024


@dataclass(frozen=True, slots=True)
class PrivacyBudgetRecord:
    """All steps that `author` knew of in run `start`, and their `epsilon` in thousandths."""

    author: PeerId
    start: int
    epsilon: int
    history: Annotated[tuple[NoisySteps, ...], Cap(HISTORY_MAX)]

    @property
    def key(self) -> bytes:
        """The record's key in version vectors."""
        return sha256(self.author + self.start.to_bytes(8, "big")).digest()[:KEY_BYTES]

    @property
    def steps(self) -> int:
        """The total number of steps, which serves as the record's version."""
        return min(STEPS_MAX, count_steps(self.history))


_DECODER = RecordDecoder(PrivacyBudgetRecord)


@dataclass(frozen=True, slots=True)
class PrivacyBudgetSettings:
    """The privacy that this node had spent at startup, or None if it is not private."""

    mode: ClassVar[str] = "budgets"

    spent: PrivacySpent | None = None


@dataclass(frozen=True, slots=True)
class PrivacyBudgetStatus:
    """Status of privacy budgets.

    Attributes:
        spent: This node's own, or None if it is not private.
        waits: True while training waits for a peer's answer or for a recount.
        epsilons: The epsilon that each differentially private member has spent.
    """

    spent: PrivacySpent | None
    waits: bool
    epsilons: dict[PeerId, float]


class PrivacyBudgetMode(LearningMode):
    """Enforces this node's privacy budget, and stores all members' budget records."""

    messages: frozenset[type] = frozenset({RecordVersionVector, Records})
    events: frozenset[type] = frozenset({PrivacySpent, Trained, TrainedLocally})

    def __init__(self, settings: PrivacyBudgetSettings, context: ModeContext) -> None:
        self._context = context
        self._limits = context.limits
        self._me = context.identity.peer
        self._spent = settings.spent
        # By author and start.
        self._records: dict[PeerId, dict[int, tuple[PrivacyBudgetRecord, SignedRecord]]] = {}
        self._exchange = RecordExchange(KIND, KEY_BYTES, self._records_for)
        self._reported: StepHistory = ()  # Our own steps, according to records of earlier runs.
        self._has_unaccounted_steps = False  # The trainer has not counted all reported steps.
        self._awaits_peers = settings.spent is not None
        self._first_answer_at = math.inf
        self._is_accounting = False  # An `AccountPrivacy` request is pending.
        self._account_at = context.now
        self._exchange_at = context.now
        self._changed_at = math.inf  # When `is_held` changed, until the other modes have ticked.
        self._greeted: set[PeerId] = set()
        self._may_request: set[PeerId] = set()  # Each may request records once.
        self._answered_at: dict[PeerId, float] = {}  # When we last answered each peer's vector.
        for signed in context.saved.budgets:
            with suppress(RemoteError):  # It was signed for another schema.
                self._add_record(signed)
        self._update_hold(context.now)

    @property
    def _is_unsure(self) -> bool:
        return self._awaits_peers or self._has_unaccounted_steps

    def _update_hold(self, now: float) -> None:
        """Stop training while the budget is spent or uncertain, and resume it otherwise."""
        spent = self._spent
        if spent is not None and self._reported:
            all_steps = count_steps(merge_histories(spent.history, self._reported))
            self._has_unaccounted_steps = all_steps > count_steps(spent.history)
        is_held = self._is_unsure or (spent is not None and spent.is_over)
        if is_held != self._context.model.is_held:
            self._context.model.is_held = is_held
            self._changed_at = now

    def _records_for(self, peer: PeerId) -> dict[bytes, VersionedRecord]:
        return {
            record.key: VersionedRecord(signed, record.steps)
            for by_start in self._records.values()
            for record, signed in by_start.values()
        }

    @property
    def deadline(self) -> float:
        deadline = self._changed_at
        if self._is_unsure and not self._is_accounting:
            deadline = min(deadline, self._account_at)
        if self._has_records and self._context.active:
            deadline = min(deadline, self._exchange_at)
        return deadline

    @property
    def _has_records(self) -> bool:
        return bool(self._records) or self._spent is not None

    def tick(self, turn: Turn) -> None:
        """Request a recount from the trainer, and reconcile records with one peer, if due."""
        self._changed_at = math.inf
        if not self._is_accounting and turn.now >= self._account_at and self._is_unsure:
            self._is_accounting = True
            turn.add(AccountPrivacy(self._reported))
        if self._has_records and self._context.active and turn.now >= self._exchange_at:
            authors = 0 if self._awaits_peers else len(self._records)
            self._exchange_at = turn.now + max(
                self._limits.presence_s_min, self._limits.presence_s * authors
            )
            self._start_exchange(self._context.randomness.choice(list(self._context.active)), turn)

    def _start_exchange(self, peer: PeerId, turn: Turn) -> None:
        self._may_request.add(peer)
        self._exchange.start(peer, turn)

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Compare records with a new peer."""
        if link.peer not in self._greeted and self._has_records:
            self._greeted.add(link.peer)
            self._start_exchange(link.peer, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        self._answered_at.pop(peer, None)
        self._greeted.discard(peer)
        self._may_request.discard(peer)

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        """Drop the records of a peer that is no longer a member."""
        self._records.pop(peer, None)

    def on_event(self, event: Event, turn: Turn) -> None:
        """Sign the privacy spent so far, and send it to all active peers ahead of the update."""
        if isinstance(event, PrivacySpent):
            self._is_accounting = False
            self._account_at = turn.now + ACCOUNT_INTERVAL_S
            if turn.now >= self._first_answer_at + SETTLE_S:
                self._awaits_peers = False
        spent = event.spent if isinstance(event, Trained | TrainedLocally) else event
        if not isinstance(spent, PrivacySpent):
            return
        before = self._spent
        self._spent = spent
        self._update_hold(turn.now)
        if before is None or before.history != spent.history:
            record = PrivacyBudgetRecord(
                self._me, self._context.start, math.ceil(1000 * spent.epsilon), spent.history
            )
            signed = sign_record(self._context.identity, KIND, self._context.scope, record)
            self._store(record, signed)
            for peer in self._context.active:
                self._exchange.send(peer, [VersionedRecord(signed)], turn)

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        match message:
            case RecordVersionVector(RecordKind.PRIVACY_BUDGET, versions):
                if self._may_answer(link, turn.now):
                    self._answer(link.peer, versions, turn)
            case Records(RecordKind.PRIVACY_BUDGET):
                self._on_records(link, message, turn)

    def _answer(self, peer: PeerId, versions: bytes, turn: Turn) -> None:
        self._exchange.answer(peer, versions, turn)
        # Send the peer's own records regardless of its vector: a member can forge colliding keys.
        records = [VersionedRecord(signed) for _, signed in self._records.get(peer, {}).values()]
        self._exchange.send(peer, records, turn)
        turn.send(peer, Records(KIND, (), b""))  # Marks the end of the answer.

    def _on_records(self, link: Link, message: Records, turn: Turn) -> None:
        size = sum(len(signed.body) for signed in message.records)
        for _ in range(len(message.records) // RECORDS_PER_CHARGE + size // BYTES_PER_CHARGE):
            link.charge(turn.now, self._limits)
        for signed in message.records:
            self._add_record(signed)
        if message.wanted and link.peer in self._may_request:
            self._may_request.remove(link.peer)
            self._exchange.send_wanted(link.peer, message.wanted, turn)
        elif not (message.records or message.wanted):
            self._first_answer_at = min(self._first_answer_at, turn.now)
        self._update_hold(turn.now)

    def _may_answer(self, link: Link, now: float) -> bool:
        """Limit how often a peer gets an answer, because answers can be large."""
        if now - self._answered_at.get(link.peer, -math.inf) < self._limits.presence_s_min / 2:
            return False
        self._answered_at[link.peer] = now
        return True

    def _add_record(self, signed: SignedRecord) -> None:
        """Store a record if it is new. Raise `RemoteError` if it is malformed or forged."""
        record = _DECODER.unpack(signed.body, self._limits)
        author = record.author
        known = self._records.get(author, {}).get(record.start)
        if (known and record.steps <= known[0].steps) or author not in self._context.members:
            return
        is_new_author = author not in self._records and author != self._me
        needs_eviction = is_new_author and len(self._records) >= self._limits.members_max
        evicted = self._choose_evicted(author) if needs_eviction else None
        if needs_eviction and evicted is None:
            return
        check_record(signed, author, KIND, self._context.scope, self._context.identity.verify)
        if evicted is not None:
            del self._records[evicted]
        if author == self._me:
            self._reported = merge_histories(self._reported, record.history)
        self._store(record, signed)

    def _choose_evicted(self, newcomer: PeerId) -> PeerId | None:
        """Return the author whose records make room for those of `newcomer`, if there is one."""
        members = self._context.members
        active = self._context.active
        others = [author for author in self._records if author not in active]
        gone = [author for author in others if author not in members or author in members.dormant]
        if gone and newcomer not in members.dormant:
            return gone[0]
        return others[-1] if newcomer in active else None

    def _store(self, record: PrivacyBudgetRecord, signed: SignedRecord) -> None:
        by_start = self._records.setdefault(record.author, {})
        by_start[record.start] = record, signed
        if len(by_start) > RECORDS_PER_AUTHOR:
            del by_start[min(by_start, key=lambda start: (by_start[start][0].steps, start))]

    def save(self, state: SavedState, now: float) -> SavedState:
        """Add the records to `state`."""
        return replace(
            state,
            budgets=tuple(
                signed for by_start in self._records.values() for _, signed in by_start.values()
            ),
        )

    def status(self) -> PrivacyBudgetStatus:
        """Return this node's budget, and the epsilon of each differentially private member."""
        epsilons = {
            author: max(record.epsilon for record, _ in by_start.values()) / 1000
            for author, by_start in self._records.items()
        }
        return PrivacyBudgetStatus(self._spent, self._is_unsure, epsilons)
