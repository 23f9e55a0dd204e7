"""Budgets: members keep the record of what each private member has spent, so that a restored backup
can't spend it again.

A private node sends its signed record before each update. All members pass records on, and keep
them with their checkpoints. At each start a private node holds its training until a peer has
answered. A record of an earlier start that has more steps than the node knows of is counted, also
if it comes late. Two records of each author are kept, so that the record of a restored node doesn't
replace the record that it has yet to hear.

Owns the table of records, and `ModelState.is_held`. It is a `LearningMode` that learns nothing, and
sends nothing in a swarm without a private member. Must never count a record that this node didn't
sign.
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
from p2pnode.protocols.membership.record_exchange import Held, RecordExchange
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
KEPT = 2  # records of an author
SETTLE_S = 2.0  # after the first answer, for those of other peers (guess)
ASK_S = 1.0  # between two counts while the node waits: a user's loop makes steps meanwhile


@dataclass(frozen=True, slots=True)
class PrivacyBudgetRecord:
    """Record of `author` at its start number `start`: all its steps, and their `epsilon` in
    thousandths.
    """

    author: PeerId
    start: int
    epsilon: int
    history: Annotated[tuple[NoisySteps, ...], Cap(HISTORY_MAX)]

    @property
    def key(self) -> bytes:
        """Name of the record in marks."""
        return sha256(self.author + self.start.to_bytes(8, "big")).digest()[:KEY_BYTES]

    @property
    def steps(self) -> int:
        """Number of all steps: higher in a newer record."""
        return min(STEPS_MAX, count_steps(self.history))


_BUDGET = RecordDecoder(PrivacyBudgetRecord)


@dataclass(frozen=True, slots=True)
class PrivacyBudgetSettings:
    """State of this node's budget at its start; None if it isn't private."""

    mode: ClassVar[str] = "budgets"

    spent: PrivacySpent | None = None


@dataclass(frozen=True, slots=True)
class PrivacyBudgetStatus:
    """State of this node's budget, if any.

    `waits`: for a peer's answer. `epsilons`: spent by private members.
    """

    spent: PrivacySpent | None
    waits: bool
    epsilons: dict[PeerId, float]


class PrivacyBudgetMode(LearningMode):
    """Budget of one node, and the records of all private members (a `LearningMode`)."""

    messages: frozenset[type] = frozenset({RecordVersionVector, Records})
    events: frozenset[type] = frozenset({PrivacySpent, Trained, TrainedLocally})

    def __init__(self, settings: PrivacyBudgetSettings, context: ModeContext) -> None:
        self._context = context
        self._limits = context.limits
        self._me = context.identity.peer
        self._spent = settings.spent
        # By author and start.
        self._records: dict[PeerId, dict[int, tuple[PrivacyBudgetRecord, SignedRecord]]] = {}
        self._exchange = RecordExchange(KIND, KEY_BYTES, self._held)
        self._heard: StepHistory = ()  # our steps, by the records of earlier starts
        # The trainer hasn't counted all of them; a request awaits its answer.
        self._lacks = self._asking = False
        self._asked = set[PeerId]()  # peers that may want records, once
        # When the marks of a linked peer were last answered.
        self._answered: dict[PeerId, float] = {}
        self._waits = settings.spent is not None
        self._heard_at = math.inf
        self._ask_at = self._exchange_at = context.now
        self._changed_at = math.inf  # of `is_held`, until the other modes have had a tick
        self._greeted = set[PeerId]()
        for signed in context.saved.budgets:
            with suppress(RemoteError):  # of another model
                self._take(signed)
        self._hold(context.now)

    @property
    def _is_unsure(self) -> bool:
        return self._waits or self._lacks

    def _hold(self, now: float) -> None:
        if self._spent is not None and self._heard:
            self._lacks = count_steps(
                merge_histories(self._spent.history, self._heard)
            ) > count_steps(self._spent.history)
        is_held = self._is_unsure or (self._spent is not None and self._spent.is_over)
        if is_held != self._context.model.is_held:
            self._context.model.is_held = is_held
            self._changed_at = now

    def _held(self, peer: PeerId) -> dict[bytes, Held]:
        return {
            one.key: Held(signed, one.steps)
            for starts in self._records.values()
            for one, signed in starts.values()
        }

    @property
    def deadline(self) -> float:
        """Time of the next exchange of records, or of the next request to the trainer."""
        ask_at = self._ask_at if self._is_unsure and not self._asking else math.inf
        return min(
            self._changed_at,
            ask_at,
            self._exchange_at if self._exchanges and self._context.active else math.inf,
        )

    @property
    def _exchanges(self) -> bool:
        return bool(self._records) or self._spent is not None

    def tick(self, turn: Turn) -> None:
        """Have the trainer count, and compare records with one peer."""
        self._changed_at = math.inf
        if not self._asking and turn.now >= self._ask_at and self._is_unsure:
            self._asking = True
            turn.add(AccountPrivacy(self._heard))
        if self._exchanges and self._context.active and turn.now >= self._exchange_at:
            authors = 0 if self._waits else len(self._records)
            self._exchange_at = turn.now + max(
                self._limits.presence_s_min, self._limits.presence_s * authors
            )
            self._ask(self._context.randomness.choice(list(self._context.active)), turn)

    def _ask(self, peer: PeerId, turn: Turn) -> None:
        self._asked.add(peer)
        self._exchange.ask(peer, turn)

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Compare records with a new peer."""
        if link.peer not in self._greeted and self._exchanges:
            self._greeted.add(link.peer)
            self._ask(link.peer, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Forget the link."""
        self._answered.pop(peer, None)
        self._greeted.discard(peer)
        self._asked.discard(peer)

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        """Drop the records of a peer that is no longer a member."""
        self._records.pop(peer, None)

    def on_event(self, event: Event, turn: Turn) -> None:
        """Sign what is spent now, and tell all active peers before they get the update."""
        if isinstance(event, PrivacySpent):
            self._asking = False
            self._ask_at = turn.now + ASK_S
            self._waits &= turn.now < self._heard_at + SETTLE_S
        spent = event.spent if isinstance(event, Trained | TrainedLocally) else event
        if not isinstance(spent, PrivacySpent):
            return
        before = self._spent
        self._spent = spent
        self._hold(turn.now)
        if before is None or before.history != spent.history:
            own = PrivacyBudgetRecord(
                self._me, self._context.start, math.ceil(1000 * spent.epsilon), spent.history
            )
            self._keep(
                own, signed := sign_record(self._context.identity, KIND, self._context.scope, own)
            )
            for peer in self._context.active:
                self._exchange.send(peer, [Held(signed)], turn)

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        """Answer marks, or take records.

        Raises RemoteError for a record that its author didn't sign.
        """
        match message:
            case RecordVersionVector(RecordKind.PRIVACY_BUDGET, marks) if self._may_answer(
                link, turn.now
            ):
                self._exchange.answer(link.peer, marks, turn)
                theirs = [Held(signed) for _, signed in self._records.get(link.peer, {}).values()]
                # Whatever the marks say: a member can forge equal keys.
                self._exchange.send(link.peer, theirs, turn)
                turn.send(link.peer, Records(KIND, (), b""))  # the end of the answer
            case Records(RecordKind.PRIVACY_BUDGET, records, wanted):
                for _ in range(
                    len(records) // 4 + sum(len(signed.body) for signed in records) // 1024
                ):
                    link.charge(turn.now, self._limits)
                for signed in records:
                    self._take(signed)
                if wanted and link.peer in self._asked:
                    self._asked.remove(link.peer)
                    self._exchange.send_wanted(link.peer, wanted, turn)
                elif not (records or wanted):
                    self._heard_at = min(self._heard_at, turn.now)
                self._hold(turn.now)

    def _may_answer(self, link: Link, now: float) -> bool:
        """Return True if the peer's last marks are long enough ago: an answer may be large."""
        if now - self._answered.get(link.peer, -math.inf) < self._limits.presence_s_min / 2:
            return False
        self._answered[link.peer] = now
        return True

    def _take(self, signed: SignedRecord) -> None:
        """Keep a record if it is new.

        Raises RemoteError when it is malformed, or its author didn't sign it.
        """
        one = _BUDGET.unpack(signed.body, self._limits)
        active = self._context.active
        known = self._records.get(one.author, {}).get(one.start)
        is_full = (
            one.author not in self._records
            and one.author != self._me
            and len(self._records) >= self._limits.members_max
        )
        if (
            (known and one.steps <= known[0].steps)
            or one.author not in self._context.members
            or (is_full and one.author not in active)
        ):
            return
        check_record(signed, one.author, KIND, self._context.scope, self._context.identity.verify)
        if is_full:
            del self._records[
                next(author for author in reversed(self._records) if author not in active)
            ]
        if one.author == self._me:
            self._heard = merge_histories(self._heard, one.history)
        self._keep(one, signed)

    def _keep(self, one: PrivacyBudgetRecord, signed: SignedRecord) -> None:
        starts = self._records.setdefault(one.author, {})
        starts[one.start] = one, signed
        if len(starts) > KEPT:
            del starts[min(starts, key=lambda start: (starts[start][0].steps, start))]

    def save(self, state: SavedState, now: float) -> SavedState:
        """Add the records to `state`."""
        return replace(
            state,
            budgets=tuple(
                signed for starts in self._records.values() for _, signed in starts.values()
            ),
        )

    def status(self) -> PrivacyBudgetStatus:
        """Return this node's budget, and the epsilon of each private member."""
        told = {
            author: max(one.epsilon for one, _ in starts.values()) / 1000
            for author, starts in self._records.items()
        }
        return PrivacyBudgetStatus(self._spent, self._is_unsure, told)
