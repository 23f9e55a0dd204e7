"""Resolve a conflict of histories by adopting the checkpoint of a peer whose history weighs more.

A peer's checkpoint is an untrusted model. It takes this path:

1. It is requested from one peer, and fetched as an ordinary blob.
2. The training process evaluates it on local data. If it is useless, it is refused.
3. It replaces the sum. Local entries that directly follow the checkpoint are applied again, and any
   other entries that it lacks are dropped. A fraction of the old shared model minus the new shared
   model becomes local progress, so what was learned flows back through ordinary updates. That
   fraction is dropped entries / (dropped + gained entries), but at most a half.
4. If it was far worse than the previous model, it is on *probation*. The previous sum stays on
   disk, and the new one is neither saved nor served, until it has recovered. If training fails to
   repair it, or a source is banned, or the node restarts, the previous sum comes back.

After a bad checkpoint, its source is not asked for a time that doubles in each case.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.jobs import Adopt, Adopted, Inspect, Inspected, RollBack, Verdict
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.replication.events import HistoryReplaced
from p2pnode.protocols.replication.messages import LedgerCheckpointOffer
from p2pnode.protocols.replication.peer_state import NEVER, PeerLedgerState
from p2pnode.protocols.transfer.fetch import Requester
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.identity import PeerId, display_name, peer_text
from p2pnode.protocols.wire.limits import remember
from p2pnode.protocols.wire.merkle import Digest

PROBATION_ROUNDS = 200  # Doubles after each failed probation.
KEEP_MAX = 0.5  # The side that yields has less weight, even if it has more entries.
DOUBLINGS_MAX = 10
SOURCES_MAX = 64  # Limits each table of sources.
# Longest duration of a checkpoint fetch, the same as for a model (`fetch_s_max`).
CHECKPOINT_FETCH_S_MAX = 21_600.0


@dataclass(slots=True)
class _Candidate:
    """A peer's checkpoint, from its offer until it is adopted or dropped."""

    digest: Digest
    source: PeerId
    offered_at: float
    parked_at: float | None = None  # Since when the fetch has had no source.
    is_fetched: bool = False
    vector: tuple[PrefixHash, ...] = ()


@dataclass(frozen=True, slots=True)
class _Backoff:
    failures: int
    until: float


class Adoption(Requester):
    """Fetches, checks and adopts checkpoints, one at a time.

    Args:
        merge_max: See `Ledger.adopt`.
        on_job: Called when a job has been queued outside of the mode's own events.

    Attributes:
        count: Number of adopted checkpoints.
        on_probation: The sources of the checkpoints that have not passed their probation yet.
    """

    def __init__(
        self,
        ledger: Ledger,
        context: ModeContext,
        *,
        peer_states: Mapping[PeerId, PeerLedgerState],
        merge_max: float,
        on_job: Callable[[Turn], None],
    ) -> None:
        self._ledger = ledger
        self._context = context
        self._limits = context.limits
        self._transfers = context.transfers
        self._peer_states = peer_states
        self._usual_merge_max = merge_max
        self._on_job = on_job
        self._candidate: _Candidate | None = None
        self._next_request_at = NEVER
        # Sources take turns, so that a source that never delivers cannot block all adoptions.
        self._last_turn_at: dict[PeerId, float] = {}
        self._is_joining = True  # Until the node has agreed with a peer, or adopted a checkpoint.
        self._distrusted: dict[PeerId, _Backoff] = {}
        self._slow_fetches = 0
        self._failed_probations = 0
        self._rollback_reason = ""
        self._next_job: Inspect | Adopt | RollBack | None = None
        self._wants_save = False
        self.count = 0
        self.on_probation: dict[PeerId, None] = {}

    @property
    def is_busy(self) -> bool:
        """True if a checkpoint is being fetched or adopted."""
        return self._candidate is not None

    @property
    def is_under_way(self) -> bool:
        """True if `is_busy`, unless the fetch is waiting for a source."""
        return self._candidate is not None and self._candidate.digest not in self._transfers.parked

    @property
    def may_replace_ledger(self) -> bool:
        """True while a checkpoint is being inspected or adopted, or a rollback is under way."""
        is_fetched = self._candidate is not None and self._candidate.is_fetched
        return is_fetched or bool(self._rollback_reason)

    @property
    def _is_frozen(self) -> bool:
        return self._context.model.pace.is_frozen

    @property
    def _merge_max(self) -> float:
        return 0 if self._context.model.pace.final_sources else self._usual_merge_max

    def is_needed(self, now: float) -> bool:
        """Return True if this node is about to yield to a peer's history."""
        return self.is_busy or bool(self._sources(now))

    def distrusted(self, now: float) -> tuple[PeerId, ...]:
        """Return the peers whose checkpoints are refused now."""
        return tuple(peer for peer, distrust in self._distrusted.items() if now < distrust.until)

    # Jobs for the trainer

    @property
    def has_job(self) -> bool:
        """True if the sum is to be saved, or `take_job` has a job."""
        return self._wants_save or self._next_job is not None

    def request_save(self) -> None:
        """Have the sum saved, unless it is on probation."""
        if not self.on_probation:
            self._wants_save = True

    def take_save(self) -> bool:
        """Return True, once, if the sum is to be saved before any other job."""
        wants_save = self._wants_save
        self._wants_save = False
        return wants_save

    def take_job(self) -> Inspect | Adopt | RollBack | None:
        """Return the job that comes before any but a save, once."""
        job = self._next_job
        self._next_job = None
        return job

    # Fetching

    def _sources(self, now: float) -> list[PeerLedgerState]:
        """Return the peers whose checkpoint this node would adopt.

        A conflict may resolve itself when other peers deliver the missing entries. So a later
        comparison must have confirmed it, unless this node has just started.
        """
        return [
            state
            for peer, state in self._peer_states.items()
            if not self._is_frozen
            and self._should_yield_to(state)
            and peer in self._context.members
            and peer not in self.distrusted(now)
        ]

    def _should_yield_to(self, state: PeerLedgerState) -> bool:
        conflict = state.conflict
        if final_sources := self._context.model.pace.final_sources:
            # The ledger that has ended a run takes no further entry, so this node drops its own.
            summary = state.received_summary
            if summary is None or state.link.peer not in final_sources:
                return False
            has_more = summary.entries <= self._ledger.entries
            return summary.ledger != self._ledger.digest and (has_more or conflict is not None)
        if conflict is None or not conflict.should_yield:
            return False
        return conflict.is_confirmed or self._is_joining

    def step(self, turn: Turn) -> None:
        """Request a checkpoint, or resume its fetch, if that is due."""
        if self._is_joining and any(state.is_compared for state in self._peer_states.values()):
            self._is_joining = False
        if any(peer not in self._context.members for peer in self.on_probation):
            self._roll_back("the source of an unproven checkpoint has been banned")
        if self._candidate is not None and self._candidate.digest in self._transfers.parked:
            self._resume(self._candidate, turn)
        if self._candidate is not None and self._is_too_slow(self._candidate, turn.now):
            self._slow_fetches += 1
            self._transfers.forget(self._candidate.digest, turn)
            self._candidate = None
        if self._candidate is not None or turn.now < self._next_request_at:
            return
        self._next_request_at = NEVER
        if self._context.server.bulk and (sources := self._sources(turn.now)):
            state = min(sources, key=lambda state: self._last_turn_at.get(state.link.peer, NEVER))
            remember(self._last_turn_at, state.link.peer, turn.now, SOURCES_MAX)
            self._next_request_at = turn.now + self._limits.checkpoint_wait_s
            state.request_checkpoint(turn)

    @property
    def deadline(self) -> float:
        """The time at which `step` next has work to do. Comparisons with peers also trigger it."""
        if self._candidate is None and self._next_request_at != NEVER:
            return self._next_request_at
        return math.inf

    def on_offer(self, state: PeerLedgerState, offer: LedgerCheckpointOffer, turn: Turn) -> None:
        """Fetch a checkpoint, if this node has asked that peer for one and still needs it."""
        peer = state.link.peer
        is_wanted = state.may_offer and state in self._sources(turn.now)
        if self._candidate is not None or not is_wanted or offer.digest in self._transfers:
            return
        state.on_offer_accepted()
        remember(self._last_turn_at, peer, turn.now, SOURCES_MAX)
        if offer.size > self._limits.model_bytes_max:
            self._reject(peer, f"its {offer.size} bytes exceed the limit model_bytes_max", turn)
        elif offer.digest in self._context.refs:
            self._context.refs.keep(offer.digest)
            self._candidate = _Candidate(offer.digest, peer, turn.now)
            self.on_fetched(turn)
        elif self._context.server.bulk and self._transfers.room_for(offer.size, 0):
            self._candidate = _Candidate(offer.digest, peer, turn.now)
            stale_at = turn.now + CHECKPOINT_FETCH_S_MAX
            self._transfers.fetch(
                offer.digest,
                offer.size,
                self,
                [peer],
                stale_at=stale_at,
                complete_bytes=0,
                turn=turn,
            )

    def _is_too_slow(self, candidate: _Candidate, now: float) -> bool:
        """Return True if another source should get a turn.

        The allowed time doubles, in case it is this node's own link that is slow.
        """
        allowed_s = self._limits.offer_age_s_max * (1 << min(self._slow_fetches, DOUBLINGS_MAX))
        if candidate.is_fetched or now < candidate.offered_at + allowed_s:
            return False
        return any(state.link.peer != candidate.source for state in self._sources(now))

    def _resume(self, candidate: _Candidate, turn: Turn) -> None:
        """Continue a parked fetch if its source is back, or else drop it for another source."""
        can_fetch = self._context.server.bulk and self._transfers.has_free_slot
        is_resumable = candidate.source in self._transfers.parked[candidate.digest].former
        if can_fetch and is_resumable and candidate.source in self._peer_states:
            self._transfers.resume(candidate.digest, [candidate.source], turn)
            if candidate.digest not in self._transfers.parked:
                candidate.parked_at = None
                return
            is_resumable = False  # The source's quota is used up.
        if candidate.parked_at is None:
            candidate.parked_at = turn.now
        # Wait for the source as long as the fetch has taken so far, unless no fetch is needed.
        patience_s = candidate.parked_at - candidate.offered_at if is_resumable else 0.0
        patience_s = min(patience_s, self._limits.checkpoint_retry_s)
        has_caught_up = bool(self._peer_states) and all(
            state.is_compared for state in self._peer_states.values()
        )
        has_alternative = has_caught_up or bool(self._sources(turn.now))
        if has_alternative and turn.now >= candidate.parked_at + patience_s:
            self._transfers.forget(candidate.digest, turn)
            self._candidate = None

    def on_fetched(self, turn: Turn) -> None:
        """Have the checkpoint inspected."""
        assert self._candidate is not None, "no checkpoint was requested"
        self._candidate.is_fetched = True
        if self._rollback_reason or self._is_frozen:
            self._drop_candidate(turn)
            return
        self._next_job = Inspect(self._candidate.digest)
        self._on_job(turn)

    def on_given_up(self) -> None:
        """Forget a fetch that failed or took too long."""
        self._candidate = None

    def _drop_candidate(self, turn: Turn) -> None:
        if self._candidate is not None and self._candidate.is_fetched:
            self._context.refs.release(self._candidate.digest, turn)
            self._candidate = None

    # Adopting

    def on_inspected(self, result: Inspected, turn: Turn, *, guards_model: bool) -> None:
        """Adopt an inspected checkpoint, or reject it. See `Adopt` for `guards_model`."""
        candidate = self._candidate
        assert candidate is not None, "a candidate is kept while its jobs run"
        source = self._peer_states.get(candidate.source)
        has_caught_up = source is not None and source.is_compared
        has_caught_up &= not self._context.model.pace.final_sources
        if result.verdict is Verdict.BAD:
            self._reject(candidate.source, result.reason, turn)
        elif not self._ledger.can_hold(result.vector):
            self._reject(candidate.source, "its version vector is malformed or too long", turn)
        elif candidate.source not in self._context.members:
            self._report_refusal(candidate.source, "it has been banned", turn)
        elif not (has_caught_up or self._rollback_reason):
            candidate.vector = result.vector
            is_suspect = result.verdict is Verdict.SUSPECT
            self._adopt(candidate, is_suspect=is_suspect, guards_model=guards_model)
            return
        self._drop_candidate(turn)

    def _adopt(self, candidate: _Candidate, *, is_suspect: bool, guards_model: bool) -> None:
        lost, gained = self._ledger.losses(candidate.vector, self._merge_max)
        rounds = PROBATION_ROUNDS << min(self._failed_probations, DOUBLINGS_MAX)
        if is_suspect and not self.on_probation:
            self._wants_save = True  # This is the state to roll back to.
        drops_others = self._ledger.would_drop_others(candidate.vector, self._merge_max)
        self._next_job = Adopt(
            candidate.digest,
            keep=min(KEEP_MAX, lost / max(1, lost + gained)),
            probation_rounds=rounds if is_suspect else 0,
            guards_model=guards_model,
            is_lossy=drops_others or lost > gained,
        )

    def on_save_failed(self, turn: Turn) -> None:
        """Postpone an adoption that needs a saved sum to roll back to. Its source is not blamed."""
        job = self._next_job
        if self._candidate is None or not isinstance(job, Adopt) or not job.probation_rounds:
            return
        reason = "it is worse on local data, and the current model could not be saved first"
        self._report_refusal(self._candidate.source, reason, turn)
        self._next_job = None
        self._drop_candidate(turn)
        self._next_request_at = turn.now + self._limits.checkpoint_retry_s

    def on_adopted(self, job: Adopt, result: Adopted, turn: Turn) -> HistoryReplaced | None:
        """Finish an adoption. Return None unless the checkpoint has replaced the sum."""
        candidate = self._candidate
        assert candidate is not None, "a candidate is kept while its jobs run"
        self._drop_candidate(turn)
        source = candidate.source
        if result.reason:
            self._reject(source, result.reason, turn)
            return None

        lost, gained = self._ledger.losses(candidate.vector, self._merge_max)
        self._ledger.adopt(candidate.vector, self._merge_max)
        self._is_joining = False
        self.count += 1
        name = display_name("", source)
        text = f"adopted the shared model of {name}: {gained:,} parts of updates gained"
        if lost:
            text += f", {lost:,} discarded"
        if job.probation_rounds or self.on_probation:
            remember(self.on_probation, source, None, SOURCES_MAX)
            self._wants_save = False
            text += "; it is worse on local data, so the previous model is kept until it recovers"
        turn.report(ReportKind.CHECKPOINT_ADOPTED, source, text, authors=(source,))
        return HistoryReplaced(candidate.vector, source)

    def _reject(self, source: PeerId, reason: str, turn: Turn) -> None:
        self._distrust(source, turn.now)
        self._report_refusal(source, reason, turn)

    def _report_refusal(self, source: PeerId, reason: str, turn: Turn) -> None:
        text = f"refused the shared model of {peer_text(source)}: {reason}"
        turn.report(ReportKind.CHECKPOINT_REJECTED, source, text, authors=(source,))

    def _distrust(self, source: PeerId, now: float) -> None:
        failures = self._distrusted[source].failures if source in self._distrusted else 0
        delay_s = self._limits.checkpoint_retry_s * (1 << min(failures, DOUBLINGS_MAX))
        remember(self._distrusted, source, _Backoff(failures + 1, now + delay_s), SOURCES_MAX)

    # Probation

    def on_verdict(self, verdict: Verdict, turn: Turn) -> None:
        """End a probation if the trainer's verdict on the shared model says so."""
        if verdict is Verdict.SUSPECT or not self.on_probation or self._rollback_reason:
            return
        sources = tuple(self.on_probation)
        if verdict is Verdict.BAD:
            self._failed_probations += 1
            for source in sources:
                self._distrust(source, turn.now)
            self._roll_back("an adopted checkpoint has stayed much worse on local data")
            return
        self.on_probation = {}
        self._wants_save = True
        names = ", ".join(map(peer_text, sources))
        text = f"the shared model adopted from {names} has passed its probation, and is kept"
        turn.report(ReportKind.CHECKPOINT_PROVEN, None, text, authors=sources)

    def _roll_back(self, reason: str) -> None:
        if not self._rollback_reason:
            self._rollback_reason = reason
            self._next_job = RollBack()

    def on_rolled_back(self, vector: tuple[PrefixHash, ...], turn: Turn) -> None:
        """Continue from this node's own checkpoint, whose version vector is `vector`."""
        # Entries that were made on top of an unproven checkpoint are useless without it.
        self._ledger.adopt(vector, 0 if self.on_probation else math.inf)
        self._next_job = None
        self._drop_candidate(turn)
        sources = tuple(self.on_probation)
        reason = self._rollback_reason or "the training process has crashed"
        text = f"returned to the last saved shared model, because {reason}"
        if sources:
            text += f" (from {', '.join(map(peer_text, sources))})"
        turn.report(ReportKind.ROLLED_BACK, None, text, authors=sources)
        self.on_probation = {}
        self._rollback_reason = ""
