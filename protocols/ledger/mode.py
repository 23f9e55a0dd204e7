"""The `sparse` and `scalars` modes: all nodes replicate one ledger, whose sum is the shared model.

The shared model is a function of the set of entries, so the protocol's only task is to give every
node the same set. An entry takes this path:

1. `sum_jobs` asks the training process for entries, when `pacer` allows it.
2. `publisher` signs them in batches.
3. `broadcast` pushes them to peers, and `repair` requests what was missed.
4. `ledger` verifies them, `changes` has them stored, and `sum_jobs` applies them to the sum.
5. `compaction` folds them into a checkpoint once all nodes have them. Nodes that were away fetch
   that checkpoint with `checkpoint_sync`.

Source: Zelikman et al. 2023, "Just One Byte (per gradient)", arXiv 2306.10015.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from hashlib import sha256
from typing import get_args

from p2pnode.protocols.api.effects import TrimLedger
from p2pnode.protocols.api.events import (
    Adopted,
    Applied,
    Compacted,
    Event,
    Fingerprinted,
    LedgerEvent,
    ModelImproving,
    Pause,
    TrainedLocally,
)
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.ledger.broadcast import Broadcast
from p2pnode.protocols.ledger.changes import FORKED_REASON, ChangeDispatcher
from p2pnode.protocols.ledger.checkpoint_sync import CheckpointSync
from p2pnode.protocols.ledger.compaction import Compaction
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.log_table import DIGEST_BYTES
from p2pnode.protocols.ledger.messages import (
    BatchesKind,
    BatchRequest,
    Equivocation,
    LedgerCheckpointOffer,
    LedgerCheckpointRequest,
    LedgerMessage,
    LedgerSummary,
    Prune,
    SignedBatches,
    StableVector,
    VersionVector,
)
from p2pnode.protocols.ledger.pacer import Pacer
from p2pnode.protocols.ledger.participants import Participants
from p2pnode.protocols.ledger.peer_state import PeerLedgerState
from p2pnode.protocols.ledger.publisher import Publisher
from p2pnode.protocols.ledger.repair import RangeRepair
from p2pnode.protocols.ledger.settings import LedgerSettings, adapt_limits, entry_code
from p2pnode.protocols.ledger.status import LedgerStatus
from p2pnode.protocols.ledger.sum_jobs import SumJobs
from p2pnode.protocols.wire.entries import (
    EntryCode,
    EntryRange,
    PrefixHash,
)
from p2pnode.protocols.wire.identity import PeerId, author_of
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import Gone, Message, Pong


class LedgerMode(LearningMode):
    """Connects the ledger's components, and dispatches events and messages to them.

    The ledger is stored as it grows, so `save` has nothing to add.

    Raises:
        ValueError: The settings name an unknown code, or the saved ledger is inconsistent.
    """

    messages: frozenset[type] = frozenset({*get_args(LedgerMessage), Gone, Pong})
    self_limited: frozenset[type] = frozenset({SignedBatches})  # Requested batches are exempt.
    events: frozenset[type] = frozenset(get_args(LedgerEvent))

    def __init__(self, settings: LedgerSettings, context: ModeContext) -> None:
        code = entry_code(settings.code)
        limits = adapt_limits(code, context.limits)
        me = context.identity.peer
        now = context.now
        self._context = context
        self._settings = settings
        self._limits = limits
        self._roster_changes = context.members.changes

        self.ledger = _restore_ledger(context, code, limits)
        context.members.ends = self.ledger.author_counts
        self.peer_states: dict[PeerId, PeerLedgerState] = {}
        self.participants = Participants(self.ledger, me, settings.local_steps, now)
        self.jobs = SumJobs(
            self.ledger, self.participants, settings, limits, entry_bytes=code.entry_bytes, now=now
        )
        self.broadcast = Broadcast(self.ledger, limits, self.peer_states)
        self.repair = RangeRepair(self.ledger, limits, self.peer_states, self.broadcast)
        self.compaction = Compaction(
            self.ledger,
            me=me,
            limits=limits,
            peer_states=self.peer_states,
            participants=self.participants,
            members=context.members,
            now=now,
        )
        self.checkpoints = CheckpointSync(self.ledger, context, self.peer_states, self._advance)
        if context.saved.ledger.ledger_checkpoint is not None:
            digest, size = context.saved.ledger.ledger_checkpoint
            self.checkpoints.serve(digest, size, Turn(now))
        self._changes = ChangeDispatcher(
            self.ledger,
            jobs=self.jobs,
            broadcast=self.broadcast,
            participants=self.participants,
            peer_states=self.peer_states,
            entry_bytes=code.entry_bytes,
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
            checkpoints=self.checkpoints,
            publisher=self._publisher,
            entry_bytes=code.entry_bytes,
            now=now,
        )

    # Driver events

    def on_event(self, event: Event, turn: Turn) -> None:
        """Process the result of a job, or a change of pace."""
        match event:
            case TrainedLocally(first, codes):
                log = self.jobs.on_trained(first, codes, turn.now)
                self._publisher.append(log, first, codes, turn)
            case Applied():
                self.jobs.on_applied()
            case Fingerprinted(state):
                self.jobs.on_fingerprinted(state, turn.now)
                self.broadcast.on_fingerprint(self.jobs.fingerprinted, state)
            case Compacted():
                self._on_compacted(event, turn)
            case Adopted():
                self._on_adopted(event, turn)
            case Pause(paused):
                self.jobs.is_paused = paused
                self.broadcast.is_idle = paused
            case ModelImproving(is_improving):
                self.jobs.schedule.is_improving = is_improving
        self._advance(turn)

    def _on_compacted(self, event: Compacted, turn: Turn) -> None:
        if event.reason:
            self.jobs.on_disk_error(turn.now)
            return
        vector = self.jobs.on_compacted()
        try:
            self.ledger.compact(vector)
        except ValueError:  # A proof has voided some of the entries in the meantime.
            self.checkpoints.discard(event.digest, turn)
            return
        self.compaction.on_new_base()
        turn.add(TrimLedger(vector))
        self.checkpoints.serve(event.digest, event.size, turn)
        # Equal vectors give equal checkpoints, so peers can compare these like a ledger and its
        # sum.
        self.broadcast.on_fingerprint(_hash_vector(vector), event.digest[:DIGEST_BYTES])

    def _on_adopted(self, event: Adopted, turn: Turn) -> None:
        if event.again:
            self.jobs.on_disk_error(turn.now)
            return
        self.jobs.on_adopted(event.vector)
        reason = ""
        if not event.vector:
            reason = event.reason or "no reason was given"
        elif refusal := self.ledger.refusal(event.vector):
            reason = refusal.value
        else:
            self.ledger.adopt(event.vector)
            self.compaction.on_new_base()
            self.broadcast.recompare_all()
            turn.add(TrimLedger(event.vector))
        self.checkpoints.on_adopted(reason, turn, replaced=bool(event.vector))

    def leave(self, turn: Turn) -> None:
        """Publish and store the remaining entries."""
        self._publisher.publish(turn, flush=True)
        self.broadcast.send_pending(turn)
        self._changes.save(turn)

    # Peers

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Start exchanging entries with a peer."""
        self._drop_inactive_peers()
        if link.peer in self.peer_states:
            return
        state = PeerLedgerState.create(link, self._limits, turn.now)
        self.peer_states[link.peer] = state
        self.broadcast.push_own_log(state)
        self.checkpoints.peer_active(state, turn)
        self.broadcast.tick(turn)

    def objection(self, peer: PeerId) -> str:
        """Return a reason to refuse a peer that equivocates repeatedly, or an empty string."""
        return FORKED_REASON if self._changes.is_repeat_offender(peer) else ""

    def _drop_inactive_peers(self) -> None:
        for peer, state in list(self.peer_states.items()):
            if self._context.active.get(peer) is not state.link:
                del self.peer_states[peer]
                self.broadcast.on_peer_lost(state)
                self.repair.abandon_request(state)

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        """Process a peer's message.

        Raises:
            RemoteError: The message violates the protocol.
        """
        if isinstance(message, Gone):
            self.checkpoints.on_gone(link.peer, message.digest)
            return
        self._drop_inactive_peers()
        state = self.peer_states.get(link.peer)
        try:
            match message:
                case Equivocation(proof):
                    self._changes.dispatch(self.ledger.add_proof(proof), turn, source=state)
                case LedgerCheckpointRequest():
                    self.checkpoints.on_request(link, turn)
                    if state is not None:
                        state.lacks_checkpoint = True
                case LedgerCheckpointOffer():
                    self.checkpoints.on_offer(link, message, turn)
                case SignedBatches() if state is None:
                    link.charge(turn.now, self._limits)
                case _ if state is not None:
                    self._on_active_peer_message(state, message, turn)
        finally:
            self._advance(turn)

    def _on_active_peer_message(self, state: PeerLedgerState, message: Message, turn: Turn) -> None:
        match message:
            case LedgerSummary():
                self.broadcast.on_summary(state, message, turn)
            case VersionVector():
                needs_checkpoint = self.broadcast.on_vector(state, message, turn)
                if needs_checkpoint:
                    self.compaction.await_checkpoint(turn.now)
                    if not self.checkpoints.is_busy:
                        self.checkpoints.request_checkpoint(turn)
            case BatchRequest():
                self.repair.on_request(state, message, turn)
            case SignedBatches():
                self._on_batches(state, message, turn)
            case Prune(tags):
                for tag in tags:
                    state.eager.pop(tag, None)
            case Pong(token):
                state.window.on_pong(token, turn.now)
            case StableVector():
                self.compaction.on_stable_vector(state, message, turn)

    def _on_batches(self, state: PeerLedgerState, message: SignedBatches, turn: Turn) -> None:
        is_answer = message.kind is not BatchesKind.PUSH
        if is_answer and state.free_frames:
            state.free_frames -= 1
        else:
            state.link.charge(turn.now, self._limits)
        has_news = False
        for batch in message.batches:
            change = self.ledger.add(batch, turn.now)
            is_new = bool(change.batches or change.proof)
            has_news |= is_new
            self._changes.dispatch(change, turn, source=state)
            self.broadcast.on_batch(state, batch, message.kind, turn.now, is_new=is_new)
        if is_answer:
            self.repair.on_answer(state, message, turn.now, has_news=has_news)

    # Progress

    def tick(self, turn: Turn) -> None:
        """Run all timers that are due."""
        self._drop_inactive_peers()
        self.checkpoints.tick(turn)
        self.repair.tick(turn)
        if not self.jobs.to_compact and (vector := self.compaction.tick(turn)):
            change, self.jobs.to_compact = self.ledger.join_old(
                vector, self.compaction.joined_prefixes.values(), self.compaction.contributed_counts
            )
            self._changes.dispatch(change, turn)
        self._advance(turn)
        self.broadcast.tick(turn)

    @property
    def deadline(self) -> float:
        """The time at which `tick` next has work to do."""
        return min(
            self.jobs.deadline,
            self.broadcast.deadline,
            self.repair.deadline,
            self.checkpoints.deadline,
            math.inf if self.jobs.to_compact else self.compaction.deadline,
            self._pacer.deadline,
            self._publisher.deadline,
        )

    def _advance(self, turn: Turn) -> None:
        """Do all work that the last event has made possible."""
        if self._context.members.changes != self._roster_changes:
            self._roster_changes = self._context.members.changes
            self._changes.dispatch(self.ledger.apply_membership(), turn)
            self.broadcast.recompare_all()
        self._update_pace(turn.now)
        self._publisher.publish(turn, flush=self.jobs.is_paused)
        self.broadcast.send_pending(turn)
        self.repair.request_missing(turn)
        self._changes.save(turn)
        self._update_pace(turn.now)  # Publishing and requesting have changed its inputs.
        self.jobs.to_adopt = self.checkpoints.wanted
        self.jobs.step(turn)

    def _update_pace(self, now: float) -> None:
        self._pacer.update(now)
        self.compaction.is_catching_up = self._pacer.is_catching_up
        self.jobs.is_blocked = self._pacer.should_block() or self._context.model.is_held
        self.jobs.is_withholding = self._pacer.should_withhold()

    # Status

    def entries(self) -> tuple[EntryRange, ...]:
        """Return all entries above the checkpoint, from which a new trainer rebuilds its sum."""
        return self.ledger.ranges_after({})

    @property
    def settled(self) -> bool:
        """True if nothing is pending, unpublished or missing, and the sum's hash is current."""
        is_complete = not (self.checkpoints.is_needed or self.repair.missing_entries)
        is_hashed = self.jobs.fingerprinted == self.ledger.digest
        return is_complete and is_hashed and self.jobs.is_in_sync and not self.ledger.unpublished

    def status(self) -> LedgerStatus:
        """Return the state of the ledger and of the sum."""
        ledger = self.ledger
        jobs = self.jobs
        peer_steps = sum(
            self._settings.estimate_steps(jobs.authors, count)
            for log, count in ledger.summed_counts().items()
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
            pending=jobs.pending,
            waiting=ledger.entries - sum(ledger.admitted_counts().values()),
            missing=self.repair.missing_entries,
            state_digest=jobs.state.hex() if has_fingerprint else "",
            state_at=jobs.fingerprinted.hex() if has_fingerprint else "",
            rounds=jobs.rounds,
            held_back=self._pacer.hold_reason(),
            paused=jobs.is_paused,
            settled=self.settled,
            forked=tuple(sorted({author_of(log) for log in ledger.forked_logs})),
            diverged=self.broadcast.diverged,
            compacted_entries=ledger.entries - self.compaction.uncompacted_entries,
            epoch=self.compaction.epoch,
            link_entries=self._changes.link_entries,
            batches=self.broadcast.new_batches,
            copies=self.broadcast.duplicates,
        )


def _restore_ledger(context: ModeContext, code: EntryCode, limits: Limits) -> Ledger:
    saved = context.saved.ledger
    return Ledger(
        context.identity.peer,
        context.scope,
        code,
        limits,
        prefixes=saved.vector,
        batches=saved.batches,
        proofs=saved.proofs,
        verify=context.identity.verify,
        start=context.start,
        members=context.members,
    )


def _hash_vector(vector: Iterable[PrefixHash]) -> bytes:
    parts = (prefix.log + prefix.count.to_bytes(8, "big") + prefix.chain for prefix in vector)
    return sha256(b"p2pnode/1 cut\x00" + b"".join(parts)).digest()[:DIGEST_BYTES]
