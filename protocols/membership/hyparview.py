"""HyParView: maintain a partial view of the swarm.

The *active view* holds a few peers with symmetric links; a node gossips only with those. The
*passive view* holds contacts that can replace an active peer. A node never needs to know all
members, and one contact is enough to join. Newcomers are introduced by random walks
(`ForwardJoin`), `Neighbor` requests keep the views symmetric, and shuffles mix the passive views.

This differs from the paper (Leitão, Pereira and Rodrigues 2007) as follows:

* Shuffles go to a direct neighbor, because a walk would need a new link for the reply. Each new
  neighbor gets one at once, so that a node has other contacts if its first peers die.
* Peers are pinged, because a frozen peer's link stays up. Suspected peers can be replaced.
* Seeds are redialed indefinitely while no other peer is left.
* An urgent request never evicts one of the oldest active peers. Otherwise five strangers could
  eclipse a node at once.
* A full view occasionally gives a slot to a random contact. Otherwise nodes that join together
  would stay in closed cliques.
* A full view dials one lost peer every `REACH_S`. Otherwise the halves of a partitioned swarm
  would never find each other again.
* In a small planned run, the view has room for all members, and each is dialed at once.
"""

import math
from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import chain

from p2pnode.protocols.api.effects import Hangup, Report, ReportKind
from p2pnode.protocols.api.links import PENALTY_DUPLICATE, Link, LinkState, median_round_trip_s
from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.api.turn import Randomness, Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.membership.address_book import PASSIVE_VIEW_MAX, AddressBook
from p2pnode.protocols.membership.dial_backoff import DialBackoff
from p2pnode.protocols.membership.failure_detector import FailureDetector
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import TEXT_BYTES_MAX, Limits
from p2pnode.protocols.wire.messages import (
    Bye,
    CloseReason,
    Contact,
    ForwardJoin,
    Neighbor,
    NeighborReply,
    Shuffle,
    truncate_text,
)
from p2pnode.protocols.wire.quoting import quote

# Routine exchanges are at least this many round trips apart, to spare slow links.
ROUND_TRIPS_PER_INTERVAL = 20.0
WALK_HOPS_ACTIVE = 6  # Length of a newcomer's random walk (ARWL in the paper).
WALK_HOPS_PASSIVE = 3  # The hop at which it enters a passive view (PRWL).
# Rate limit on forwarded joins, so that strangers can't make us flood our peers.
WALKS_PER_S_MAX = 20.0
WALKS_BURST_MAX = 100.0  # A fifth of `frames_burst_max`.
# Longest backoff for slots above the minimum; in a full swarm, few peers have room.
FILL_S_MAX = 10.0
# Shuffles that come sooner are ignored: 6 bytes can cause a reply of 8 KiB.
SHUFFLE_GAP_S = 2.5
# Wait for a hello and a neighbor reply before dialing another contact too.
ASK_S = 1.0
ROTATIONS_SKIPPED_MAX = 4  # In a row, so that no peer can freeze the overlay.
REACH_S = 10.0  # A full view redials a lost peer or a seed this often.


class Membership:
    """The active and passive views of one node.

    Args:
        me: This node's id.
        limits: View sizes and timers.
        randomness: The source of all random choices.
        links: The core's live table of links. This class adds and removes none.
        now: The current time.
        contacts: Peers that were known before a restart.
        fixed: A fixed topology for experiments. The active view is then exactly those of these
            neighbors that are connected.
        barred: A live set of peers that are never dialed, kept or passed on.
        addresses: Multiaddrs at which this node can be dialed.

    Attributes:
        run_members: The number of members in this node's planned run, or 0. The core sets it.
        needs_all_links: See `Pace`. The core sets it too.
        keeps_links: See `ModelState`. Likewise.
    """

    def __init__(
        self,
        *,
        me: PeerId,
        limits: Limits,
        randomness: Randomness,
        links: Mapping[PeerId, Link],
        now: float,
        contacts: Sequence[Contact],
        fixed: Sequence[Contact] | None,
        barred: Container[PeerId],
        addresses: tuple[str, ...],
    ) -> None:
        self._barred = barred
        self._me = me
        self._limits = limits
        self.run_members = 0
        self.needs_all_links = False
        self.keeps_links = False
        self._skipped_rotations = 0
        self._is_newcomer = not contacts  # Until it has had an active peer.
        self._randomness = randomness
        self._links = links
        self.dialer = DialBackoff(limits, randomness)
        self.addresses = addresses
        self.active: dict[PeerId, Link] = {}
        self.failure_detector = FailureDetector(limits, randomness, self.active)
        self.address_book = AddressBook(me, limits, randomness, self.dialer, self.active, barred)
        self.address_book.restore(contacts, now)
        self.passive = self.address_book.passive
        self._fixed: dict[PeerId, Contact] | None = None
        if fixed is not None:
            self._fixed = {contact.peer: contact for contact in fixed if contact.peer != me}
        self._walks = TokenBucket(WALKS_PER_S_MAX, WALKS_BURST_MAX)
        self._shuffled_at = -math.inf  # When this node last sent a shuffle.
        self._next_shuffle = now + limits.shuffle_s * randomness.uniform(0.2, 1.0)
        self._next_rotation = math.inf
        self._next_redial = math.inf
        if fixed is None:
            self._next_rotation = now + limits.swap_s * randomness.uniform(0.2, 1.0)
            self._next_redial = now + REACH_S * randomness.uniform(0.2, 1.0)
        self._forced_dials: dict[PeerId, None] = {}  # Dials made although the view is full.
        # Slots above `view_min` are filled with exponential backoff.
        self._next_fill = now
        self._fill_wait_s = limits.redial_s_min

    # Events of the core

    def on_addresses_changed(self, addresses: tuple[str, ...], turn: Turn) -> None:
        """Send this node's new addresses to the active peers, whose shuffles spread them."""
        if addresses == self.addresses:
            return
        self.addresses = addresses
        if addresses and self._fixed is None:
            for link in self.active.values():
                self._send_shuffle(link, turn)

    def has_room_for(self, link: Link) -> bool:
        """Return True if `link` may stay. The last slots are reserved for our own dials."""
        if self._fixed is not None and link.peer in self._fixed:
            return True
        reserved = 0 if link.dialed else self._limits.active_view_min
        return len(self._links) < self._limits.links_max - reserved

    def on_link_refused(self, link: Link, now: float) -> None:
        """Record a link that was refused. An outgoing one counts as a failed dial."""
        self.dialer.answered(link.peer)
        self._forced_dials.pop(link.peer, None)
        if link.dialed:
            self.dialer.failed(link.peer, now)

    def on_link_open(self, link: Link, turn: Turn) -> None:
        """After the handshake, request a slot in the peer's active view if we dialed it."""
        peer = link.peer
        was_unreachable = self.address_book.on_link_open(peer)
        if self._fixed is not None:
            if peer in self._fixed:
                self._add_active(link, turn)
            else:
                self.close(
                    link, CloseReason.VIEW_FULL, "this node has a fixed set of neighbors", turn
                )
        elif link.dialed:
            link.overlay.neighbor_pending = True
            urgent = (
                was_unreachable
                or self._responsive_count < self._limits.active_view_min
                or peer in self._forced_dials
            )
            self._forced_dials.pop(peer, None)
            knows_nobody = not (self.active or self.passive)
            turn.send(peer, Neighbor(urgent, newcomer=self._is_newcomer or knows_nobody))

    def on_visit(self, link: Link, turn: Turn) -> None:
        """Exchange contacts with a member of another run, which may know members of this run."""
        self._forced_dials.pop(link.peer, None)
        self.address_book.on_link_open(link.peer)
        self.address_book.keep(link.contact, turn.now)
        self._send_shuffle(link, turn, last=True)

    def on_link_closed(self, link: Link, turn: Turn) -> None:
        """Replace an active peer whose link is gone."""
        peer = link.peer
        self._forced_dials.pop(peer, None)
        if link.state is LinkState.CLOSING:
            return
        if peer in self.active:
            self.mark_closing(link, "link lost", turn)
            link.overlay.has_failed = True
            self.address_book.add_lost_peer(link.contact, turn.now)
            self._reset_fill_backoff(turn.now)
        if link.dialed or peer in self.passive:
            self.dialer.failed(peer, turn.now)  # Try other peers first.

    def mark_closing(self, link: Link, text: str, turn: Turn) -> None:
        """Ignore all further messages on a link that closes or has closed."""
        link.state = LinkState.CLOSING
        if self.active.pop(link.peer, None) is not None:
            turn.report(ReportKind.LEFT, link.peer, text)

    def on_dial_failed(self, peer: PeerId, now: float) -> None:
        """Record an unanswered dial.

        The contact is kept: after a partition it may be the only way back (unlike HyParView).
        """
        self._forced_dials.pop(peer, None)
        if peer in self._links:
            self.dialer.answered(peer)  # The peer's dial to us was faster.
        else:
            self.address_book.on_dial_failed(peer)
            self.dialer.failed(peer, now)

    def give_up(self, peer: PeerId, now: float, *, refused: bool) -> None:
        """Forget a peer of another swarm (`refused`), or one that is graylisted."""
        self.address_book.forget(peer)
        if refused:
            self.dialer.refused(peer, now)
        else:
            self.dialer.failed(peer, now)

    # Messages

    def on_neighbor(self, link: Link, request: Neighbor, turn: Turn) -> None:
        """Answer a request for a slot in the active view, and introduce a newcomer."""
        accepted = link.peer in self.active
        if not accepted and self._fixed is None:
            accepted = request.urgent or request.newcomer or self._free_slots() > 0
            if accepted:
                self._add_active(link, turn)
            elif turn.now >= link.overlay.shuffled_at + SHUFFLE_GAP_S:
                link.overlay.shuffled_at = turn.now
                self._send_shuffle(link, turn)
        turn.send(link.peer, NeighborReply(accepted))
        if accepted and request.newcomer and not link.overlay.introduced:
            link.overlay.introduced = True
            for peer in self.active:
                if peer != link.peer and self._walks.take(turn.now):
                    turn.send(peer, ForwardJoin(link.contact, WALK_HOPS_ACTIVE))

    def on_neighbor_reply(self, link: Link, reply: NeighborReply, turn: Turn) -> None:
        """Handle the reply to our request. Raise `RemoteError` if we made none."""
        if not link.overlay.neighbor_pending:
            raise RemoteError(
                "neighbor reply without a request", PENALTY_DUPLICATE, code=Violation.UNEXPECTED
            )
        link.overlay.neighbor_pending = False
        if link.peer in self.active:
            return
        if reply.accepted:
            self._add_active(link, turn)
        else:
            self.address_book.keep(link.contact, turn.now)
            self.dialer.declined(link.peer, turn.now)
            self.close(link, CloseReason.IDLE, "no room on your side", turn)

    def on_forward_join(self, link: Link, walk: ForwardJoin, turn: Turn) -> None:
        """Pass on an introduction, and dial the newcomer if there is room."""
        newcomer = walk.newcomer
        if newcomer.peer == self._me or self._fixed is not None or newcomer.peer in self._barred:
            return
        hops = min(walk.hops, WALK_HOPS_ACTIVE)
        next_hops = [peer for peer in self.active if peer not in (link.peer, newcomer.peer)]
        if hops == WALK_HOPS_PASSIVE or not next_hops or hops == 0:
            self.address_book.add_unverified(newcomer, turn.now)
        if hops == 0 or not next_hops or len(self.active) < self.view_min:
            self._connect_newcomer(newcomer, turn)
        if hops > 0 and next_hops and self._walks.take(turn.now):
            turn.send(self._randomness.choice(next_hops), ForwardJoin(newcomer, hops - 1))

    def on_shuffle(self, link: Link, shuffle: Shuffle, turn: Turn) -> None:
        """Store a peer's contacts, and reply with some of ours."""
        if shuffle.reply and link.overlay.shuffles_pending:
            link.overlay.shuffles_pending -= 1
        elif turn.now < link.overlay.shuffled_at + SHUFFLE_GAP_S:
            return
        else:
            link.overlay.shuffled_at = turn.now
            if not shuffle.reply:
                contacts = self.address_book.sample_for_shuffle(link.peer, self.addresses)
                turn.send(link.peer, Shuffle(contacts, reply=True))
        if self._fixed is None:
            for contact in shuffle.contacts:
                if contact.peer == link.peer:
                    # Its addresses may have changed since its hello.
                    link.addresses = contact.addresses
                self.address_book.add_unverified(contact, turn.now)

    def on_bye(self, link: Link, bye: Bye, turn: Turn) -> None:
        """Forget the peer or back off from it, depending on why it closed the link."""
        link.overlay.has_said_bye = True
        # The peer's own words, "this node is leaving", would be misleading in our log.
        text = "it is leaving" if bye.reason is CloseReason.LEAVING else quote(bye.text)
        self.mark_closing(link, f"the peer closed the link: {text}", turn)
        match bye.reason:
            case CloseReason.OTHER_SWARM | CloseReason.OTHER_SCHEMA | CloseReason.OTHER_VERSION:
                self.give_up(link.peer, turn.now, refused=True)
            case CloseReason.LEAVING:
                self.address_book.on_left(link.peer)
                self.dialer.failed(link.peer, turn.now)
                self._reset_fill_backoff(turn.now)
            case CloseReason.VIEW_FULL | CloseReason.IDLE:
                self.address_book.keep(link.contact, turn.now)
                self.dialer.declined(link.peer, turn.now)
            case _:
                self.address_book.keep(link.contact, turn.now)
                self.dialer.failed(link.peer, turn.now)

    # Time

    def tick(self, turn: Turn) -> None:
        """Send the pings, shuffles and dials that are due."""
        self.failure_detector.regain_health(turn.now)
        for link in list(self.active.values()):
            if not self.failure_detector.ping_if_due(link, turn):
                self._evict(link, "unresponsive", CloseReason.IDLE, turn)
        if turn.now >= self._next_shuffle:
            interval_s = self._scaled_interval_s(self._limits.shuffle_s)
            self._next_shuffle = turn.now + self._jittered(interval_s)
            if self.active and self._fixed is None:
                self._send_shuffle(self._randomness.choice(list(self.active.values())), turn)
        if turn.now >= self._next_rotation:
            interval_s = self._scaled_interval_s(self._limits.swap_s)
            self._next_rotation = turn.now + self._jittered(interval_s)
            self._rotate_active_view(turn)
        if turn.now >= self._next_redial:
            self._next_redial = turn.now + self._jittered(REACH_S)
            self._redial_lost_peer(turn)
        self._refill_active_view(turn)

    def _jittered(self, seconds: float) -> float:
        return seconds * self._randomness.uniform(0.8, 1.2)

    @property
    def deadline(self) -> float:
        """The earliest time at which `tick` has work to do."""
        timer_at = min(
            self.failure_detector.deadline,
            self._next_shuffle,
            self._next_rotation,
            self._next_redial,
        )
        # This runs after most events, so scan the contacts only if a dial could come first.
        dial_at = 0.0 if self._needs_peers else self._next_fill
        if dial_at < timer_at:
            dial_at = max(dial_at, self._next_dial_at())
        if dial_at >= timer_at:
            return timer_at
        alone = self._dials_as_if_alone
        backoff_ends = (self.dialer.next_at(peer, alone=alone) for peer in self._dial_candidates())
        return min(timer_at, max(dial_at, min(backoff_ends, default=math.inf)))

    # The size of the active view

    @property
    def view_min(self) -> int:
        """With fewer active peers, this node looks for more at once."""
        usual = self._limits.active_view_min
        return max(usual, self.run_members - 1) if self._links_all else usual

    @property
    def _view_max(self) -> int:
        """A small run may have members of which this node has not heard yet."""
        return self._limits.peers_max if self._links_all else self._limits.active_view_max

    @property
    def _links_all(self) -> bool:
        """A relay has too few circuits to link all pairs of members."""
        limits = self._limits
        if not limits.is_mesh(self.run_members):
            return False
        return sum(link.is_relayed for link in self.active.values()) < limits.active_view_max

    # Helpers

    @property
    def _responsive_count(self) -> int:
        """The number of active peers that are not suspected."""
        return len(self.active) - len(self.failure_detector.suspects)

    @property
    def _dials_as_if_alone(self) -> bool:
        """A long backoff after an outage would keep all members of such a run waiting."""
        return not self._responsive_count or (self.needs_all_links and self._needs_peers)

    @property
    def _needs_peers(self) -> bool:
        """True if empty slots must be filled at once. A nearly full view can wait."""
        return self._fixed is not None or self._responsive_count < self.view_min

    def _reset_fill_backoff(self, now: float) -> None:
        """Dial again soon: a peer is gone, so its other neighbors may have room too."""
        self._next_fill = now
        self._fill_wait_s = self._limits.redial_s_min

    def _free_slots(self) -> int:
        """Count the free slots. If too few peers respond, suspects' slots count as free."""
        responsive = self._responsive_count
        occupied = responsive if responsive < self._limits.active_view_min else len(self.active)
        return self._view_max - occupied

    def _add_active(self, link: Link, turn: Turn) -> None:
        if len(self.active) >= self._view_max and self._fixed is None:
            self._evict(self._pick_evicted(), "made room", CloseReason.VIEW_FULL, turn)
        self.active[link.peer] = link
        self._is_newcomer = False
        link.overlay.shuffled_at = -math.inf  # A shuffle during its visit must not block the next.
        self.address_book.on_active(link.peer)
        self.failure_detector.watch(link)
        self.dialer.succeeded(link.peer)
        turn.add(Report(ReportKind.JOINED, link.peer, "active peer", peer_name=link.handshake.name))
        if link.dialed and self._fixed is None and len(self.passive) < PASSIVE_VIEW_MAX // 2:
            self._shuffle_if_affordable(link, turn)

    def _pick_evicted(self) -> Link:
        """Pick a suspected peer to evict, or else one of the newest."""
        links = list(self.active.values())
        newest = links[self._limits.active_view_min :] or links[-1:]
        return self._randomness.choice(self.failure_detector.suspects or newest)

    def _evict(self, link: Link, text: str, reason: CloseReason, turn: Turn) -> None:
        """Close a link of the active view, and look for another peer first."""
        suspected = self.failure_detector.suspected(link)
        if reason is CloseReason.VIEW_FULL:
            self._shuffle_if_affordable(link, turn, last=True)
        self.close(link, reason, text, turn)
        if suspected:
            self.address_book.add_lost_peer(link.contact, turn.now)
            self.dialer.failed(link.peer, turn.now)
            self._reset_fill_backoff(turn.now)
        else:
            self.address_book.keep(link.contact, turn.now)
            self.dialer.declined(link.peer, turn.now)

    def close(self, link: Link, reason: CloseReason, text: str, turn: Turn) -> None:
        """Send a `Bye` and close the link. A long text is truncated for the peer."""
        self.mark_closing(link, text, turn)
        turn.send(link.peer, Bye(reason, truncate_text(text, TEXT_BYTES_MAX)))
        turn.add(Hangup(link.peer, text))

    def _shuffle_if_affordable(self, link: Link, turn: Turn, *, last: bool = False) -> None:
        """Send an extra shuffle, unless links are slow and one was sent recently."""
        interval_s = self._scaled_interval_s(self._limits.shuffle_s)
        is_slow = interval_s > self._limits.shuffle_s
        if not is_slow or turn.now >= self._shuffled_at + interval_s:
            self._send_shuffle(link, turn, last=last)

    def _send_shuffle(self, link: Link, turn: Turn, *, last: bool = False) -> None:
        """Send contacts. Request some in return, unless this is the `last` use of the link."""
        self._shuffled_at = turn.now
        contacts = self.address_book.sample_for_shuffle(link.peer, self.addresses)
        turn.send(link.peer, Shuffle(contacts, reply=last))
        if not last:
            link.overlay.shuffles_pending += 1

    def _rotate_active_view(self, turn: Turn) -> None:
        """Dial a random contact although the view is full.

        This breaks up cliques, and changing partners also mixes models faster.
        """
        if self.keeps_links and self._skipped_rotations < ROTATIONS_SKIPPED_MAX:
            self._skipped_rotations += 1
            return
        self._skipped_rotations = 0
        if len(self.active) < self._view_max:
            return
        strangers = [
            peer
            for peer in self.passive
            if peer not in self._links and not self.dialer.failures(peer)
        ]
        ready = [peer for peer in strangers if self.dialer.ready(peer, turn.now, alone=False)]
        if ready:
            self._dial_despite_full_view(self._randomness.choice(ready), turn)

    def _redial_lost_peer(self, turn: Turn) -> None:
        """Dial a lost peer. After a partition, the views on both sides are full."""
        if self._forced_dials or self.dialer.free <= 0 or self._responsive_count < self.view_min:
            return  # A node that needs peers dials them anyway.
        peer = self.address_book.next_lost_peer(self._links, turn.now)
        if peer is not None:
            self._dial_despite_full_view(peer, turn)

    def _dial_despite_full_view(self, peer: PeerId, turn: Turn) -> None:
        self._forced_dials[peer] = None
        self.dialer.dial(self.address_book.with_all_addresses(peer), turn)

    def _dial_candidates(self) -> Iterator[PeerId]:
        """Return the peers that could fill a slot, regardless of their backoff."""
        if self._fixed is not None:
            return (
                peer
                for peer in self._fixed
                if peer not in self._links and self._me < peer and peer not in self._barred
            )
        if self._free_slots() <= 0:
            return iter(())
        passive = self.passive
        lost = self.address_book.lost
        seeds = self.address_book.seeds
        wanted = chain(passive, (peer for peer in lost if peer not in passive))
        if self._responsive_count < self.view_min:
            wanted = chain(
                wanted, (peer for peer in seeds if peer not in passive and peer not in lost)
            )
        return (peer for peer in wanted if peer not in self._links and peer not in self._barred)

    def _slots_to_fill(self) -> int:
        """Return how many peers to look for at once, given that others dial this node too."""
        missing = self.view_min - self._responsive_count
        return missing if missing > 0 else self._view_max - len(self.active)

    @property
    def connecting_count(self) -> int:
        """The number of dials and requests that may still yield an active peer."""
        return len(self._answer_deadlines())

    def _answer_deadlines(self) -> list[float]:
        """Return the deadlines of the dials and requests that may yield an active peer."""
        others = [
            link for peer, link in self._links.items() if link.dialed and peer not in self.active
        ]
        asked = (
            link.since
            for link in others
            if link.overlay.neighbor_pending or link.state is LinkState.GREETING
        )
        return [since + ASK_S for since in chain(self.dialer.in_flight.values(), asked)]

    def _next_dial_at(self) -> float:
        """Return when another dial may start; infinite if that depends on another event."""
        if self._fixed is not None:
            return 0.0 if self.dialer.free > 0 else math.inf
        slots = self._slots_to_fill()
        if slots <= 0 or self.dialer.free <= 0:
            return math.inf
        due = self._answer_deadlines()
        return 0.0 if len(due) < slots else sorted(due)[len(due) - slots]

    def _refill_active_view(self, turn: Turn) -> None:
        """Dial for empty slots: at once up to `view_min`, and gradually above it."""
        is_urgent = self._needs_peers
        if not is_urgent and turn.now < self._next_fill:
            return
        count = self.dialer.free
        if self._fixed is None:
            pending = sum(turn.now < deadline for deadline in self._answer_deadlines())
            count = min(count, self._slots_to_fill() - pending)
        if count <= 0:
            return

        alone = self._dials_as_if_alone
        targets = [
            peer
            for peer in self._dial_candidates()
            if self.dialer.ready(peer, turn.now, alone=alone)
        ]
        self._randomness.shuffle(targets)
        if targets and not is_urgent:
            count = 1
            self._next_fill = turn.now + self._fill_wait_s * self._randomness.uniform(0.5, 1.0)
            wait_s_max = self._scaled_interval_s(FILL_S_MAX)
            self._fill_wait_s = min(wait_s_max, 2 * self._fill_wait_s)
        for peer in targets[:count]:
            if self._fixed is None:
                self.dialer.dial(self.address_book.with_all_addresses(peer), turn)
            else:
                self.dialer.dial(self._fixed[peer], turn)

    def _scaled_interval_s(self, seconds: float) -> float:
        """Lengthen an interval if the active links are slow."""
        return max(seconds, ROUND_TRIPS_PER_INTERVAL * median_round_trip_s(self.active.values()))

    def _connect_newcomer(self, contact: Contact, turn: Turn) -> None:
        """Dial a newcomer, if there is room."""
        if contact.peer in self._links or self._free_slots() <= 0:
            return
        self.address_book.add_unverified(contact, turn.now)
        if (
            self.dialer.ready(contact.peer, turn.now, alone=self._dials_as_if_alone)
            and contact.addresses
        ):
            self.dialer.dial(self.passive.get(contact.peer, contact), turn)
