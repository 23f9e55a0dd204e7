"""Keep one node's ledger equal to those of its peers.

The owner passes in messages, this node's entries and the results of checkpoint jobs, and then calls
`advance`. It learns what has happened from `take_events`.
"""

from collections.abc import Callable, Iterable, Sequence

from p2pnode.protocols.api.effects import AppendLedger
from p2pnode.protocols.api.events import Adopted, SumSaved
from p2pnode.protocols.api.jobs import Adopt
from p2pnode.protocols.api.links import PENALTY_FLOOD, Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.replication.adoption import Adoption
from p2pnode.protocols.replication.anti_entropy import AntiEntropy
from p2pnode.protocols.replication.broadcast import Broadcast
from p2pnode.protocols.replication.checkpoint_server import CheckpointServer
from p2pnode.protocols.replication.events import (
    BatchAdded,
    CutOff,
    HistoryReplaced,
    PeerJoined,
    ReplicationEvent,
)
from p2pnode.protocols.replication.messages import (
    BatchesKind,
    BatchRequest,
    Forward,
    LedgerCheckpointOffer,
    LedgerCheckpointRequest,
    LedgerSummary,
    Prune,
    SignedBatches,
    VersionVector,
)
from p2pnode.protocols.replication.peer_state import NEVER, PeerLedgerState
from p2pnode.protocols.replication.publisher import Publisher
from p2pnode.protocols.replication.repair import RangeRepair
from p2pnode.protocols.wire.entries import PrefixHash, SignedBatch
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import Message, Pong


class Replicator:
    """Owns the state of each active peer, and the parts that act on it.

    Args:
        active_authors: See `AntiEntropy`.
        is_idle: Returns True while this node adds no entries. It then compares and repairs sooner.
        on_job: See `Adoption`.

    Attributes:
        received_entries: New entries from peers: the denominator of bytes per gradient.
    """

    def __init__(
        self,
        ledger: Ledger,
        context: ModeContext,
        settings: LedgerSettings,
        limits: Limits,
        *,
        active_authors: Callable[[float], Iterable[PeerId]],
        is_idle: Callable[[], bool],
        on_job: Callable[[Turn], None],
    ) -> None:
        self.ledger = ledger
        self.peer_states: dict[PeerId, PeerLedgerState] = {}
        self.checkpoints = CheckpointServer(ledger, context, limits)
        self.publisher = Publisher(ledger, context.identity, settings, context.now)
        self.broadcast = Broadcast(ledger, limits, self.peer_states)
        self.repair = RangeRepair(ledger, limits, self.peer_states, self.broadcast, is_idle)
        self.anti_entropy = AntiEntropy(
            ledger,
            settings,
            limits,
            peer_states=self.peer_states,
            active_authors=active_authors,
            is_idle=is_idle,
        )
        self.adoption = Adoption(
            ledger,
            context,
            peer_states=self.peer_states,
            merge_max=settings.merge_entries_max,
            on_job=on_job,
        )
        self.received_entries = 0
        self._context = context
        self._limits = limits
        self._now = context.now
        self._events: list[ReplicationEvent] = []
        self._unsaved_batches: list[SignedBatch] = []
        self._pushed_log = ledger.own_log
        self._roster_changes = context.members.changes
        self._keeps_history_until = NEVER

    def take_events(self) -> list[ReplicationEvent]:
        """Return what has happened since the last call, in order."""
        events = self._events
        self._events = []
        return events

    @property
    def has_agreed(self) -> bool:
        """True if entries can be exchanged with some peer."""
        return any(state.is_compared for state in self.peer_states.values())

    @property
    def has_conflict(self) -> bool:
        """True if some peer's history cannot be merged with this node's."""
        return any(state.conflict for state in self.peer_states.values())

    @property
    def is_complete(self) -> bool:
        """True if no peer is known to have anything that this node lacks."""
        return not (self.has_conflict or self.adoption.is_busy or self.repair.missing_entries)

    @property
    def is_delivered(self) -> bool:
        """True if all active peers have acknowledged this node's entries. They may be lying."""
        return all(map(self._has_own_entries, self.peer_states.values()))

    def needs_history(self, now: float) -> bool:
        """Return True if a peer that is absent or behind may ask for old entries."""
        is_lagging = any(state.is_lagging(now) for state in self.peer_states.values())
        return is_lagging or now < self._keeps_history_until

    def _has_own_entries(self, state: PeerLedgerState) -> bool:
        if state.conflict is not None:
            return True  # The peer accepts no entries.
        log = self.ledger.own_log
        is_sent = state.counts.get(self.ledger.tag(log), 0) >= self.ledger.count(log)
        return state.has_ledger(self.ledger.digest) or (is_sent and state.window.is_empty)

    # Peers

    def on_peer_active(self, link: Link, turn: Turn) -> None:
        """Start exchanging entries with a peer."""
        self._drop_inactive_peers()
        if link.peer in self.peer_states:
            return
        self._events.append(PeerJoined())
        state = PeerLedgerState(link, self._limits, turn.now)
        self.peer_states[link.peer] = state
        self.broadcast.push_own_log(state)
        self.adoption.step(turn)
        self.anti_entropy.tick(turn)

    def on_peer_lost(self, now: float) -> None:
        """Forget the peer at once, so that nothing is requested from it."""
        self._now = now
        self._drop_inactive_peers()

    def _drop_inactive_peers(self) -> None:
        for peer, state in list(self.peer_states.items()):
            if self._context.active.get(peer) is not state.link:
                del self.peer_states[peer]
                self.broadcast.on_peer_lost(state)
                self._keep_history()
                was_exchanging = state.is_compared and peer in self._context.members
                if was_exchanging and not (state.link.overlay.has_said_bye or self.has_agreed):
                    self._events.append(CutOff(state.link.last_frame_at))

    def _keep_history(self) -> None:
        self._keeps_history_until = self._now + self._limits.full_history_s

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        """Process a peer's message.

        Raises:
            RemoteError: The message violates the protocol.
        """
        self._drop_inactive_peers()
        if (state := self.peer_states.get(link.peer)) is not None:
            self._on_active_peer_message(state, message, turn)
        elif isinstance(message, SignedBatches):
            link.charge(turn.now, self._limits)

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
            case Forward():
                self.broadcast.on_forward(state, message)
            case Pong(token):
                state.window.on_pong(token, turn.now)
            case LedgerCheckpointRequest() if not self.adoption.on_probation:
                # With similar weights, each node may decide to adopt the other's checkpoint.
                # Serving a checkpoint then would only swap their histories.
                is_yielding = state.conflict is not None and state.conflict.should_yield
                is_yielding &= not self._context.model.pace.is_frozen  # It adopts nothing any more.
                if not is_yielding and self.checkpoints.on_request(state.link.peer, message, turn):
                    self.adoption.request_save()
            case LedgerCheckpointOffer():
                self.adoption.on_offer(state, message, turn)

    def _on_batches(self, state: PeerLedgerState, message: SignedBatches, turn: Turn) -> None:
        is_answer = message.kind is not BatchesKind.PUSH
        is_free = is_answer and state.request.take_free_frame()
        if not is_free and not state.receive_bucket.take(turn.now):
            reason = f"more than {state.receive_bucket.per_s:g} frames of batches a second"
            raise RemoteError(reason, PENALTY_FLOOD, code=Violation.FLOOD)
        pace = self._context.model.pace
        if pace.is_frozen or (pace.final_sources and state.link.peer not in pace.final_sources):
            return
        has_news = False
        for batch in message.batches:
            added = self.ledger.add(batch, turn.now)
            is_new = bool(added)
            has_news |= is_new
            self.received_entries += sum(each.count for each in added)
            self._spread(added, source=state)
            self.broadcast.on_batch(state, batch, message.kind, turn.now, is_new=is_new)
        if is_answer:
            self.repair.on_answer(state, message, turn.now, has_news=has_news)

    def _spread(self, batches: Sequence[SignedBatch], source: PeerLedgerState | None) -> None:
        """Pass new batches on to the disk, to the owner, and to all peers but `source`."""
        for batch in batches:
            self._unsaved_batches.append(batch)
            self.broadcast.push_to_peers(batch, source)
            self._events.append(BatchAdded(batch))

    # Checkpoints

    def on_saved(self, vector: tuple[PrefixHash, ...], result: SumSaved, turn: Turn) -> None:
        """Process the result of saving the sum at `vector`."""
        self.checkpoints.on_saved(vector, result, turn)
        if result.reason:
            self.adoption.on_save_failed(turn)

    def on_adopted(self, job: Adopt, result: Adopted, turn: Turn) -> bool:
        """Process the result of `job`. Return True if a peer's checkpoint has replaced the sum."""
        if (event := self.adoption.on_adopted(job, result, turn)) is not None:
            self._on_history_replaced(event, turn.now)
        return event is not None

    def on_rolled_back(self, turn: Turn) -> None:
        """Continue from this node's own checkpoint."""
        self.adoption.on_rolled_back(self.checkpoints.vector, turn)
        self._on_history_replaced(HistoryReplaced(self.checkpoints.vector, None), turn.now)

    def _on_history_replaced(self, event: HistoryReplaced, now: float) -> None:
        self.checkpoints.forget_requests()
        if event.source in self.peer_states:
            self.anti_entropy.members = self.peer_states[event.source].members
        for peer, state in self.peer_states.items():
            state.on_history_replaced(now, is_source=peer == event.source)
        self._events.append(event)

    # Progress

    def time_out(self, turn: Turn) -> None:
        """Give up on lost peers and on overdue answers."""
        self._drop_inactive_peers()
        self.repair.tick(turn)

    def advance(self, turn: Turn, *, flush: bool, expects_entries: bool, is_leaving: bool) -> None:
        """Sign, send, request and store what has become due.

        Args:
            turn: Takes the effects.
            flush: Whether to sign even a partial batch.
            expects_entries: True while entries are being made for the current log.
            is_leaving: Whether to have the peers acknowledge all entries; see `is_delivered`.
        """
        ledger = self.ledger
        self._now = turn.now
        if self._context.members.changes != self._roster_changes:
            self._roster_changes = self._context.members.changes
            ledger.apply_membership()
            for state in self.peer_states.values():
                state.on_members_changed()
        self.adoption.step(turn)
        # A checkpoint can hold only signed entries, and adopting one discards unsigned entries.
        self._publish(turn.now, flush=flush or self.adoption.has_job or ledger.is_superseded)
        if ledger.is_superseded and not expects_entries:
            ledger.begin_log()
        self.broadcast.send_pending(turn)
        if is_leaving:
            self._request_acknowledgments(turn)
        self.repair.request_missing(turn)
        self._save(turn)
        if self.has_conflict:
            self._keep_history()

    def leave(self, turn: Turn) -> None:
        """Publish and store the remaining entries."""
        self._publish(turn.now, flush=True)
        self.broadcast.send_pending(turn)
        self._save(turn)

    @property
    def deadline(self) -> float:
        """The time at which there is next work to do."""
        parts = (self.broadcast, self.repair, self.anti_entropy, self.adoption, self.publisher)
        return min(part.deadline for part in parts)

    def _publish(self, now: float, *, flush: bool) -> None:
        if self._pushed_log != self.ledger.own_log:  # The ledger has begun a new log.
            self._pushed_log = self.ledger.own_log
            self.broadcast.push_own_log_to_all()
        self._spread(self.publisher.sign(now, flush=flush), source=None)

    def _request_acknowledgments(self, turn: Turn) -> None:
        for state in self.peer_states.values():
            state.ping_if_due(turn, is_urgent=True)

    def _save(self, turn: Turn) -> None:
        if self._unsaved_batches and not self.adoption.on_probation:
            turn.add(AppendLedger(tuple(self._unsaved_batches)))
        self._unsaved_batches = []
