"""The sans-IO state machine of one node: membership, transfers, penalties and learning modes.

The driver calls `Core.handle` for every event, one at a time, and executes the returned effects in
order. It passes a `Tick` at or after `Core.deadline`. The core never waits, and never reads a
clock, a socket, a file or global randomness. Peers only supply bytes, and whatever those are,
`handle` returns: a protocol violation becomes a penalty and a report, never an exception.

The core knows how a node learns only through the `LearningMode` interface.
"""

import math
from dataclasses import replace

from p2pnode.protocols.api.effects import Effect, Report, ReportKind
from p2pnode.protocols.api.events import (
    Admit,
    BanPeer,
    BulkAllowed,
    DialFailed,
    Event,
    Frame,
    IdentityShared,
    Join,
    Leave,
    ModelTrained,
    PaceSet,
    PeerDown,
    PeerUp,
    Reachable,
    RunChanged,
    StepsTaken,
    Tick,
)
from p2pnode.protocols.api.links import Link, LinkState, new_link
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.saved_state import EMPTY_SAVED_STATE, SavedState
from p2pnode.protocols.api.settings import CoreSettings
from p2pnode.protocols.api.turn import Randomness, Turn
from p2pnode.protocols.core.status import CoreStatus, download_status, link_status
from p2pnode.protocols.errors import OtherVersion, RemoteError, Violation
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.membership.failure_detector import LATE_TICK_S
from p2pnode.protocols.membership.handshake import Handshake
from p2pnode.protocols.membership.hyparview import Membership
from p2pnode.protocols.membership.peer_scores import PeerScores
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.membership.roster_sync import (
    BANNED_TEXT,
    REMOVED_TEXT,
    UNINVITED_TEXT,
    RosterSync,
)
from p2pnode.protocols.membership.visits import SILENCE_S_MAX, Visits
from p2pnode.protocols.modes import make_modes
from p2pnode.protocols.transfer.blob_refs import BlobRefs
from p2pnode.protocols.transfer.blob_server import BlobServer
from p2pnode.protocols.transfer.transfers import PENALTY_STALLED, ChunkHash, Transfers, chunk_hash
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.limits import ADDRESSES_MAX
from p2pnode.protocols.wire.members import MEMBERSHIP_DECODERS
from p2pnode.protocols.wire.messages import (
    Bye,
    Chunk,
    CloseReason,
    Contact,
    ForwardJoin,
    Gone,
    Hello,
    IdentityInUse,
    Message,
    ModelTraits,
    Neighbor,
    NeighborReply,
    Ping,
    Pong,
    Records,
    RecordVersionVector,
    RunNotice,
    Shuffle,
    Want,
    is_multiaddr,
)

# Low, because the hello may have been dropped from a full queue.
PENALTY_EARLY = 2.0
FAULT_REASONS_MAX = 64  # Distinct reasons that the status counts separately.
# A link without a hello by then is closed (libp2p DoS guide: one deadline per phase).
HELLO_S_MAX = 10.0


def _is_roster_message(message: Message) -> bool:
    """Return True for the only messages that a peer may send before it is a known member."""
    return (
        isinstance(message, Records | RecordVersionVector) and message.kind in MEMBERSHIP_DECODERS
    )


def _is_greeting(link: Link) -> bool:
    handshake = link.handshake
    lacks_notice = handshake.visitor_hello is not None and handshake.run_notice is None
    return link.state is not LinkState.CLOSING and (lacks_notice or not handshake.is_member)


class Core:
    """The protocol state of one node.

    Args:
        identity: This node's key.
        settings: The swarm, the model's schema, the limits and the modes.
        model: The local model at startup. It is copied.
        randomness: The source of all random choices.
        now: The current time, in seconds on the driver's monotonic clock.
        addresses: Multiaddrs at which this node can be dialed.
        contacts: Members that were known before a restart.
        saved: The previous core's state.
        leaf_of: Hashes a chunk. A simulator can supply one that caches hashes across nodes.
        roster: The swarm's members. By default, every peer is a member.

    Attributes:
        deadline: When to pass the next `Tick`; infinite if nothing is due.

    Raises:
        ValueError: The saved ledger contradicts itself, or `settings.modes` is invalid.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        settings: CoreSettings,
        model: ModelState,
        randomness: Randomness,
        now: float,
        addresses: tuple[str, ...] = (),
        contacts: tuple[Contact, ...] = (),
        saved: SavedState = EMPTY_SAVED_STATE,
        leaf_of: ChunkHash = chunk_hash,
        roster: Roster | None = None,
    ) -> None:
        limits = settings.limits
        self._identity = identity
        self._randomness = randomness
        self._limits = limits
        self._links: dict[PeerId, Link] = {}
        self._leaving = False
        self._faults: dict[str, int] = {}
        self._scores = PeerScores(limits)
        self._refs = BlobRefs()
        self._transfers = Transfers(limits, self._refs, leaf_of)
        self._server = BlobServer(limits, self._refs)

        self._roster = RosterSync(identity, roster or Roster(limits=limits), limits, self._links)
        self._roster_changes = self._roster.roster.changes
        self._membership = Membership(
            me=identity.peer,
            limits=limits,
            randomness=randomness,
            links=self._links,
            now=now,
            contacts=[
                Contact(contact.peer, self._valid_addresses(contact.addresses))
                for contact in contacts
            ],
            fixed=settings.neighbors,
            barred=self._roster.barred,
            addresses=self._valid_addresses(addresses),
        )
        self._visits = Visits(settings.run_notice, self._links, limits)

        self._new_notice: RunNotice | None = None  # From `enter_run` until the next event.
        self._start_modes(settings, model, saved, now)

    def enter_run(
        self, settings: CoreSettings, model: ModelState, saved: SavedState, now: float
    ) -> None:
        """Start to learn, after choosing a run as everyone's visitor. See `Core` for arguments.

        The links stay. With the next event, each gets a second hello.

        Raises:
            ValueError: The saved ledger contradicts itself, or `settings.modes` is invalid.
        """
        assert not self._membership.active, "a core that is choosing has only visitors"
        del self._refs[self._model.digest]  # A placeholder, which has no file.
        self._start_modes(settings, model, saved, now)
        self._new_notice = settings.run_notice

    def _start_modes(
        self, settings: CoreSettings, model: ModelState, saved: SavedState, now: float
    ) -> None:
        for peer, points in saved.scores:  # Points don't decay while the node is off.
            self._scores.penalize(peer, points, now)
        self._model = replace(model)
        self._refs.keep(model.digest)
        self._handshake = Handshake(settings, self._membership)
        context = ModeContext(
            identity=self._identity,
            scope=settings.scope,
            limits=settings.limits,
            samples=settings.samples,
            model_bytes_max=settings.model_bytes_max,
            randomness=self._randomness,
            active=self._membership.active,
            members=self._roster.roster,
            saved=saved,
            now=now,
            start=model.sequence,
            model=self._model,
            transfers=self._transfers,
            server=self._server,
            refs=self._refs,
            has_contacts=self._membership.address_book.has_contacts,
        )
        self._modes = make_modes(settings.modes, context)
        self._membership.run_members = self._model.pace.members

        # These messages have their own bounds, and are exempt from a link's rate limit.
        self._self_limited: set[type] = {Chunk, Want}
        # These events and messages cannot move membership's deadline forward. That deadline is
        # costly to compute, so it is cached across them.
        self._mode_events: set[type] = {Tick}
        self._mode_messages: set[type] = {Chunk, Want, Gone, Ping}
        for mode in self._modes:
            self._self_limited |= mode.self_limited
            self._mode_events |= mode.events
            self._mode_messages |= mode.messages
        self._peers_changed = True
        self._peers_due = now
        self.deadline = now

    def _valid_addresses(self, addresses: tuple[str, ...]) -> tuple[str, ...]:
        """Drop addresses for which peers would penalize us."""
        valid = [
            address
            for address in addresses
            if len(address) <= self._limits.address_bytes_max and is_multiaddr(address)
        ]
        return tuple(valid[:ADDRESSES_MAX])

    @property
    def needs_peers(self) -> bool:
        """True if the active view is below its usual minimum, so that discovery is urgent."""
        return len(self._membership.active) < self._limits.active_view_min

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Process an event, and return the effects to execute in order. `now` never decreases."""
        turn = Turn(now)
        late_s = now - self.deadline
        if late_s > LATE_TICK_S:
            self._membership.failure_detector.on_late_tick(late_s, now)
            self._transfers.slept(late_s)
        self._peers_changed = type(event) not in self._mode_events
        if self._new_notice is not None:
            self._greet_again(self._new_notice, turn)
        self._dispatch(event, turn)
        self.deadline = self._next_deadline(now)
        if now >= self.deadline:
            self._peers_changed = now >= self._peers_due
            self._tick(turn)
            self.deadline = self._next_deadline(now)
        return turn.effects

    def _dispatch(self, event: Event, turn: Turn) -> None:
        match event:
            case Frame(peer, data):
                self._on_frame(peer, data, turn)
            case Tick():
                pass
            case PeerUp(peer, address, dialed):
                self._on_up(
                    new_link(peer, address, dialed=dialed, now=turn.now, limits=self._limits), turn
                )
            case PeerDown(peer, _):
                self._on_down(peer, turn)
            case IdentityShared(peer):
                if peer in self._membership.active:
                    turn.send(peer, IdentityInUse())
            case DialFailed(peer):
                if peer is not None:
                    self._membership.on_dial_failed(peer, turn.now)
            case Join(addresses):
                for address in addresses:
                    self._membership.address_book.add_address(address)
            case Reachable(addresses):
                self._membership.on_addresses_changed(self._valid_addresses(addresses), turn)
            case RunChanged(notice):
                self._visits.announce(notice, turn)
            case PaceSet(pace):
                self._model.pace = pace
            case Leave():
                self._leave(turn)
            case Admit(peer, invite, ticket, at):
                self._roster.admit(peer, invite, ticket, at, turn)
                self._enforce_bans(turn)
            case BanPeer(peer, secret):
                self._roster.ban(peer, secret, turn)
                self._enforce_bans(turn)
            case _ if not self._leaving:  # After leaving, modes get no more events.
                self._dispatch_to_modes(event, turn)

    def _dispatch_to_modes(self, event: Event, turn: Turn) -> None:
        """Pass a job's result or a user's command to the modes that subscribe to it."""
        if isinstance(event, BulkAllowed):
            self._server.bulk = event.bulk
        if isinstance(event, ModelTrained | StepsTaken) and event.spent is not None:
            self._model.privacy = event.spent
        modes = [mode for mode in self._modes if type(event) in mode.events]
        assert modes or isinstance(event, BulkAllowed), f"no mode handles {type(event).__name__}"
        for mode in modes:
            mode.on_event(event, turn)
        self._penalize_authors(turn)

    # Time

    def _next_deadline(self, now: float) -> float:
        if self._leaving:
            return math.inf
        membership = self._membership
        pace = self._model.pace
        membership.keeps_links = self._model.keeps_links
        has_other_needs = membership.needs_all_links != pace.needs_all_links
        if membership.run_members != pace.members or has_other_needs:
            membership.run_members = pace.members
            membership.needs_all_links = pace.needs_all_links
            self._peers_changed = True
        if self._peers_changed or now >= self._peers_due:
            self._peers_due = min(
                self._membership.deadline, self._idle_deadline(), self._visits.deadline
            )
        mode_deadlines = [mode.deadline for mode in self._modes]
        return min(self._peers_due, self._transfers.deadline, *mode_deadlines)

    def _idle_deadline(self) -> float:
        """Return when the oldest idle link must be closed."""
        if len(self._links) <= len(self._membership.active) and self._roster.roster.is_open:
            return math.inf  # No link can be idle.
        idle = filter(self._is_idle, self._links.values())
        return min(map(self._closes_at, idle), default=math.inf)

    def _closes_at(self, link: Link) -> float:
        if self._visits.is_kept(link):
            return link.last_frame_at + SILENCE_S_MAX
        return link.since + HELLO_S_MAX

    def _tick(self, turn: Turn) -> None:
        if self._peers_changed:
            self._close_idle_links(turn)
            self._membership.tick(turn)
            self._visits.tick(turn)
        for peer in self._transfers.tick(turn):
            reason = "it did not deliver a model that it offered"
            self._penalize(peer, RemoteError(reason, PENALTY_STALLED, code=Violation.STALLED), turn)
        for mode in self._modes:
            mode.tick(turn)

    def _close_idle_links(self, turn: Turn) -> None:
        for link in list(self._links.values()):
            if not self._is_idle(link) or turn.now < self._closes_at(link):
                continue
            if link.peer in self._roster.roster:
                text = "neither of us keeps the other as an active peer"
                self._membership.close(link, CloseReason.IDLE, text, turn)
            else:
                text = BANNED_TEXT if link.peer in self._roster.barred else UNINVITED_TEXT
                self._membership.close(link, CloseReason.FAULT, text, turn)
            self._membership.on_link_refused(link, turn.now)

    def _is_idle(self, link: Link) -> bool:
        """Return True if the link's peer is not active, or not a member."""
        useless = link.peer not in self._membership.active or link.peer not in self._roster.roster
        return link.state is not LinkState.CLOSING and useless

    # Links

    def _on_up(self, link: Link, turn: Turn) -> None:
        assert link.peer not in self._links, "a peer has at most one link"
        if refusal := self._refusal_for(link, turn.now):
            self._membership.on_link_refused(link, turn.now)
            reason, text = refusal
            self._membership.close(link, reason, text, turn)
        else:
            self._links[link.peer] = link
            self._membership.dialer.answered(link.peer)
            self._handshake.send_hello(link, turn)

    def _greet_again(self, notice: RunNotice, turn: Turn) -> None:
        """Tell all peers of the new run. The visitors that are in it become ordinary peers."""
        self._new_notice = None
        self._peers_changed = True
        asked = 0
        for link in list(self._links.values()):
            if link.state is LinkState.CLOSING:
                continue
            if self._scores.graylisted(link.peer, turn.now):  # By the scores that were saved.
                reason = self._scores.graylist_reason(link.peer)
                self._membership.close(link, CloseReason.FAULT, reason, turn)
                continue
            self._handshake.send_hello(link, turn)
            if (hello := link.handshake.visitor_hello) is None:
                continue
            self._handshake.compare_again(link, hello, turn)
            if link.dialed and link.state is LinkState.OPEN and not link.handshake.visitor_hello:
                asked += 1
                # Each request for a slot is urgent, and may evict one of that member's peers.
                if asked > self._membership.view_min:
                    self._membership.close(link, CloseReason.IDLE, "enough peers", turn)
            self._accept_if_member(link, turn)
        self._visits.announce(notice, turn)

    def _refusal_for(self, link: Link, now: float) -> tuple[CloseReason, str] | None:
        """Return why a new link must be closed, or None if it may stay."""
        if self._leaving:
            return CloseReason.LEAVING, "this node is leaving"
        if link.peer in self._roster.barred:
            return CloseReason.FAULT, BANNED_TEXT
        if self._scores.graylisted(link.peer, now):
            return CloseReason.FAULT, self._scores.graylist_reason(link.peer)
        if not self._membership.has_room_for(link):
            return CloseReason.VIEW_FULL, "too many links"
        return None

    def _on_down(self, peer: PeerId, turn: Turn) -> None:
        link = self._links.pop(peer, None)
        if link is not None:
            self._handshake.on_down(link, turn)
            if self._visits.is_kept(link):  # It may be in this run a moment from now.
                self._membership.dialer.succeeded(peer)
            self._visits.on_down(link, turn.now)
            self._membership.on_link_closed(link, turn)
            self._transfers.peer_lost(peer, turn)
            for mode in self._modes:
                mode.peer_lost(peer, turn)

    def _leave(self, turn: Turn) -> None:
        if not self._leaving:
            for mode in self._modes:
                mode.leave(turn)
        self._leaving = True
        for link in self._links.values():
            if link.state is not LinkState.CLOSING:
                self._membership.close(link, CloseReason.LEAVING, "this node is leaving", turn)

    def _enforce_bans(self, turn: Turn) -> None:
        """If the members have changed, drop the state and the links of banned peers."""
        if self._roster_changes == self._roster.roster.changes:
            return
        self._roster_changes = self._roster.roster.changes
        for peer in sorted(self._roster.barred):
            self._membership.address_book.forget(peer)
            for mode in self._modes:
                mode.exclude(peer, turn)
            link = self._links.get(peer)
            if link is not None and link.state is not LinkState.CLOSING:
                self._membership.close(link, CloseReason.FAULT, BANNED_TEXT, turn)
        for link in list(self._links.values()):
            is_working = link.handshake.is_member and link.state is not LinkState.CLOSING
            if is_working and link.peer not in self._roster.roster:
                self._membership.address_book.forget(link.peer)
                self._membership.close(link, CloseReason.FAULT, REMOVED_TEXT, turn)
            self._accept_if_member(link, turn)
        for mode in self._modes:
            mode.tick(turn)

    # Frames

    def _on_frame(self, peer: PeerId, data: bytes, turn: Turn) -> None:
        link = self._links.get(peer)
        if link is None or link.state is LinkState.CLOSING:
            return
        try:
            message = decode(data, self._limits)
            self._peers_changed = type(message) not in self._mode_messages
            link.last_frame_at = turn.now
            if type(message) not in self._self_limited:
                link.charge(turn.now, self._limits)
            self._on_message(link, message, turn)
        except RemoteError as fault:
            if link.handshake.other_version is not None:
                return  # Only its `Bye` is awaited.
            if isinstance(fault, OtherVersion) and link.state is LinkState.GREETING:
                self._handshake.on_other_version(link, data[0], turn)
                return
            self._penalize(peer, fault, turn)
            for mode in self._modes:
                mode.peer_at_fault(peer, turn)

    def _on_message(self, link: Link, message: Message, turn: Turn) -> None:
        if isinstance(message, Bye):
            self._handshake.on_bye(link, message, turn)
        elif link.handshake.other_schema or link.handshake.other_version is not None:
            pass  # Only its `Bye` is awaited. A visitor may have sent more before it knew.
        elif isinstance(message, Hello) and link.handshake.visitor_hello is not None:
            self._handshake.on_second_hello(link, message, turn)
            self._accept_if_member(link, turn)
        elif isinstance(message, Hello):
            if self._handshake.on_hello(link, message, turn):
                self._roster.on_link_open(link, turn)
                self._accept_if_member(link, turn)
        elif link.state is LinkState.GREETING:
            raise RemoteError("message before hello", PENALTY_EARLY, code=Violation.UNEXPECTED)
        elif link.handshake.visitor_hello is not None and not _is_roster_message(message):
            self._on_visitor_message(link, message, turn)
        elif isinstance(message, ModelTraits):
            self._handshake.on_traits(link, message, turn)
        elif not link.handshake.is_member and not _is_roster_message(message):
            if isinstance(message, Neighbor):
                link.handshake.early_request = message
        else:
            try:
                self._route(link, message, turn)
            finally:
                if isinstance(message, Records):
                    self._enforce_bans(turn)
                self._penalize_authors(turn)

    def _on_visitor_message(self, link: Link, message: Message, turn: Turn) -> None:
        if isinstance(message, RunNotice):
            link.handshake.run_notice = message
        elif not isinstance(message, Shuffle):
            raise RemoteError("message from another run", PENALTY_EARLY, code=Violation.UNEXPECTED)
        elif link.handshake.is_member:
            self._membership.on_shuffle(link, message, turn)

    def _accept_if_member(self, link: Link, turn: Turn) -> None:
        """Start to work with a peer once it is known to be a member."""
        if (
            link.state is not LinkState.OPEN
            or link.handshake.is_member
            or link.peer not in self._roster.roster
        ):
            return
        link.handshake.is_member = True
        if link.handshake.visitor_hello is not None:
            self._membership.on_visit(link, turn)
            self._visits.on_member(link, turn)
            return
        self._handshake.on_member(link, turn)
        self._membership.on_link_open(link, turn)
        self._notify_if_active(link, turn)
        if link.handshake.early_request is not None:
            self._route(link, link.handshake.early_request, turn)
            link.handshake.early_request = None

    def _notify_if_active(self, link: Link, turn: Turn) -> None:
        if link.peer in self._membership.active:
            for mode in self._modes:
                mode.peer_active(link, turn)

    def _route(self, link: Link, message: Message, turn: Turn) -> None:
        """Pass a member's message to the component that handles it, and then to the modes.

        A message for a mode that this node does not run is ignored without a penalty.
        """
        match message:
            case Want():
                self._server.on_want(link, message, turn)
            case Chunk():
                self._transfers.on_chunk(link, message, turn)
            case Gone(digest):
                self._transfers.on_gone(link.peer, digest, turn)
            case Ping(token):
                turn.send(link.peer, Pong(token))
            case Pong():
                self._membership.failure_detector.on_pong(link, message.token, turn.now)
            case Neighbor():
                self._membership.on_neighbor(link, message, turn)
                self._notify_if_active(link, turn)
            case NeighborReply():
                self._membership.on_neighbor_reply(link, message, turn)
                self._notify_if_active(link, turn)
            case ForwardJoin():
                self._membership.on_forward_join(link, message, turn)
            case Shuffle():
                self._membership.on_shuffle(link, message, turn)
            case IdentityInUse():
                turn.report(
                    ReportKind.COPIED, link.peer, "another running node has this node's identity"
                )
            case RecordVersionVector():
                self._roster.on_version_vector(link, message, turn)
            case Records():
                self._roster.on_records(link, message, turn)
        for mode in self._modes:
            if type(message) in mode.messages:
                mode.on_message(link, message, turn)

    # Faults

    def _penalize_authors(self, turn: Turn) -> None:
        """Penalize the authors that modes have found at fault, whoever relayed their data."""
        while turn.faults:
            peer, error = turn.faults.pop(0)
            self._penalize(peer, error, turn)

    def _penalize(self, peer: PeerId, error: RemoteError, turn: Turn) -> None:
        """Record a violation, and disconnect the peer if it is now graylisted."""
        self._peers_changed = True
        is_counted = error.reason in self._faults or len(self._faults) < FAULT_REASONS_MAX
        key = error.reason if is_counted else "other"
        self._faults[key] = self._faults.get(key, 0) + 1
        turn.add(
            Report(ReportKind.PEER_FAULT, peer, error.reason, error.penalty, violation=error.code)
        )
        self._scores.penalize(peer, error.penalty, turn.now, error.reason)

        link = self._links.get(peer)
        if link is None or link.state is LinkState.CLOSING:
            return
        if self._scores.graylisted(peer, turn.now):
            self._membership.give_up(peer, turn.now, refused=False)
            self._membership.close(
                link, CloseReason.FAULT, self._scores.graylist_reason(peer), turn
            )

    # Status

    def status(self, now: float) -> CoreStatus:
        """Return a read-only view of the current state."""
        membership = self._membership
        transfers = self._transfers
        model = self._model
        return CoreStatus(
            peers=tuple(
                link_status(
                    link,
                    active=peer in membership.active,
                    score=self._scores.points(peer, now),
                    now=now,
                )
                for peer, link in self._links.items()
                if link.handshake.visitor_hello is None
            ),
            visitors=self._visits.visitors(now),
            greeting_count=sum(map(_is_greeting, self._links.values())),
            active_count=len(membership.active),
            passive_count=len(membership.passive),
            connecting_count=membership.connecting_count,
            known=membership.address_book.known,
            banned=tuple(self._roster.roster.banned),
            faults=dict(self._faults),
            digest=model.digest,
            age=model.age,
            steps=model.steps,
            sequence=model.sequence,
            privacy=model.privacy,
            has_finished=model.has_finished,
            may_end=model.may_end,
            fetches=len(transfers.fetching),
            parked=len(transfers.parked),
            fetching=tuple(map(download_status, transfers.unfinished)),
            blobs_held=len(self._refs),
            chunks_late=transfers.late,
            chunks_asked_again=transfers.duplicates,
            bulk=self._server.bulk,
            modes=tuple(mode.status() for mode in self._modes),
        )

    def saved_state(self, now: float) -> SavedState:
        """Return the state to store with a checkpoint. Request the checkpoint first."""
        state = SavedState(scores=self._scores.saved(now))
        for mode in self._modes:
            state = mode.save(state, now)
        return state

    def mode[M](self, kind: type[M]) -> M | None:
        """Return this node's mode of the given class, or None if it has none."""
        return next((mode for mode in self._modes if isinstance(mode, kind)), None)
