"""The `sparse` and `scalars` modes: all nodes replicate one ledger, whose sum is the shared model.

The shared model is a function of the set of entries, so the protocol's only task is to give every
node the same set. An entry takes this path:

1. `sum_jobs` asks the training process for entries, when `pacer` allows it. `compression` chooses
   how sparse they are.
2. `publisher` signs them in batches.
3. `broadcast` pushes them to peers. `anti_entropy` finds what was missed, and `repair` requests it.
4. `ledger` verifies them, `changes` has them stored, and `sum_jobs` applies them to the sum.
5. `log_table` compacts them when it needs the memory.

If two nodes cannot get the same set by exchanging entries, `history` decides which node yields.
That node's `adoption` fetches the sum from the other node's `checkpoint_server`.

Source: Zelikman et al. 2023, "Just One Byte (per gradient)", arXiv 2306.10015.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import get_args

from p2pnode.protocols.api.events import (
    Adopted,
    Applied,
    BandwidthAllowed,
    Event,
    Fingerprinted,
    Finish,
    Inspected,
    LedgerEvent,
    ModelImproving,
    Pause,
    PauseReason,
    RolledBack,
    SaveRequested,
    SumSaved,
    TrainedLocally,
)
from p2pnode.protocols.api.jobs import SaveSum, Verdict
from p2pnode.protocols.api.links import PENALTY_FLOOD, Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.ledger.adoption import Adoption
from p2pnode.protocols.ledger.anti_entropy import AntiEntropy
from p2pnode.protocols.ledger.broadcast import Broadcast
from p2pnode.protocols.ledger.changes import ChangeDispatcher
from p2pnode.protocols.ledger.checkpoint_server import CheckpointServer
from p2pnode.protocols.ledger.compression import CompressionControl
from p2pnode.protocols.ledger.departure import Departure
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.messages import (
    BatchesKind,
    BatchRequest,
    LedgerCheckpointOffer,
    LedgerCheckpointRequest,
    LedgerMessage,
    LedgerSummary,
    Prune,
    SignedBatches,
    VersionVector,
)
from p2pnode.protocols.ledger.pacer import Pacer
from p2pnode.protocols.ledger.participants import ROUND_S_MIN, Participants
from p2pnode.protocols.ledger.peer_state import PeerLedgerState
from p2pnode.protocols.ledger.publisher import Publisher
from p2pnode.protocols.ledger.repair import RangeRepair
from p2pnode.protocols.ledger.settings import LedgerSettings, adapt_limits, entry_code
from p2pnode.protocols.ledger.status import Conflict, LedgerStatus
from p2pnode.protocols.ledger.sum_jobs import SumJobs
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.entries import (
    EntryCode,
    EntryRange,
)
from p2pnode.protocols.wire.identity import PeerId, author_of, peer_text
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import Message, Pong

# Peers have made the updates that arrive so soon after a pause while this node still trained. If
# those were judged, members that pause together would serve different models. Not tuned.
PAUSE_GRACE_ROUNDS = 2


class LedgerMode(LearningMode):
    """Connects the ledger's components, and dispatches events and messages to them.

    `ChangeDispatcher` requests the ledger's disk writes as it changes, so this class does not
    override `LearningMode.save`.

    Raises:
        ValueError: The settings name an unknown code, or the saved ledger is inconsistent.
    """

    messages: frozenset[type] = frozenset({*get_args(LedgerMessage), Pong})
    # `_on_batches` applies its own rate limit, which exempts batches that this node requested.
    self_limited: frozenset[type] = frozenset({SignedBatches})
    events: frozenset[type] = frozenset(get_args(LedgerEvent))

    def __init__(self, settings: LedgerSettings, context: ModeContext) -> None:
        code = entry_code(settings.code)
        limits = adapt_limits(code, context.limits)
        me = context.identity.peer
        now = context.now
        self._context = context
        self._settings = settings
        self._limits = limits
        self._now = now
        self._roster_changes = context.members.changes
        self._catch_up_entries = math.inf
        self._is_caught_up = False
        self._has_head_start = False
        self._awaits_head_start = False
        self._pause_reason: PauseReason | None = None
        self._verdict = Verdict.GOOD

        self.ledger = _restore_ledger(context, code, limits)
        context.model.entries = self.ledger.entries
        self.peer_states: dict[PeerId, PeerLedgerState] = {}
        self.participants = Participants(
            self.ledger, me, limits, entries_per_round=settings.entries_per_round, now=now
        )
        self._compression = (
            CompressionControl(code, limits, self.peer_states)
            if isinstance(code, SparseCode)
            else None
        )
        self.checkpoints = CheckpointServer(self.ledger, context, limits)
        self.jobs = SumJobs(
            self.ledger,
            self.participants,
            settings,
            limits,
            vector=self.checkpoints.vector,
            entry_bytes=code.entry_bytes,
            compression=self._compression,
            now=now,
        )
        self.broadcast = Broadcast(self.ledger, limits, self.peer_states)
        self.repair = RangeRepair(self.ledger, limits, self.peer_states, self.broadcast)
        self.anti_entropy = AntiEntropy(
            self.ledger,
            settings,
            limits,
            peer_states=self.peer_states,
            participants=self.participants,
        )
        self.adoption = Adoption(
            self.ledger,
            context,
            peer_states=self.peer_states,
            jobs=self.jobs,
            merge_max=settings.merge_entries_max,
            on_job=self._advance,
        )
        self._changes = ChangeDispatcher(
            jobs=self.jobs,
            broadcast=self.broadcast,
            participants=self.participants,
            compression=self._compression,
            settings=settings,
        )
        self._publisher = Publisher(
            self.ledger,
            context.identity,
            settings,
            broadcast=self.broadcast,
            changes=self._changes,
            now=now,
        )
        self._pacer = Pacer(
            self.ledger,
            settings,
            limits,
            peer_states=self.peer_states,
            jobs=self.jobs,
            repair=self.repair,
            adoption=self.adoption,
            publisher=self._publisher,
            compression=self._compression,
            now=now,
        )
        self._departure = Departure(self.ledger, peer_states=self.peer_states, jobs=self.jobs)

    # Events from the local node

    def on_event(self, event: Event, turn: Turn) -> None:
        """Process the result of a job, or a local change such as a pause or a bandwidth limit."""
        match event:
            case TrainedLocally():
                self._has_head_start = event.has_head_start
                self.jobs.on_trained(event, turn.now)
                self._publisher.append(event.codes, turn.now)
                self.jobs.schedule.pause(turn.now + event.pause_s)
                if event.verdict is not None:
                    self._on_verdict(event.verdict, turn)
            case Applied(verdict):
                self.jobs.on_applied()
                self._on_verdict(verdict, turn)
            case Fingerprinted(state):
                self.jobs.on_fingerprinted(state, turn.now)
                self.anti_entropy.on_fingerprint(self.jobs.fingerprinted, state)
            case SaveRequested():
                self._request_save()
            case SumSaved():
                self.checkpoints.on_saved(self.jobs.finish(SaveSum).vector, event, turn)
                if event.reason:
                    self.adoption.on_save_failed(turn)
            case Inspected():
                self.adoption.on_inspected(event, turn)
            case Adopted():
                if (source := self.adoption.on_adopted(event, turn)) is not None:
                    self._on_history_replaced(source, turn.now)
                    self._on_verdict(event.verdict, turn)
            case RolledBack():
                self.adoption.on_rolled_back(self.checkpoints.vector, turn)
                self._on_history_replaced(None, turn.now)
                self._verdict = Verdict.GOOD
            case Pause(paused, reason):
                self._pause_reason = reason if paused else None
            case Finish():
                self.jobs.is_finishing = True
            case ModelImproving(is_improving):
                self.jobs.schedule.is_improving = is_improving
            case BandwidthAllowed(bytes_per_s) if self._compression is not None:
                self._compression.allowed_bytes_per_s = bytes_per_s
        self._advance(turn)

    def _on_verdict(self, verdict: Verdict, turn: Turn) -> None:
        self._verdict = verdict
        self.adoption.on_verdict(verdict, turn)

    def _request_save(self) -> None:
        if not self.adoption.on_probation:
            self.jobs.wants_save = True

    def _on_history_replaced(self, source: PeerId | None, now: float) -> None:
        self.checkpoints.forget_requests()
        self.anti_entropy.on_history_replaced(source, now)

    def leave(self, turn: Turn) -> None:
        """Publish and store the remaining entries."""
        self._publisher.publish(turn, flush=True)
        self.broadcast.send_pending(turn)
        self._changes.save(turn, is_skipped=bool(self.adoption.on_probation))

    # Peers

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Start exchanging entries with a peer."""
        self._drop_inactive_peers()
        if link.peer in self.peer_states:
            return
        self.participants.on_reconnected(self._pacer.outage_s(turn.now), turn.now)
        state = PeerLedgerState.create(link, self._limits, turn.now)
        self.peer_states[link.peer] = state
        self.broadcast.push_own_log(state)
        self.adoption.step(turn)
        self.anti_entropy.tick(turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Forget the peer at once, so that nothing is requested from it."""
        self._now = turn.now
        self._drop_inactive_peers()

    def _drop_inactive_peers(self) -> None:
        for peer, state in list(self.peer_states.items()):
            if self._context.active.get(peer) is not state.link:
                del self.peer_states[peer]
                self.broadcast.on_peer_lost(state)
                self.repair.abandon_request(state)
                self.jobs.keep_history(self._now)
                if state.is_compared and peer in self._context.members:
                    self._pacer.on_peer_lost(state.link)

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        """Process a peer's message.

        Raises:
            RemoteError: The message violates the protocol.
        """
        self._drop_inactive_peers()
        state = self.peer_states.get(link.peer)
        try:
            if state is not None:
                self._on_active_peer_message(state, message, turn)
            elif isinstance(message, SignedBatches):
                link.charge(turn.now, self._limits)
        finally:
            self._advance(turn)

    def _on_active_peer_message(self, state: PeerLedgerState, message: Message, turn: Turn) -> None:
        match message:
            case LedgerSummary():
                self.anti_entropy.on_summary(state, message, turn)
            case VersionVector():
                self.anti_entropy.on_vector(state, message, turn)
            case BatchRequest():
                self.repair.on_request(state, message, turn)
            case SignedBatches():
                self._on_batches(state, message, turn)
            case Prune(tags):
                for tag in tags:
                    state.eager.pop(tag, None)
            case Pong(token):
                state.window.on_pong(token, turn.now)
            case LedgerCheckpointRequest() if not self.adoption.on_probation:
                # With similar weights, each node may decide to adopt the other's checkpoint.
                # Serving a checkpoint then would only swap their histories.
                is_yielding = state.conflict is not None and state.conflict.should_yield
                if not is_yielding and self.checkpoints.on_request(state.link.peer, message, turn):
                    self._request_save()
            case LedgerCheckpointOffer():
                self.adoption.on_offer(state, message, turn)

    def _on_batches(self, state: PeerLedgerState, message: SignedBatches, turn: Turn) -> None:
        is_answer = message.kind is not BatchesKind.PUSH
        if is_answer and state.free_frames:
            state.free_frames -= 1
        elif not state.receive_bucket.take(turn.now):
            reason = f"more than {state.receive_bucket.per_s:g} frames of batches a second"
            raise RemoteError(reason, PENALTY_FLOOD, code=Violation.FLOOD)
        if self._context.model.pace.is_frozen:
            return
        has_news = False
        for batch in message.batches:
            added = self.ledger.add(batch, turn.now)
            is_new = bool(added)
            has_news |= is_new
            self._changes.dispatch(added, turn, source=state)
            self.broadcast.on_batch(state, batch, message.kind, turn.now, is_new=is_new)
        if is_answer:
            self.repair.on_answer(state, message, turn.now, has_news=has_news)

    # Progress

    def tick(self, turn: Turn) -> None:
        """Run all timers that are due."""
        self._drop_inactive_peers()
        self.repair.tick(turn)
        self._advance(turn)
        self.anti_entropy.tick(turn)

    @property
    def deadline(self) -> float:
        """The time at which `tick` next has work to do."""
        model = self._context.model
        if self.jobs.pace is not model.pace or self.jobs.statistics is not model.statistics:
            return self._now
        return min(
            self.jobs.deadline,
            self.broadcast.deadline,
            self.repair.deadline,
            self.anti_entropy.deadline,
            self.adoption.deadline,
            self._pacer.deadline,
            self._publisher.deadline,
        )

    def _advance(self, turn: Turn) -> None:
        """Do all work that the last event has made possible."""
        self._now = turn.now
        self._follow_pace()
        self._follow_pause(turn.now)
        if self._context.members.changes != self._roster_changes:
            self._roster_changes = self._context.members.changes
            self.ledger.apply_membership()
            self.anti_entropy.on_members_changed()
        self.adoption.step(turn)
        # A checkpoint can hold only signed entries, and adopting one discards unsigned entries.
        must_flush = self.jobs.wants_save or self.jobs.checkpoint_job is not None
        must_flush |= self.jobs.is_paused or self.ledger.is_superseded
        self._publisher.publish(turn, flush=must_flush)
        if self.ledger.is_superseded and not self.jobs.is_training:
            self.ledger.begin_log()
        self.broadcast.send_pending(turn)
        self._departure.request_acknowledgments(turn)
        self._context.model.ledger = b"" if self.adoption.may_replace_ledger else self.ledger.digest
        self._context.model.entries = self.ledger.entries
        self._context.model.has_finished = self.jobs.has_finished
        self.repair.request_missing(turn)
        self._changes.save(turn, is_skipped=bool(self.adoption.on_probation))
        self._pacer.update(turn.now)
        self._control_flow(turn.now)
        self.jobs.is_blocked = self._pacer.should_block() or self._context.model.is_held
        if not self._is_caught_up:
            self._follow_catch_up()
        self.jobs.step(turn, self._pacer.should_withhold)

    def _follow_pace(self) -> None:
        pace = self._context.model.pace
        self.jobs.set_pace(pace)
        self.jobs.statistics = self._context.model.statistics
        if pace.is_finishing:
            self.jobs.is_finishing = True
        if self.jobs.is_finishing and self._context.model.is_held and not self.jobs.is_training:
            self.jobs.has_finished = True  # The privacy budget allows no further update.

    def _follow_pause(self, now: float) -> None:
        """An idle node trains while the shared model is worse, because nothing else repairs it."""
        jobs = self.jobs
        reason = self._pause_reason
        is_woken = reason is PauseReason.IDLE and self._verdict is not Verdict.GOOD
        is_paused = reason is not None and not is_woken
        if jobs.is_paused and not is_paused:
            self.participants.on_resumed(now)
        if not is_paused:
            jobs.guards_from = math.inf
        elif not jobs.is_paused:
            grace_s = PAUSE_GRACE_ROUNDS * max(ROUND_S_MIN, jobs.swarm_round_s)
            jobs.guards_from = now + grace_s if jobs.rounds else now
        jobs.is_paused = is_paused
        # The members of a planned run must end with the same model.
        jobs.may_keep_model = reason is not PauseReason.WAITING and not jobs.pace.longest_plan
        self.anti_entropy.is_idle = self.repair.is_idle = is_paused or jobs.is_finishing

    def _control_flow(self, now: float) -> None:
        """Announce this node's request, and keep the entries that lagging peers will need."""
        if self._compression is not None:
            self.anti_entropy.announce(
                request=self._compression.request,
                has_head_start=self._has_head_start and self.jobs.is_training_allowed,
            )
        states = self.peer_states.values()
        self.jobs.links = len(states)
        self.jobs.has_lagging_peer = any(state.is_lagging(now) for state in states)
        if any(state.conflict for state in states):
            self.jobs.keep_history(now)

    def _follow_catch_up(self) -> None:
        """The goal is fixed at a comparison, because a busy swarm always has entries under way."""
        # The source of a checkpoint counts as compared before its newer entries are known.
        has_compared = any(
            (state.is_compared and state.compare_at == math.inf)
            or (state.conflict is not None and not state.conflict.should_yield)
            for state in self.peer_states.values()
        )
        summaries = [
            state.received_summary
            for peer, state in self.peer_states.items()
            if state.received_summary is not None and self.ledger.authors <= {peer}
        ]
        is_coming = any(summary.has_head_start for summary in summaries)
        self._awaits_head_start |= is_coming
        if not has_compared or is_coming or self.adoption.is_needed(self._now):
            self._catch_up_entries = math.inf
            return
        known_entries = self.ledger.entries + self.repair.missing_entries
        if self._awaits_head_start:  # The summary that ends it may overtake the last entries.
            known_entries = max([known_entries, *(summary.entries for summary in summaries)])
        self._catch_up_entries = min(self._catch_up_entries, known_entries)
        self._is_caught_up = self.jobs.has_applied(self._catch_up_entries)

    # Status

    def entries(self) -> Iterable[EntryRange] | None:
        """Return the entries that a restarted training process must add to the saved checkpoint.

        The result is None if the sum cannot be rebuilt that way. The training process must then
        answer with `RolledBack`.
        """
        vector = self.checkpoints.vector
        if self.adoption.on_probation or not self.ledger.continues(vector):
            return None
        return self.jobs.applied_after(vector)

    @property
    def settled(self) -> bool:
        """True if nothing is pending, unpublished or missing, and the sum's hash is current."""
        has_conflict = any(state.conflict for state in self.peer_states.values())
        is_complete = not (has_conflict or self.adoption.is_busy or self.repair.missing_entries)
        is_hashed = self.jobs.fingerprinted == self.ledger.digest
        return is_complete and is_hashed and self.jobs.is_in_sync and not self.ledger.unpublished

    def status(self) -> LedgerStatus:
        """Return the state of the ledger and of the sum."""
        ledger = self.ledger
        jobs = self.jobs
        peer_steps = sum(
            self._settings.estimate_steps(jobs.authors, count)
            for log, count in ledger.counts().items()
            if author_of(log) != self._context.identity.peer
        )
        has_fingerprint = any(jobs.fingerprinted)
        return LedgerStatus(
            ledger=ledger.digest.hex(),
            entries=ledger.entries,
            memory_bytes=ledger.memory_bytes,
            authors=len(ledger.authors),
            own_steps=ledger.own_entries,
            updates=peer_steps,
            unpublished=ledger.unpublished,
            pending=jobs.pending + jobs.lacks_statistics,
            applying=jobs.applying,
            missing=self.repair.missing_entries,
            state_digest=jobs.state.hex() if has_fingerprint else "",
            state_at=jobs.fingerprinted.hex() if has_fingerprint else "",
            rounds=jobs.rounds,
            compression_ratio=0
            if self._compression is None
            else self._compression.compression_ratio,
            held_back=self._pacer.hold_reason(),
            paused=jobs.is_paused,
            settled=self.settled,
            caught_up=self._is_caught_up,
            diverged=self.anti_entropy.diverged,
            compacted_entries=ledger.entries - ledger.uncompacted_entries,
            compactions=ledger.compactions,
            participants=self.participants.count(self._now),
            conflicts=tuple(
                Conflict(
                    peer_id=peer_text(peer),
                    since_s=self._now - state.conflict.since,
                    detected_at=state.conflict.since,
                )
                for peer, state in self.peer_states.items()
                if state.conflict is not None
            ),
            adoptions=self.adoption.count,
            on_probation=tuple(map(peer_text, self.adoption.on_probation)),
            distrusted=tuple(map(peer_text, self.adoption.distrusted(self._now))),
            keeps_model=self._verdict is Verdict.WORSE,
            received_entries=self._changes.received_entries,
            batches=self.broadcast.new_batches,
            copies=self.broadcast.duplicates,
            departure=self._departure.status(),
            publishers=tuple(map(peer_text, self.participants.active(self._now))),
            lag=self._pacer.lag(),
        )


def _restore_ledger(context: ModeContext, code: EntryCode, limits: Limits) -> Ledger:
    return Ledger(
        context.identity.peer,
        context.scope,
        code,
        limits,
        saved=context.saved.ledger,
        verify=context.identity.verify,
        start=context.start,
        members=context.members,
    )
