"""The `sparse` and `scalars` modes: all nodes replicate one ledger, whose sum is the shared model.

The shared model is a function of the set of entries. An entry takes this path:

1. `Rounds` states the terms under which the trainer makes entries.
2. `Replicator` signs them, and brings them to every node's `Ledger`.
3. `SumJobs` has each node's trainer add them to its sum.

This module passes events between the three. In a large swarm, `Aggregation` comes between the first
two. In `sparse` mode, `Refit` fits a classifier's last layer beside the sum.

Source: Zelikman et al. 2023, "Just One Byte (per gradient)", arXiv 2306.10015.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import get_args

from p2pnode.protocols.aggregation.member import Aggregation
from p2pnode.protocols.aggregation.messages import Part, SignedPoll
from p2pnode.protocols.api.events import (
    AcceptChange,
    Adopted,
    Applied,
    Event,
    Fingerprinted,
    Inspected,
    LayerMeasured,
    LayerSolved,
    LayerUsed,
    LedgerEvent,
    RefitWanted,
    RolledBack,
    SaveRequested,
    StepsTaken,
    SumSaved,
)
from p2pnode.protocols.api.jobs import Adopt, Inspect, SaveSum, Verdict
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.settings import (
    LedgerSettings,
    SparseSettings,
    adapt_limits,
    entry_code,
)
from p2pnode.protocols.refit.member import Refit
from p2pnode.protocols.refit.messages import FitPiece, RefitMessage
from p2pnode.protocols.refit.subject import LedgerSubject
from p2pnode.protocols.replication.events import BatchAdded, HistoryReplaced
from p2pnode.protocols.replication.messages import LedgerMessage, SignedBatches
from p2pnode.protocols.replication.replicator import Replicator
from p2pnode.protocols.rounds.catch_up import CatchUpGoal
from p2pnode.protocols.rounds.participants import Participants
from p2pnode.protocols.rounds.rounds import Rounds
from p2pnode.protocols.rounds.status import Conflict, DepartureStatus, LedgerStatus
from p2pnode.protocols.rounds.sum_jobs import SumJobs
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.entries import EntryCode, EntryRange, SignedBatch
from p2pnode.protocols.wire.identity import PeerId, author_of, peer_text
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import Message, Pong


class LedgerMode(LearningMode):
    """Connects the ledger's components, and dispatches events and messages to them.

    `Replicator` requests the ledger's disk writes as it changes, so `save` leaves it out.

    Raises:
        ValueError: The settings name an unknown code, or the saved ledger is inconsistent.
    """

    messages: frozenset[type] = frozenset(
        {*get_args(LedgerMessage), *get_args(RefitMessage), Pong, SignedPoll, Part}
    )
    # `Replicator` and `Refit` apply the rate limit only to what this node has not requested.
    self_limited: frozenset[type] = frozenset({SignedBatches, FitPiece})
    events: frozenset[type] = frozenset(get_args(LedgerEvent))

    def __init__(self, settings: LedgerSettings, context: ModeContext) -> None:
        code = entry_code(settings.code)
        limits = adapt_limits(code, context.limits)
        now = context.now
        self._context = context
        self._settings = settings
        self._now = now
        self.ledger = _restore_ledger(context, code, limits)
        context.model.entries = self.ledger.entries
        context.model.has_published = self.ledger.own_entries > 0
        if isinstance(code, SparseCode):
            context.model.logs = self.ledger
            context.model.parameters = code.parameters
        participants = Participants(
            self.ledger,
            context.identity.peer,
            limits,
            entries_per_round=settings.entries_per_round,
            now=now,
        )
        participants.interval_s = settings.batch_wait_s  # Older logs wait longer than a new one.
        self.replicator = Replicator(
            self.ledger,
            context,
            settings,
            limits,
            active_authors=participants.active,
            is_idle=self._is_idle,
            on_job=self._advance,
        )
        self.rounds = Rounds(
            self.replicator, participants, settings, limits, code=code, context=context
        )
        self.refit: Refit | None = None
        if isinstance(settings, SparseSettings):
            self.refit = Refit(
                LedgerSubject(self.ledger),
                self.rounds,
                context,
                is_on=settings.refit and settings.check_labels,
                update_entries=settings.entries_per_round,
            )
        self.jobs = SumJobs(
            self.replicator,
            self.rounds,
            limits,
            refit=self.refit,
            entry_bytes=code.entry_bytes,
            now=now,
        )
        self.aggregation: Aggregation | None = None
        if isinstance(code, SparseCode) and isinstance(settings, SparseSettings):
            self.aggregation = Aggregation(
                code, self.replicator, self.rounds, context, known_members=settings.known_members
            )
        self._catch_up_goal = CatchUpGoal(self.replicator)
        self._have_peers_changed = False  # Since the last `_advance`.

    # Events from the local node

    def on_event(self, event: Event, turn: Turn) -> None:
        """Process the result of a job, or a local change such as a pause or a bandwidth limit."""
        replicator = self.replicator
        match event:
            case StepsTaken():
                if event.codes:
                    replicator.broadcast.delegate(self._context.model.routes, turn)
                self.jobs.on_trained(event, turn.now)
                if self.aggregation is not None:
                    self.aggregation.on_trained(event)
                if self.refit is not None:
                    self.refit.on_trained(event)
                if not event.poll:
                    replicator.publisher.append(event.codes, turn.now)
                if event.verdict is not None:
                    self.rounds.on_verdict(event.verdict, turn)
            case Applied(verdict):
                self.jobs.on_applied()
                self.rounds.on_verdict(verdict, turn)
            case Fingerprinted(state):
                self.jobs.on_fingerprinted(state, turn.now)
            case SaveRequested():
                replicator.adoption.request_save()
            case SumSaved():
                replicator.on_saved(self.jobs.finish(SaveSum).vector, event, turn)
            case Inspected():
                self.jobs.finish(Inspect)
                guards_model = self.rounds.may_keep_model
                replicator.adoption.on_inspected(event, turn, guards_model=guards_model)
            case Adopted():
                if replicator.on_adopted(self.jobs.finish(Adopt), event, turn):
                    self.rounds.on_verdict(event.verdict, turn)
            case RolledBack():
                replicator.on_rolled_back(turn)
                self.rounds.on_local_event(event)
            case LayerMeasured() | LayerSolved() | LayerUsed() | RefitWanted():
                assert self.refit is not None, "only `sparse` mode has these"
                if not isinstance(event, RefitWanted):
                    self.jobs.on_refit_job_done()
                self.refit.on_event(event, turn)
            case _:
                self.rounds.on_local_event(event)
                if isinstance(event, AcceptChange) and self.refit is not None:
                    self.refit.on_event(event, turn)
        self._advance(turn)

    def save(self, state: SavedState, now: float) -> SavedState:
        """Add the result of the latest refit."""
        latest = self.refit.results.latest if self.refit else None
        return state if latest is None else replace(state, refit=latest.data)

    def leave(self, turn: Turn) -> None:
        """Publish and store the remaining entries."""
        self.replicator.leave(turn)
        self._pass_on_events(turn.now)

    # Peers

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Start exchanging entries with a peer."""
        self.replicator.on_peer_active(link, turn)
        if self.refit is not None and self.refit.results.latest is not None:
            self._now = turn.now
            self._have_peers_changed = True
        self._pass_on_events(turn.now)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Stop exchanging entries with a peer."""
        self._now = turn.now
        self.replicator.on_peer_lost(turn.now)
        if self.refit is not None:
            self.refit.on_peer_lost(peer, turn)
        self._have_peers_changed = True
        self._pass_on_events(turn.now)

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        """Stop serving a banned member's fitted layer."""
        if self.refit is not None:
            self.refit.exclude(peer)

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        """Process a peer's message.

        Raises:
            RemoteError: The message violates the protocol.
        """
        try:
            if isinstance(message, RefitMessage):
                if self.refit is not None:
                    self.refit.on_message(link, message, turn)
                return
            self.replicator.on_message(link, message, turn)
            state = self.replicator.peer_states.get(link.peer)
            if isinstance(message, SignedPoll | Part) and self.aggregation and state:
                self.aggregation.on_message(state, message, turn)
        finally:
            self._advance(turn)

    # Progress

    def tick(self, turn: Turn) -> None:
        """Run all timers that are due."""
        self.replicator.time_out(turn)
        self._advance(turn)
        self.replicator.anti_entropy.tick(turn)

    @property
    def deadline(self) -> float:
        """The time at which `tick` next has work to do."""
        if self.rounds.is_outdated or self._have_peers_changed:
            return self._now
        deadline = min(self.jobs.deadline, self.replicator.deadline, self.rounds.deadline)
        return min([deadline, *(each.deadline for each in (self.aggregation, self.refit) if each)])

    def _is_idle(self) -> bool:
        return self.rounds.is_paused or self.rounds.is_finishing

    def _advance(self, turn: Turn) -> None:
        """Do all work that the last event has made possible."""
        replicator = self.replicator
        rounds = self.rounds
        model = self._context.model
        self._now = turn.now
        self._have_peers_changed = False
        self._pass_on_events(turn.now)
        rounds.follow_model(turn.now, is_training=self.jobs.is_training)
        if self.aggregation is not None:
            self.aggregation.advance(turn)

        replicator.advance(
            turn,
            flush=rounds.is_paused or rounds.has_finished,
            expects_entries=rounds.expects_entries,
            is_leaving=rounds.has_finished,
        )
        self._pass_on_events(turn.now)
        if self.refit is not None:
            self.refit.advance(turn)
            model.is_refit = self.refit.repairs_drift
            model.sends_final_model = self.refit.is_sending
            model.keeps_links = self.refit.is_under_way or model.sends_final_model
        digest = self.refit.end_digest() if self.refit else self.ledger.digest
        model.end_digest = b"" if replicator.adoption.may_replace_ledger else digest
        model.entries = self.ledger.entries
        model.has_finished = rounds.has_finished

        rounds.follow_links(turn)
        model.copy_s = rounds.copy_s
        if not rounds.throttle.has_caught_up:
            goal = self._catch_up_goal.entries(turn.now)
            rounds.throttle.has_caught_up = self.jobs.has_applied(goal)
        self.jobs.step(turn)

    def _pass_on_events(self, now: float) -> None:
        for event in self.replicator.take_events():
            match event:
                case BatchAdded(batch):
                    self.jobs.on_new_entries(batch.log)
                case HistoryReplaced(vector):
                    self.jobs.reset(vector)
                    if self.aggregation is not None:
                        self.aggregation.on_history_replaced()
                    if self.refit is not None:
                        self.refit.on_history_replaced()
            self.rounds.on_replication_event(event, now)

    # Status

    def entries(self) -> Iterable[EntryRange] | None:
        """Return the entries that a restarted training process must add to the saved checkpoint.

        The result is None if the sum cannot be rebuilt that way. The training process must then
        answer with `RolledBack`.
        """
        vector = self.replicator.checkpoints.vector
        if self.replicator.adoption.on_probation or not self.ledger.continues(vector):
            return None
        return self.jobs.applied_after(vector)

    def batches_after_checkpoint(self) -> list[SignedBatch] | None:
        """Return what the saved checkpoint lacks, or None if that is no longer in memory."""
        vector = self.replicator.checkpoints.vector
        if self.replicator.adoption.on_probation or not self.ledger.continues(vector):
            return None
        saved = {prefix.log: prefix.count for prefix in vector}
        return [
            stored.batch
            for log in self.ledger.live.values()
            for stored in log.stored[log.index_after(saved.get(log.id, 0)) :]
        ]

    @property
    def settled(self) -> bool:
        """True if nothing is pending, unpublished or missing, and the sum's hash is current."""
        is_hashed = self.jobs.fingerprinted == self.ledger.digest
        is_applied = self.jobs.is_in_sync and not self.ledger.unpublished
        is_fitted = self.refit is None or self.refit.is_settled
        return self.replicator.is_complete and is_hashed and is_applied and is_fitted

    def status(self) -> LedgerStatus:
        """Return the state of the ledger and of the sum."""
        ledger = self.ledger
        jobs = self.jobs
        rounds = self.rounds
        replicator = self.replicator
        peer_steps = sum(
            self._settings.estimate_steps(count)
            for log, count in ledger.counts().items()
            if author_of(log) != self._context.identity.peer
        )
        aggregation = self.aggregation.status() if self.aggregation else None
        contributors = aggregation.contributors if aggregation else 0
        is_fitted = self.refit is not None and self.refit.serving.has_fitted_current_model
        has_fingerprint = any(jobs.fingerprinted)
        return LedgerStatus(
            ledger=ledger.digest.hex(),
            entries=ledger.entries,
            memory_bytes=ledger.memory_bytes,
            authors=len(ledger.authors),
            own_steps=ledger.own_entries,
            updates=peer_steps,
            unpublished=ledger.unpublished,
            pending=jobs.pending
            + (jobs.needs_empty_job or bool(self.refit and self.refit.serving.is_outdated)),
            applying=jobs.applying,
            missing=replicator.repair.missing_entries,
            state_digest=jobs.state.hex() if has_fingerprint else "",
            state_at=jobs.fingerprinted.hex() if has_fingerprint else "",
            rounds=rounds.count,
            interval_s=rounds.delivery.interval_s if rounds.delivery else 0.0,
            planned_bytes=rounds.planned_bytes,
            forecast=rounds.forecast,
            held_back=rounds.hold_reason,
            paused=not rounds.is_swarm_training,
            settled=self.settled,
            caught_up=self.rounds.throttle.has_caught_up,
            diverged=replicator.anti_entropy.diverged,
            compacted_entries=ledger.entries - ledger.uncompacted_entries,
            compactions=ledger.compactions,
            participants=contributors or rounds.participants.count(self._now),
            aggregation=aggregation,
            refit=self.refit.status() if self.refit else None,
            conflicts=tuple(
                Conflict(
                    peer_id=peer_text(peer),
                    since_s=self._now - state.conflict.since,
                    detected_at=state.conflict.since,
                )
                for peer, state in replicator.peer_states.items()
                if state.conflict is not None
            ),
            adoptions=replicator.adoption.count,
            on_probation=tuple(map(peer_text, replicator.adoption.on_probation)),
            distrusted=tuple(map(peer_text, replicator.adoption.distrusted(self._now))),
            keeps_model=rounds.verdict is Verdict.WORSE and not is_fitted,
            unrepaired_s=rounds.unrepaired_s,
            received_entries=replicator.received_entries,
            batches=replicator.broadcast.new_batches,
            copies=replicator.broadcast.duplicates,
            departure=self._departure(),
            publishers=tuple(map(peer_text, rounds.participants.active(self._now))),
            lag=rounds.throttle.lag(rounds.delivery.update_bytes) if rounds.delivery else None,
        )

    def _departure(self) -> DepartureStatus | None:
        """Peers' claims are unverified, so the driver must limit the time that it waits."""
        if not self.rounds.is_finishing:
            return None
        return DepartureStatus(
            is_published=self.rounds.has_finished, is_delivered=self.replicator.is_delivered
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
