"""One participant: membership, transfers, penalty points, and the modes that it learns in.

The contract with the driver: it calls `handle(event, now)` for every event, one call at a time, and
carries out the returned effects in order. It calls `handle(Tick(), t)` at or after `deadline`. The
core never reads a clock, a socket, a file or global randomness, and never waits. Only bytes come
from peers, and whatever they are, `handle` returns: a peer's fault becomes penalty points and a
report, never an exception.

The core doesn't depend on how a node learns: it knows modes by their contract alone
(`learning_mode`); `modes` makes them.

A link begins with a handshake: both sides send a hello (swarm and schema digests), and only if
these agree are other messages accepted.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TypeVar

from p2pnode.protocols.api.effects import Discard, Effect, Report, ReportKind
from p2pnode.protocols.api.events import (
    Admit,
    Allow,
    BanPeers,
    BulkAllowed,
    DialFailed,
    Event,
    Frame,
    IdentityShared,
    Join,
    Leave,
    PeerDown,
    PeerUp,
    Reachable,
    Renew,
    Tick,
)
from p2pnode.protocols.api.links import Link, LinkState, new_link
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.saved_state import EMPTY_SAVED_STATE, SavedState
from p2pnode.protocols.api.settings import CoreSettings, swarm_digest
from p2pnode.protocols.api.turn import Randomness, Turn
from p2pnode.protocols.core.status import CoreStatus, fetch_status, peer_status
from p2pnode.protocols.errors import OtherVersion, RemoteError, Violation
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.membership.handshake import Handshake
from p2pnode.protocols.membership.hyparview import Membership
from p2pnode.protocols.membership.peer_scores import PeerScores
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.membership.roster_sync import SHUT_OUT, UNINVITED, RosterSync
from p2pnode.protocols.modes import make_modes
from p2pnode.protocols.transfer.blob_refs import BlobRefs
from p2pnode.protocols.transfer.blob_server import BlobServer
from p2pnode.protocols.transfer.transfers import PENALTY_STALLED, ChunkHash, Transfers, chunk_hash
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.identity import Identity, PeerId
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
    Neighbor,
    NeighborReply,
    Ping,
    Pong,
    Records,
    RecordVersionVector,
    Shuffle,
    Want,
    is_multiaddr,
)

# A message before the hello: an error, or a queue was full and the hello is lost.
PENALTY_EARLY = 2.0
REASONS_MAX = 64  # distinct fault reasons counted; ours are a few dozen fixed texts

M = TypeVar("M")


class Core:
    """Core of one participant. Never reads a clock, a socket, a file or global randomness."""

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
        """`model`: the node's model at the start.

        `addresses`: multiaddrs of this node. `contacts`: known members.

        `saved`: the state of the last core, with its ages as of now. `leaf_of`: hashes a chunk; a
        driver of many nodes has the hashes of most chunks already. `roster`: the members; None:
        every peer is one. Raises ValueError when a saved ledger contradicts itself, and for
        settings of no mode.
        """
        limits = settings.limits
        self._settings = settings
        self._limits = limits
        self._links: dict[PeerId, Link] = {}
        self._scores = PeerScores(limits)
        # They don't fade while a node is off, since it doesn't know for how long it was.
        for peer, points in saved.scores:
            self._scores.penalise(peer, points, now)
        self._refs = BlobRefs()
        self._transfers = Transfers(limits, self._refs, leaf_of)
        self._server = BlobServer(limits, self._refs)
        self._roster = RosterSync(identity, roster or Roster(limits=limits), limits, self._links)
        self._roster_changes = self._roster.roster.changes
        known = [Contact(c.peer, self._sayable(c.addresses)) for c in contacts]
        self._membership = Membership(
            me=identity.peer,
            limits=limits,
            randomness=randomness,
            links=self._links,
            now=now,
            contacts=known,
            fixed=settings.neighbors,
            barred=self._roster.barred,
        )
        self._membership.addresses = self._sayable(addresses)
        self._handshake = Handshake(settings, self._membership)
        self._model = replace(model)
        self._refs.keep(model.digest)
        scope = swarm_digest(settings.swarm) + settings.schema
        context = ModeContext(
            identity=identity,
            scope=scope,
            limits=limits,
            samples=settings.samples,
            model_bytes_max=settings.model_bytes_max,
            randomness=randomness,
            active=self._membership.active,
            members=self._roster.roster,
            saved=saved,
            now=now,
            start=model.sequence,
            model=self._model,
            transfers=self._transfers,
            server=self._server,
            refs=self._refs,
        )
        self._modes = make_modes(settings.modes, context)
        self._left_over = [digest for digest in saved.blobs if digest not in self._refs]
        self._faults: dict[str, int] = {}
        self._leaving = False
        self._not_about_peers = {Tick}.union(*(mode.events for mode in self._modes))
        # Messages that have bounds of their own, besides those on control frames; and those that
        # change nothing between peers
        self._self_limited = {Chunk, Want}.union(*(mode.self_limited for mode in self._modes))
        self._about_models = {Chunk, Want, Gone, Ping}.union(
            *(mode.messages for mode in self._modes)
        )
        self._about_peers = True  # the present event may cause work for peers earlier than planned
        self._peers_due = now
        # Time (seconds) at or after which to call `handle(Tick(), t)`; infinite when nothing is
        # due.
        self.deadline = now

    def _sayable(self, addresses: tuple[str, ...]) -> tuple[str, ...]:
        """Return the addresses that peers accept; they would penalise us for others."""
        good = [
            one
            for one in addresses
            if len(one) <= self._limits.address_bytes_max and is_multiaddr(one)
        ]
        return tuple(good[: self._limits.addresses_max])

    @property
    def needs_peers(self) -> bool:
        """Return True if there are fewer active peers than a node should have."""
        return len(self._membership.active) < self._limits.active_view_min

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Process `event` at `now` (seconds, never decreasing).

        Returns the effects to carry out, in order.
        """
        turn = Turn(now)
        late_s = now - self.deadline
        if late_s > self._limits.late_tick_s:
            self._membership.failure_detector.on_late_tick(late_s, now)
            self._transfers.slept(late_s)
        while self._left_over:
            turn.add(Discard(self._left_over.pop()))
        self._about_peers = type(event) not in self._not_about_peers
        self._dispatch(event, turn)
        self.deadline = self._next_deadline(now)
        if now >= self.deadline:
            self._about_peers = now >= self._peers_due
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
                self._membership.on_addresses_changed(self._sayable(addresses), turn)
            case Leave():
                self._leave(turn)
            case Admit(peer, invite, ticket, at):
                self._roster.admit(peer, invite, ticket, at, turn)
                self._enforce(turn)
            case BanPeers(peers, secret):
                self._roster.ban(peers, secret, turn)
                # A peer that was allowed here is banned again, though no member changes.
                self._roster_changes = -1
                self._enforce(turn)
            case Renew(invitation, without, at):
                self._roster.renew(invitation, without, at, turn)
            case Allow(peer):
                self._roster.allow(peer)
                if peer in self._links:
                    self._welcome(self._links[peer], turn)
            case _ if not self._leaving:  # after leaving, no peer is connected
                self._ask_modes(event, turn)

    def _ask_modes(self, event: Event, turn: Turn) -> None:
        """Pass an event to the modes that take it: an answer to a request of theirs, or a person's
        command.
        """
        if isinstance(event, BulkAllowed):
            self._server.bulk = event.bulk
        concerned = [mode for mode in self._modes if type(event) in mode.events]
        assert concerned or isinstance(event, BulkAllowed), (
            f"no mode of this node knows {type(event).__name__}"
        )
        for mode in concerned:
            mode.on_event(event, turn)
        self._blame_others(turn)

    # --- time -------------------------------------------------------------------------------------

    def _next_deadline(self, now: float) -> float:
        """Return the time at which something is due.

        That for peers is computed again only when it may have become earlier.
        """
        if self._leaving:
            return float("inf")
        if self._about_peers or now >= self._peers_due:
            self._peers_due = self._membership.deadline
            # Else none can be idle.
            if len(self._links) > len(self._membership.active) or not self._roster.roster.is_open:
                idle = [link.since for link in self._links.values() if self._idle(link)]
                if idle:
                    self._peers_due = min(self._peers_due, min(idle) + self._limits.hello_s_max)
        return min(
            self._peers_due, self._transfers.deadline, *[mode.deadline for mode in self._modes]
        )

    def _tick(self, turn: Turn) -> None:
        if self._about_peers:
            self._look_after_peers(turn)
        for peer in self._transfers.tick(turn):
            self._blame(
                peer,
                RemoteError(
                    "it doesn't deliver a model that it offered",
                    PENALTY_STALLED,
                    code=Violation.STALLED,
                ),
                turn,
            )
        for mode in self._modes:
            mode.tick(turn)

    def _look_after_peers(self, turn: Turn) -> None:
        for link in list(self._links.values()):
            if self._idle(link) and turn.now >= link.since + self._limits.hello_s_max:
                uninvited = not self._roster.is_welcome(link.peer)
                refusal = SHUT_OUT if link.peer in self._roster.barred else UNINVITED
                why = refusal if uninvited else "neither of us keeps the other as an active peer"
                self._membership.close(
                    link, CloseReason.FAULT if uninvited else CloseReason.IDLE, why, turn
                )
                self._membership.on_link_refused(link, turn.now)
        self._membership.tick(turn)

    def _idle(self, link: Link) -> bool:
        """Return True if a link is of no use yet: not greeted, with no active peer, or with an
        uninvited one.
        """
        useless = link.peer not in self._membership.active or not self._roster.is_welcome(link.peer)
        return link.state is not LinkState.CLOSING and useless

    # --- links ------------------------------------------------------------------------------------

    def _on_up(self, link: Link, turn: Turn) -> None:
        assert link.peer not in self._links, "the driver reports one link a peer at a time"
        if refusal := self._refusal(link, turn.now):
            self._membership.on_link_refused(link, turn.now)
            self._membership.close(link, *refusal, turn)
        else:
            self._links[link.peer] = link
            self._membership.dialer.answered(link.peer)
            self._handshake.hello(link, turn)

    def _refusal(self, link: Link, now: float) -> tuple[CloseReason, str] | None:
        """Return the reason to close a link that has just come up; None where it may stay."""
        if self._leaving:
            return CloseReason.LEAVING, "this node is leaving"
        if link.peer in self._roster.barred and not self._roster.roster.may_appeal(link.peer):
            return CloseReason.FAULT, SHUT_OUT
        if self._scores.graylisted(link.peer, now):
            return CloseReason.FAULT, self._scores.why(link.peer)
        for mode in self._modes:
            if objection := mode.objection(link.peer):
                return CloseReason.FAULT, objection
        return (
            None
            if self._membership.has_room_for(link)
            else (CloseReason.VIEW_FULL, "too many links")
        )

    def _on_down(self, peer: PeerId, turn: Turn) -> None:
        link = self._links.pop(peer, None)
        if link is not None:
            self._handshake.on_down(link, turn)
            self._membership.on_link_closed(link, turn)
            self._transfers.peer_lost(peer, turn)
            for mode in self._modes:
                mode.peer_lost(peer, turn)

    def _leave(self, turn: Turn) -> None:
        for mode in () if self._leaving else self._modes:
            mode.leave(turn)
        self._leaving = True
        for link in [link for link in self._links.values() if link.state is not LinkState.CLOSING]:
            self._membership.close(link, CloseReason.LEAVING, "this node is leaving", turn)

    def _enforce(self, turn: Turn) -> None:
        """Drop the state and links of banned peers, if members have changed."""
        if self._roster_changes == self._roster.roster.changes:
            return
        self._roster_changes = self._roster.roster.changes
        for peer in sorted(self._roster.barred):
            self._membership.address_book.forget(peer)
            for mode in self._modes:
                mode.exclude(peer, turn)
            link = self._links.get(peer)
            if link is not None and link.state is not LinkState.CLOSING:
                self._membership.close(link, CloseReason.FAULT, SHUT_OUT, turn)
        for link in list(self._links.values()):
            self._welcome(link, turn)
        for mode in self._modes:
            mode.tick(turn)

    # --- frames -----------------------------------------------------------------------------------

    def _on_frame(self, peer: PeerId, data: bytes, turn: Turn) -> None:
        link = self._links.get(peer)
        if link is None or link.state is LinkState.CLOSING:
            return
        try:
            message = decode(data, self._limits)
            self._about_peers = type(message) not in self._about_models
            link.last_frame_at = turn.now
            if type(message) not in self._self_limited:
                link.charge(turn.now, self._limits)
            self._on_message(link, message, turn)
        except RemoteError as fault:
            if isinstance(fault, OtherVersion) and link.state is LinkState.GREETING:
                self._handshake.refuse(link, CloseReason.OTHER_VERSION, fault.reason, turn)
                return
            self._blame(peer, fault, turn)
            for mode in self._modes:
                mode.peer_at_fault(peer, turn)

    def _on_message(self, link: Link, message: Message, turn: Turn) -> None:
        if isinstance(message, Bye):
            self._handshake.on_bye(link, message, turn)
        elif isinstance(message, Hello):
            if self._handshake.on_hello(link, message, turn):
                self._roster.opened(link, turn)
                self._welcome(link, turn)
        elif link.state is LinkState.GREETING:
            raise RemoteError("message before hello", PENALTY_EARLY, code=Violation.UNEXPECTED)
        elif not link.handshake.is_member and not (
            isinstance(message, Records | RecordVersionVector)
            and message.kind in MEMBERSHIP_DECODERS
        ):
            link.handshake.early_request = (
                message if isinstance(message, Neighbor) else link.handshake.early_request
            )
        else:
            try:
                self._route(link, message, turn)
            finally:
                if isinstance(message, Records):
                    self._enforce(turn)
                self._blame_others(turn)

    def _welcome(self, link: Link, turn: Turn) -> None:
        """Begin to work with a peer as soon as it is known to be a member.

        Until then the two only tell each other records.
        """
        if (
            link.state is not LinkState.OPEN
            or link.handshake.is_member
            or not self._roster.is_welcome(link.peer)
        ):
            return
        link.handshake.is_member = True
        self._membership.on_link_open(link, turn)
        self._greet(link, turn)
        if link.handshake.early_request is not None:
            self._route(link, link.handshake.early_request, turn)
            link.handshake.early_request = None

    def _greet(self, link: Link, turn: Turn) -> None:
        """Tell the modes of a peer that has become active."""
        if link.peer in self._membership.active:
            for mode in self._modes:
                mode.peer_active(link, turn)

    def _route(self, link: Link, message: Message, turn: Turn) -> None:
        """Pass a member's message to the part of the core that answers it, and to the modes that
        take it.

        Raises RemoteError when the message isn't allowed. One of a mode that this node doesn't
        learn in is no fault.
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
                self._greet(link, turn)
            case NeighborReply():
                self._membership.on_neighbor_reply(link, message, turn)
                self._greet(link, turn)
            case ForwardJoin():
                self._membership.on_forward_join(link, message, turn)
            case Shuffle():
                self._membership.on_shuffle(link, message, turn)
            case IdentityInUse():
                turn.report(
                    ReportKind.COPIED, link.peer, "another running node has this node's identity"
                )
            case RecordVersionVector():
                self._roster.on_marks(link, message, turn)
            case Records():
                self._roster.on_records(link, message, turn)
        for mode in self._modes:
            if type(message) in mode.messages:
                mode.on_message(link, message, turn)

    # --- faults -----------------------------------------------------------------------------------

    def _blame_others(self, turn: Turn) -> None:
        """Count faults of authors that modes have found, whichever peer forwarded them."""
        while turn.faults:
            self._blame(*turn.faults.pop(0), turn)

    def _blame(self, peer: PeerId, fault: RemoteError, turn: Turn) -> None:
        """Count a fault, and hang up if the peer has too many penalty points."""
        self._about_peers = True
        key = (
            fault.reason
            if fault.reason in self._faults or len(self._faults) < REASONS_MAX
            else "other"
        )
        self._faults[key] = self._faults.get(key, 0) + 1
        turn.add(
            Report(ReportKind.PEER_FAULT, peer, fault.reason, fault.penalty, violation=fault.code)
        )
        self._scores.penalise(peer, fault.penalty, turn.now, fault.reason)
        link = self._links.get(peer)
        if (
            link is not None
            and link.state is not LinkState.CLOSING
            and self._scores.graylisted(peer, turn.now)
        ):
            self._membership.give_up(peer, turn.now, refused=False)
            self._membership.close(link, CloseReason.FAULT, self._scores.why(peer), turn)

    # --- status -----------------------------------------------------------------------------------

    def status(self, now: float) -> CoreStatus:
        """Return the state at `now`, for people, metrics and checks."""
        membership = self._membership
        transfers = self._transfers
        model = self._model
        return CoreStatus(
            peers=tuple(
                peer_status(link, peer in membership.active, self._scores.points(peer, now), now)
                for peer, link in self._links.items()
            ),
            active_count=len(membership.active),
            passive_count=len(membership.passive),
            known=membership.address_book.known,
            banned=tuple(self._roster.roster.banned),
            health=membership.failure_detector.health,
            faults=dict(self._faults),
            digest=model.digest,
            age=model.age,
            steps=model.steps,
            sequence=model.sequence,
            fetches=len(transfers.fetching),
            parked=len(transfers.parked),
            fetching=tuple(map(fetch_status, transfers.unfinished)),
            blobs_held=len(self._refs),
            chunks_late=transfers.late,
            chunks_asked_again=transfers.duplicates,
            bulk=self._server.bulk,
            modes=tuple(mode.status() for mode in self._modes),
        )

    def saved_state(self, now: float) -> SavedState:
        """Return the state for the next core of this node, to store with a checkpoint.

        Request the checkpoint first.
        """
        state = SavedState(scores=self._scores.memory(now))
        for mode in self._modes:
            state = mode.save(state, now)
        return state

    def mode(self, kind: type[M]) -> M | None:
        """Return the mode of this class, for a driver that serves it; None if the node doesn't
        learn in it.
        """
        return next((mode for mode in self._modes if isinstance(mode, kind)), None)
