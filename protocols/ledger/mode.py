"""Ledger mode: all nodes replicate one ledger of projected gradients, whose sum is the model.

Every node measures the loss along directions that all nodes can generate, and publishes one byte
for each. A model is a function of the set of all these entries (`entries`, `recipe`). So the one
task is to give all nodes the same set. The path of an entry:

    TrainLocally → TrainedLocally → signed in a batch with its neighbors → pushed (`broadcast`), or
    requested (`repair`) → taken into the ledger → Log, Apply → below what all nodes have
    (`compaction`): Compact → Trim

Owns our own entries until they are published, what is logged, and the interplay of the parts.
Entries needn't be durable before they are published: each start begins a new log, and peers can
give back what a crash has lost of the old one.

Source: "Just One Byte (per gradient)", Zelikman et al. 2023, arXiv 2306.10015. Further sources are
named in the parts.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256
from typing import get_args

from p2pnode.protocols.api.effects import AppendLedger, TrimLedger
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
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.ledger.broadcast import Broadcast
from p2pnode.protocols.ledger.compaction import CheckpointSync, Compaction, Participants
from p2pnode.protocols.ledger.ledger import LOGS_MAX, Ledger, LedgerChange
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
from p2pnode.protocols.ledger.peer_state import PeerLedgerState, new_peer_state
from p2pnode.protocols.ledger.repair import RangeRepair
from p2pnode.protocols.ledger.settings import LedgerSettings, entry_code, limits_for
from p2pnode.protocols.ledger.status import LedgerStatus
from p2pnode.protocols.ledger.sum_jobs import SumJobs
from p2pnode.protocols.wire.entries import EntryRange, EquivocationProof, PrefixHash, SignedBatch
from p2pnode.protocols.wire.identity import PeerId, author_of
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Gone, Message, Pong

# At most a tenth of our time goes to fetching instead of measuring, whatever peers claim that we
# lack (guess).
LAG_SHARE = 10
OTHER_TALK = 2  # half of a thin line goes to requests, copies and membership (measured at 8 kbit/s)
# Then our entries are published in any case, unless thin lines can't have carried them (guess).
SILENT_S_MAX = 60.0
# Two entries signed at one step, with a proof: the author is kept out for a half-life of points.
PENALTY_FORK = 200.0
FORKED = "signed two entries at one step again and again: it runs twice at the same time, or lies"
FORKS_MAX = 3  # logs of one author: a machine may be put back while it runs, but not often (guess)
USED_UP = (
    f"it has started {LOGS_MAX} times since the ledger was last compacted; that takes more than "
    "half of the participants"
)
FULL = "the ledger is full until it is compacted; that takes more than half of the participants"
# Half of the room for entries is kept for other authors, so that two halves of a swarm can merge.
MEASURED_SHARE = 2


class LedgerMode(LearningMode):
    """Learning by a ledger, of one node.

    Inactive peers are dropped before the next step (`_forget_inactive`). A ban limits the peer's
    entries (`Ledger.follow_members`). The ledger is logged as it grows, so `save` has nothing to
    add.
    """

    messages: frozenset[type] = frozenset({*get_args(LedgerMessage), Gone, Pong})
    self_limited: frozenset[type] = frozenset({SignedBatches})  # requested batches don't count
    events: frozenset[type] = frozenset(get_args(LedgerEvent))

    def __init__(self, settings: LedgerSettings, context: ModeContext) -> None:
        """Raise ValueError when the saved ledger contradicts itself, or the settings name an
        unknown code.
        """
        code = entry_code(settings.code)
        self._identity = context.identity
        self._settings = settings
        self._limits = limits_for(code, context.limits)
        self._active = context.active
        self._born = context.now
        self._now = context.now
        limits = self._limits
        restored = context.saved.ledger
        now = context.now
        me = context.identity.peer
        self._model = context.model
        verify = context.identity.verify
        self._members = context.members
        self._members_seen = context.members.changes
        self.ledger = Ledger(
            me,
            context.scope,
            code,
            limits,
            restored.vector,
            restored.batches,
            restored.proofs,
            verify,
            context.start,
            self._members,
        )
        self._members.ends = self.ledger.ends_of
        self._width = code.entry_bytes
        self.peer_states: dict[PeerId, PeerLedgerState] = {}
        self.participants = Participants(self.ledger, me, settings.local_steps, now)
        self.jobs = SumJobs(self.ledger, self.participants, settings, limits, code.entry_bytes, now)
        self.broadcast = Broadcast(self.ledger, limits, self.peer_states)
        self.repair = RangeRepair(self.ledger, limits, self.peer_states, self.broadcast)
        self.compaction = Compaction(
            self.ledger, me, limits, self.peer_states, self.participants, context.members, now
        )
        self.checkpoints = CheckpointSync(self.ledger, context, self.peer_states, self._after)
        if restored.ledger_checkpoint is not None:
            self.checkpoints.serve(*restored.ledger_checkpoint, Turn(now))
        # The sum over new entries of the number of active peers: the denominator of bytes per
        # gradient.
        self.link_entries = 0
        self._own_log = self.ledger.own_log  # the log whose batches peers are pushed
        self._unpublished_since = now
        self._said_at = float("-inf")  # when we last signed entries of ours
        self._round_s = 0.0  # duration of the last round of local steps or probes
        self._lag_since: float | None = None
        # No pause to fetch entries before this time: an attacker must not stop us.
        self._lag_again = now
        self._to_log: list[SignedBatch] = []
        self._to_prove: list[EquivocationProof] = []

    # --- events -----------------------------------------------------------------------------------

    def on_event(self, event: Event, turn: Turn) -> None:
        """Process the answer to a job, or a change of pace."""
        match event:
            case TrainedLocally():
                self._on_trained(event, turn)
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
                self.jobs.paused = self.broadcast.idle = paused
            case ModelImproving(on):
                self.jobs.hurries = on
        self._after(turn)

    def _on_trained(self, event: TrainedLocally, turn: Turn) -> None:
        """Take our new entries into the ledger."""
        self._round_s = turn.now - self.jobs.probing_since
        if not self.ledger.unpublished:
            self._unpublished_since = turn.now
        log = self.jobs.on_trained(event.first, event.codes)
        self._take(self.ledger.own(log, event.first, event.codes), None, turn)

    def _on_compacted(self, event: Compacted, turn: Turn) -> None:
        """Drop the entries that a durable checkpoint holds, and serve the checkpoint."""
        if event.reason:
            self.jobs.put_off(turn.now)
            return
        vector = self.jobs.on_compacted()
        try:
            self.ledger.compact(vector)
        except ValueError:  # a proof against an author came meanwhile, below the checkpoint
            self.checkpoints.discard(event.digest, turn)
        else:
            self.compaction.on_new_base()
            turn.add(TrimLedger(vector))
            self.checkpoints.serve(event.digest, event.size, turn)
            self.broadcast.on_fingerprint(*_fingerprint_of(vector, event.digest))

    def _on_adopted(self, event: Adopted, turn: Turn) -> None:
        """Begin at the checkpoint of the adopted checkpoint, or reject the checkpoint."""
        if event.again:
            self.jobs.put_off(turn.now)
            return
        reason = (
            self.ledger.refusal(event.vector)
            if event.vector
            else event.reason or "no reason was given"
        )
        self.jobs.on_adopted(event.vector)
        if not reason:
            self.ledger.adopt(event.vector)
            self.compaction.on_new_base()
            self.broadcast.recompare_all()
            turn.add(TrimLedger(event.vector))
        self.checkpoints.adopted(reason, turn, replaced=bool(event.vector))

    def leave(self, turn: Turn) -> None:
        """Publish our last entries."""
        self._say_own(turn, leaving=True)
        self.broadcast.send_pending(turn)
        self._log(turn)

    # --- links ------------------------------------------------------------------------------------

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Begin to exchange entries with a peer that has become active."""
        self._forget_inactive()
        if link.peer not in self.peer_states:
            peer_state = self.peer_states[link.peer] = new_peer_state(link, self._limits, turn.now)
            self.broadcast.push_own(peer_state)
            self.checkpoints.greet(peer_state, turn)
            self.broadcast.tick(turn)

    def objection(self, peer: PeerId) -> str:
        """Return a reason to refuse a peer whose logs fork again and again; empty for others."""
        return FORKED if self.ledger.forks(peer) >= FORKS_MAX else ""

    def _forget_inactive(self) -> None:
        """Drop the state of peers that are no longer active."""
        for peer, peer_state in list(self.peer_states.items()):
            if self._active.get(peer) is not peer_state.link:
                del self.peer_states[peer]
                self.broadcast.on_peer_lost(peer_state)
                self.repair.abandon_request(peer_state)

    # --- messages ---------------------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        """Process a peer's message. Raises RemoteError when it breaks the protocol."""
        if isinstance(message, Gone):
            self.checkpoints.on_gone(link.peer, message.digest)
            return
        self._forget_inactive()
        peer_state = self.peer_states.get(link.peer)
        try:
            match message:
                case Equivocation(proof):
                    self._take(self.ledger.convict(proof), peer_state, turn)
                case LedgerCheckpointRequest():
                    self.checkpoints.on_request(link, turn)
                    if peer_state is not None:
                        peer_state.lacks_checkpoint = True
                case LedgerCheckpointOffer():
                    self.checkpoints.on_offer(link, message, turn)
                case SignedBatches() if peer_state is None:
                    link.charge(turn.now, self._limits)
                case _ if peer_state is not None:
                    self._on_message_from(peer_state, message, turn)
        finally:
            self._after(turn)

    def _on_message_from(self, peer_state: PeerLedgerState, message: Message, turn: Turn) -> None:
        match message:
            case LedgerSummary():
                self.broadcast.on_summary(peer_state, message, turn)
            case VersionVector():
                if self.broadcast.on_vector(peer_state, message, turn):
                    self.compaction.await_checkpoint(turn.now)
                    if not self.checkpoints.busy:
                        self.checkpoints.request_checkpoint(turn)
            case BatchRequest():
                self.repair.on_request(peer_state, message, turn)
            case SignedBatches():
                self._on_batches(peer_state, message, turn)
            case Prune(tags):
                for tag in tags:  # it gets their batches sooner from others
                    peer_state.eager.pop(tag, None)
            case Pong(token):
                peer_state.line.on_pong(token, turn.now)
            case StableVector():
                self.compaction.on_stable_vector(peer_state, message, turn)

    def _on_batches(self, peer_state: PeerLedgerState, message: SignedBatches, turn: Turn) -> None:
        if message.part is not BatchesKind.NEWS and peer_state.due:
            peer_state.due -= 1
        else:
            peer_state.link.charge(turn.now, self._limits)
        gained = False
        for batch in message.batches:
            change = self.ledger.add(batch, turn.now)
            new = bool(change.batches or change.proof)
            gained = gained or new
            self._take(change, peer_state, turn)
            self.broadcast.on_batch(peer_state, batch, message.part, new=new, turn=turn)
        if message.part is not BatchesKind.NEWS:
            self.repair.on_answer(peer_state, message, turn.now, gained=gained)

    # --- changes of the ledger --------------------------------------------------------------------

    def _take(self, change: LedgerChange, source: PeerLedgerState | None, turn: Turn) -> None:
        """Pass on a change of the ledger: to the sum, the disk and the peers."""
        self.jobs.retract(change.retract)
        for batch in change.batches:
            self._to_log.append(batch)
            self.broadcast.push_to_peers(batch, source)
            self.participants.note(author_of(batch.log), turn.now)
        fresh = sum(len(span.codes) for span in change.add) // self._width
        self.link_entries += fresh * len(self.peer_states)
        if change.proof is not None:
            self._to_prove.append(change.proof)
            author = author_of(change.proof.one.log)
            if self.ledger.forks(author) >= FORKS_MAX:
                turn.faults.append((author, RemoteError(FORKED, PENALTY_FORK)))
            self.broadcast.broadcast_proof(Equivocation(change.proof), source, turn)

    def _after(self, turn: Turn) -> None:
        """Take all steps that the last event has made possible."""
        if self._members.changes != self._members_seen:
            self._members_seen = self._members.changes
            self._take(self.ledger.follow_members(), None, turn)
            self.broadcast.recompare_all()
        self._weigh(turn.now)
        self._say_own(turn)
        self.broadcast.send_pending(turn)
        self.repair.request_missing(turn)
        self._log(turn)
        self._weigh(turn.now)
        self.jobs.adopt = self.checkpoints.wanted
        self.jobs.step(turn)

    def _log(self, turn: Turn) -> None:
        """Have the driver log new batches and proofs."""
        if self._to_log or self._to_prove:
            turn.add(AppendLedger(tuple(self._to_log), tuple(self._to_prove)))
            self._to_log = []
            self._to_prove = []

    # --- our own entries --------------------------------------------------------------------------

    def _say_own(self, turn: Turn, *, leaving: bool = False) -> None:
        """Sign and push our entries, when they fill a batch or have waited long enough."""
        if self._own_log != self.ledger.own_log:
            self._own_log = self.ledger.own_log
            for peer_state in self.peer_states.values():
                self.broadcast.push_own(peer_state)
        count = self.ledger.unpublished
        size = self._settings.batch_entries
        now_or_never = (
            leaving
            or self.jobs.paused
            or turn.now >= self._unpublished_since + self._settings.batch_wait_s
        )
        if not now_or_never:
            count -= count % size
        if not count:
            return
        first = self.ledger.next_step - self.ledger.unpublished
        self._take(
            LedgerChange(batches=self.ledger.sign(self._identity, first + count, size)), None, turn
        )
        self.link_entries += count * len(self.peer_states)
        self._unpublished_since = self._said_at = turn.now

    # --- time -------------------------------------------------------------------------------------

    @property
    def _lags_surely(self) -> bool:
        """Return True if more than one peer reports that we lack much.

        A single peer can't stop a node that has begun.
        """
        has_begun = self._said_at != float("-inf")
        return (
            not has_begun
            or self.checkpoints.busy
            or self.repair.usually_missing > self._limits.lag_entries_max
        )

    def _weigh(self, now: float) -> None:
        """Decide whether to measure: not while we lack many entries, but for a bounded time."""
        self._now = now
        lags = self.checkpoints.needed or self.repair.missing_entries > self._limits.lag_entries_max
        if not lags:
            self._lag_since = None
        elif self._lag_since is None and now >= self._lag_again:
            self._lag_since = now
            self._lag_again = now + LAG_SHARE * self._limits.lag_s_max
        listening = self._lag_since is not None and now < self._lag_since + self._limits.lag_s_max
        self.compaction.behind = self.checkpoints.busy or listening
        self.jobs.held = bool(self._not_learning(now)) or self._model.is_held
        self.jobs.quiet = self._settings.steps_alone and (
            bool(self._no_room) or self._is_quiet(now)
        )

    def _not_learning(self, now: float) -> str:
        """Return the reason why learning waits now; empty where it goes on."""
        if self.compaction.behind and self._lags_surely and not self.jobs.waits(now):
            return "it lacks many entries of other nodes, and fetches them first"
        return "" if self._settings.steps_alone else self._no_room

    def _held_back(self, now: float) -> str:
        """Return the reason why our entries aren't published; empty where all is well or they have
        waited less than a minute.
        """
        if reason := self._not_learning(now) or self._no_room:
            return reason
        if self.jobs.paused or now < max(self._born, self._said_at) + SILENT_S_MAX:
            return ""
        if self._passes_others_on(now):
            return (
                "the links are too slow for more; the next entry contains all steps since the last"
            )
        return (
            "its next entry waits until others have contributed as much"
            if not self.ledger.allowance()[0]
            else ""
        )

    @property
    def _no_room(self) -> str:
        """Reason why no peer takes more entries of ours; empty where they do."""
        if self.ledger.used_up:
            return USED_UP
        return FULL if self.ledger.held >= self._limits.ledger_bytes_max // MEASURED_SHARE else ""

    def _is_quiet(self, now: float) -> bool:
        """Return True if to train on without an entry: the next one then contains more steps.

        Peers can't cause this for ever.
        """
        if self._passes_others_on(now) or self._expects_others(now):
            return True
        lately = now < max(self._born, self._said_at) + SILENT_S_MAX
        return lately and (self._is_crowded(now) or self._is_under_way(now))

    def _is_crowded(self, now: float) -> bool:
        """Return True if entries wait: ours for most peers, or those of others for us."""
        if 4 * self.repair.usually_missing > self.jobs.authors:
            return True
        tag = self.ledger.tag(self.ledger.own_log)
        count = self.broadcast.count(self.ledger.own_log)
        waiting = sum(
            1
            for one in self.peer_states.values()
            if one.out
            or one.line.is_late(now)
            or (tag in one.eager and one.theirs.get(tag, 0) < count)
        )
        return 2 * waiting > len(self.peer_states)

    def _passes_others_on(self, now: float) -> bool:
        """Return True if thin lines can't have carried an entry of each author since our last: each
        node forwards about as many.
        """
        lines = [one.line for one in self.peer_states.values()]
        round_bytes = self.jobs.authors * self._settings.local_steps * self._width  # bytes
        carried = (now - self._said_at) * sum(line.bytes_per_s for line in lines)
        return (
            any(line.queued or line.is_late(now) for line in lines)
            and carried < OTHER_TALK * round_bytes
        )

    def _is_under_way(self, now: float) -> bool:
        """Return True if the next entry would be made before the last has reached half of our
        peers; it should have more steps.
        """
        trips = sorted(one.trip_s for one in self.peer_states.values())
        return bool(trips) and now + self._round_s < self._said_at + trips[len(trips) // 2] / 2

    def _expects_others(self, now: float) -> bool:
        """Return True if we have just started and compared no ledgers yet: an entry made now may
        repeat others' updates.
        """
        return now < self._born + self._limits.startup_grace_s and not any(
            one.compared for one in self.peer_states.values()
        )

    def tick(self, turn: Turn) -> None:
        """Do everything that is due."""
        self._forget_inactive()
        self.checkpoints.tick(turn)
        self.repair.tick(turn)
        if not self.jobs.vector and (vector := self.compaction.tick(turn)):
            change, self.jobs.vector = self.ledger.join_old(
                vector, self.compaction.pasts.values(), self.compaction.ours
            )
            self._take(change, None, turn)
        self._after(turn)
        self.broadcast.tick(turn)

    @property
    def deadline(self) -> float:
        """Earliest time at which `tick` has something to do."""
        times = [
            self.jobs.deadline,
            self.broadcast.deadline,
            self.repair.deadline,
            self.checkpoints.deadline,
        ]
        if not self.jobs.vector:
            times.append(self.compaction.deadline)
        if self._lag_since is not None and self.compaction.behind and not self.checkpoints.busy:
            times.append(self._lag_since + self._limits.lag_s_max)
        if self.ledger.unpublished:
            times.append(self._unpublished_since + self._settings.batch_wait_s)
        return min(times)

    # --- status -----------------------------------------------------------------------------------

    def entries(self) -> tuple[EntryRange, ...]:
        """Return all entries above the checkpoint; a restarted training process needs them
        first.
        """
        return self.ledger.ranges_after({})

    def status(self) -> LedgerStatus:
        """Return the state of the ledger and of learning by it."""
        ledger = self.ledger
        jobs = self.jobs
        broadcast = self.broadcast
        counts = ledger.summed()
        me = self._identity.peer
        fingerprinted = any(jobs.fingerprinted)
        return LedgerStatus(
            ledger=ledger.digest.hex(),
            entries=ledger.entries,
            held=ledger.held,
            authors=len(ledger.authors),
            own_steps=ledger.own_entries,
            updates=sum(
                self._settings.updates(jobs.authors, count)
                for log, count in counts.items()
                if author_of(log) != me
            ),
            unpublished=ledger.unpublished,
            pending=jobs.pending,
            waiting=ledger.entries - sum(ledger.counted().values()),
            missing=self.repair.missing_entries,
            state_digest=jobs.state.hex() if fingerprinted else "",
            state_at=jobs.fingerprinted.hex() if fingerprinted else "",
            rounds=jobs.rounds,
            held_back=self._held_back(self._now),
            paused=jobs.paused,
            settled=self.settled,
            forked=tuple(sorted({author_of(log) for log in ledger.ended})),
            diverged=broadcast.diverged,
            compacted_entries=ledger.entries - self.compaction.above,
            epoch=self.compaction.epoch,
            link_entries=self.link_entries,
            batches=broadcast.news,
            copies=broadcast.copies,
        )

    @property
    def settled(self) -> bool:
        """Return True if nothing is pending, unpublished or known to be missing, and the last hash
        is of the present ledger.
        """
        missing = self.checkpoints.needed or self.repair.missing_entries
        fresh = self.jobs.fingerprinted == self.ledger.digest
        return self.jobs.ready and not self.ledger.unpublished and not missing and fresh


def _fingerprint_of(vector: Iterable[PrefixHash], checkpoint: Digest) -> tuple[bytes, bytes]:
    """Return digests of a checkpoint and its checkpoint, to be compared like a ledger and its
    state: equal checkpoints make equal checkpoints.
    """
    prefixes = (prefix.log + prefix.count.to_bytes(8, "big") + prefix.chain for prefix in vector)
    return sha256(b"p2pnode/1 cut\x00" + b"".join(prefixes)).digest()[:16], checkpoint[:16]
