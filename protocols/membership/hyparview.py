"""HyParView: the peers that a node knows, and those it talks to.

Owns the *active view* (a few peers with a symmetric link, the only ones it gossips with) and the
*passive view* (contacts for when an active peer dies). A node never knows all members, and needs no
more than one to join.

The algorithm is HyParView (Leitão, Pereira, Rodrigues 2007): a newcomer is introduced by random
walks (ForwardJoin), views stay symmetric (Neighbor / NeighborReply), passive views are mixed by
shuffles. Changes:

- Shuffles go to a direct neighbor, not along a walk, which would need a link of its own for the
  answer. Each new neighbor gets one at once, lest a node know no other peer when its first ones
  die.
- Peers are probed (`failure_detector`), since a frozen peer's link stays up. The places of
  suspected peers are open to others.
- Seeds (bootstraps) are dialed again, for ever, whenever no other peer is left.
- A peer that must be let in never replaces one of the oldest active peers. Else five strangers in
  urgent need could surround a node at once.
- Full views give a place to a random contact now and then. Else a crowd that joins at once would
  stay in closed circles (`tests/simulations/test_simulation.py`).
- Full views dial lost peers, one each `reach_s`. Else the halves of a partitioned swarm would never
  find each other again (`tests/protocols/membership/test_partitions.py`).

With `fixed` neighbors (a given topology, for experiments) the active view is exactly those of them
that are up.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import chain

from p2pnode.protocols.api.effects import Hangup, ReportKind
from p2pnode.protocols.api.links import PENALTY_DUPLICATE, Link, LinkState, median_round_trip_s
from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.api.turn import Randomness, Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.membership.address_book import AddressBook
from p2pnode.protocols.membership.dial_backoff import DialBackoff
from p2pnode.protocols.membership.failure_detector import FailureDetector
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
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

# Round trips between two exchanges that aren't urgent: slow links have better uses (guess).
TRIPS_BETWEEN = 20.0


class Membership:
    """Active and passive view of one node.

    `links` is the core's table, read only except for a link's own fields.

    Peers in `barred` are neither dialed nor kept nor named to others.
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
        barred: Container[PeerId] = (),
    ) -> None:
        self._barred = barred
        self._me = me
        self._limits = limits
        self._randomness = randomness
        self._links = links
        self.dialer = DialBackoff(limits, randomness)
        self.addresses: tuple[str, ...] = ()
        self.active: dict[PeerId, Link] = {}
        self.failure_detector = FailureDetector(limits, randomness, self.active)
        self.address_book = AddressBook(me, limits, randomness, self.dialer, self.active, barred)
        self.address_book.restore(contacts, now)
        self.passive = self.address_book.passive  # contacts worth a dial
        self._fixed = None if fixed is None else {c.peer: c for c in fixed if c.peer != me}
        self._walks = TokenBucket(limits.walks_per_s_max, limits.walks_burst_max)
        self._shuffled_at = -math.inf  # when this node last sent a shuffle
        self._next_shuffle = now + limits.shuffle_s * randomness.uniform(0.2, 1.0)
        self._next_rotation = (
            math.inf if fixed is not None else now + limits.swap_s * randomness.uniform(0.2, 1.0)
        )
        self._next_redial = (
            math.inf if fixed is not None else now + limits.reach_s * randomness.uniform(0.2, 1.0)
        )
        self._forced_dials: dict[PeerId, None] = {}  # peers dialed although the view is full
        # for places above `active_view_min`
        self._next_fill = now
        self._fill_wait_s = limits.redial_s_min

    # --- events of the core -----------------------------------------------------------------------

    def on_addresses_changed(self, addresses: tuple[str, ...], turn: Turn) -> None:
        """Tell active peers the new addresses of this node by a shuffle; they tell others."""
        if addresses == self.addresses:
            return
        self.addresses = addresses
        if addresses and self._fixed is None:
            for link in self.active.values():
                self._send_shuffle(link, turn)

    def has_room_for(self, link: Link) -> bool:
        """Return True if there is room for a new link.

        The last places are for outgoing links: strangers must not block them.
        """
        if self._fixed is not None and link.peer in self._fixed:
            return True
        reserved = 0 if link.dialed else self._limits.active_view_min
        return len(self._links) < self._limits.links_max - reserved

    def on_link_refused(self, link: Link, now: float) -> None:
        """Record a link that was refused or failed.

        For an outgoing one that counts as a failed dial.
        """
        self.dialer.answered(link.peer)
        self._forced_dials.pop(link.peer, None)
        if link.dialed:
            self.dialer.failed(link.peer, now)

    def on_link_open(self, link: Link, turn: Turn) -> None:
        """Ask for a place in the peer's active view, after both sides' hellos fit together."""
        peer = link.peer
        found = self.address_book.on_link_open(peer)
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
                found
                or self._responsive_count < self._limits.active_view_min
                or peer in self._forced_dials
            )
            self._forced_dials.pop(peer, None)
            turn.send(peer, Neighbor(urgent, newcomer=not self.active and not self.passive))

    def on_link_closed(self, link: Link, turn: Turn) -> None:
        """Replace an active peer whose link is gone."""
        peer = link.peer
        self._forced_dials.pop(peer, None)
        if link.state is LinkState.CLOSING:
            return
        if peer in self.active:
            self.mark_closing(link, "link lost", turn)
            self.address_book.add_lost_peer(link.contact, turn.now)
            self._hurry_to_fill(turn.now)
        if link.dialed or peer in self.passive:
            self.dialer.failed(peer, turn.now)  # it died or refused this node: others first

    def mark_closing(self, link: Link, why: str, turn: Turn) -> None:
        """Ignore all further messages on a link that closes or has closed."""
        link.state = LinkState.CLOSING
        if self.active.pop(link.peer, None) is not None:
            turn.report(ReportKind.LEFT, link.peer, why)

    def on_dial_failed(self, peer: PeerId, now: float) -> None:
        """Record an unanswered dial.

        The contact is kept: after a partition it may be the only way back (unlike HyParView).
        """
        self._forced_dials.pop(peer, None)
        if peer in self._links:
            self.dialer.answered(peer)  # the peer's own dial was faster: there is a link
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

    # --- messages ---------------------------------------------------------------------------------

    def on_neighbor(self, link: Link, ask: Neighbor, turn: Turn) -> None:
        """Answer a request for a place in the active view, and introduce a newcomer."""
        accepted = link.peer in self.active
        if not accepted and self._fixed is None:
            accepted = ask.urgent or ask.newcomer or self._free_places() > 0
            if accepted:
                self._add_active(link, turn)
            elif turn.now >= link.overlay.shuffled_at + self._limits.shuffle_gap_s:
                link.overlay.shuffled_at = turn.now
                self._send_shuffle(link, turn)
        turn.send(link.peer, NeighborReply(accepted))
        if accepted and ask.newcomer and not link.overlay.introduced:
            link.overlay.introduced = True
            for peer in self.active:
                if peer != link.peer and self._walks.take(turn.now):
                    turn.send(peer, ForwardJoin(link.contact, self._limits.walk_hops_active))

    def on_neighbor_reply(self, link: Link, reply: NeighborReply, turn: Turn) -> None:
        """Handle the answer to a request. Raise RemoteError when there was none."""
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
        hops = min(walk.hops, self._limits.walk_hops_active)
        onward = [p for p in self.active if p not in (link.peer, newcomer.peer)]
        if hops == self._limits.walk_hops_passive or not onward or hops == 0:
            self.address_book.add_unverified(newcomer, turn.now)
        if hops == 0 or not onward or len(self.active) < self._limits.active_view_min:
            self._connect_newcomer(newcomer, turn)
        if hops > 0 and onward and self._walks.take(turn.now):
            turn.send(self._randomness.choice(onward), ForwardJoin(newcomer, hops - 1))

    def on_shuffle(self, link: Link, shuffle: Shuffle, turn: Turn) -> None:
        """Take contacts of a peer, and return some."""
        if shuffle.reply and link.overlay.shuffles_pending:
            link.overlay.shuffles_pending -= 1
        elif turn.now < link.overlay.shuffled_at + self._limits.shuffle_gap_s:
            return
        else:
            link.overlay.shuffled_at = turn.now
            if not shuffle.reply:
                turn.send(
                    link.peer,
                    Shuffle(
                        self.address_book.sample_for_shuffle(link.peer, self.addresses), reply=True
                    ),
                )
        if self._fixed is None:
            for contact in shuffle.contacts:
                if contact.peer == link.peer:
                    # Its addresses may have changed since its hello.
                    link.addresses = contact.addresses
                self.address_book.add_unverified(contact, turn.now)

    def on_bye(self, link: Link, bye: Bye, turn: Turn) -> None:
        """Handle a peer's goodbye by its reason."""
        self.mark_closing(link, f"the peer said goodbye: {bye.text}", turn)
        match bye.reason:
            case CloseReason.OTHER_SWARM | CloseReason.OTHER_SCHEMA | CloseReason.OTHER_VERSION:
                self.give_up(link.peer, turn.now, refused=True)
            case CloseReason.LEAVING:
                self.address_book.forget(link.peer)
                self.dialer.failed(link.peer, turn.now)
                self._hurry_to_fill(turn.now)
            case CloseReason.VIEW_FULL | CloseReason.IDLE:
                self.address_book.keep(link.contact, turn.now)
                self.dialer.declined(link.peer, turn.now)
            case _:
                self.address_book.keep(link.contact, turn.now)
                self.dialer.failed(link.peer, turn.now)

    # --- time -------------------------------------------------------------------------------------

    def tick(self, turn: Turn) -> None:
        """Do all that is due: probes, a shuffle, dials."""
        self.failure_detector.regain_health(turn.now)
        for link in list(self.active.values()):
            if not self.failure_detector.ping_if_due(link, turn):
                self._evict(link, "no sign of life", CloseReason.IDLE, turn)
        if turn.now >= self._next_shuffle:
            self._next_shuffle = turn.now + self._unhurried_s(
                self._limits.shuffle_s
            ) * self._randomness.uniform(0.8, 1.2)
            if self.active and self._fixed is None:
                self._send_shuffle(self.active[self._randomness.choice(list(self.active))], turn)
        if turn.now >= self._next_rotation:
            self._next_rotation = turn.now + self._unhurried_s(
                self._limits.swap_s
            ) * self._randomness.uniform(0.8, 1.2)
            self._rotate_active_view(turn)
        if turn.now >= self._next_redial:
            self._next_redial = turn.now + self._limits.reach_s * self._randomness.uniform(0.8, 1.2)
            self._redial_lost_peer(turn)
        self._refill_active_view(turn)

    @property
    def deadline(self) -> float:
        """Return when `tick` has something to do at the earliest (seconds)."""
        soonest = min(
            self.failure_detector.deadline,
            self._next_shuffle,
            self._next_rotation,
            self._next_redial,
        )
        earliest = 0.0 if self._needs_peers else self._next_fill
        if earliest >= soonest or (earliest := max(earliest, self._next_dial_at())) >= soonest:
            # Before any dial: this runs after each event, so contacts are searched only if it
            # matters.
            return soonest
        alone = not self._responsive_count
        first = min(
            (self.dialer.next_at(peer, alone=alone) for peer in self._dial_candidates()),
            default=math.inf,
        )
        return min(soonest, max(earliest, first))

    # --- inside -----------------------------------------------------------------------------------

    @property
    def _responsive_count(self) -> int:
        """Return the number of active peers that aren't suspected."""
        return len(self.active) - len(self.failure_detector.suspects)

    @property
    def _needs_peers(self) -> bool:
        """Return True if to fill empty places at once.

        Nearly full views can wait until another peer has room.
        """
        return self._fixed is not None or self._responsive_count < self._limits.active_view_min

    def _hurry_to_fill(self, now: float) -> None:
        """Dial again quickly: a peer is gone, and others may have lost theirs, too, and have
        room.
        """
        self._next_fill = now
        self._fill_wait_s = self._limits.redial_s_min

    def _free_places(self) -> int:
        """Return the free places of the active view.

        With too few responsive peers, those of suspected peers count as free.
        """
        useful = self._responsive_count
        return self._limits.active_view_max - (
            useful if useful < self._limits.active_view_min else len(self.active)
        )

    def _add_active(self, link: Link, turn: Turn) -> None:
        if len(self.active) >= self._limits.active_view_max and self._fixed is None:
            self._evict(self._pick_evicted(), "made room", CloseReason.VIEW_FULL, turn)
        self.active[link.peer] = link
        self.address_book.on_active(link.peer)
        self.failure_detector.watch(link)
        self.dialer.succeeded(link.peer)
        turn.report(ReportKind.JOINED, link.peer, "active peer")
        if (
            link.dialed
            and self._fixed is None
            and len(self.passive) < self._limits.passive_view_max // 2
        ):
            self._shuffle_unhurried(link, turn)

    def _pick_evicted(self) -> Link:
        """Return the link that makes room: a suspected peer's, or else one of the youngest."""
        suspected = self.failure_detector.suspects
        young = (
            list(self.active.values())[self._limits.active_view_min :]
            or list(self.active.values())[-1:]
        )
        return self._randomness.choice(suspected or young)

    def _evict(self, link: Link, why: str, reason: CloseReason, turn: Turn) -> None:
        """Close a link of the active view, and look for another peer first."""
        suspected = self.failure_detector.suspected(link)
        if reason is CloseReason.VIEW_FULL:
            self._shuffle_unhurried(link, turn, last=True)
        self.close(link, reason, why, turn)
        if suspected:
            self.address_book.add_lost_peer(link.contact, turn.now)
            self.dialer.failed(link.peer, turn.now)
            self._hurry_to_fill(turn.now)
        else:
            self.address_book.keep(link.contact, turn.now)
            self.dialer.declined(link.peer, turn.now)

    def close(self, link: Link, reason: CloseReason, why: str, turn: Turn) -> None:
        """Send a goodbye and close the link. The peer gets the beginning of a long text."""
        self.mark_closing(link, why, turn)
        turn.send(link.peer, Bye(reason, truncate_text(why, self._limits.text_bytes_max)))
        turn.add(Hangup(link.peer, why))

    def _shuffle_unhurried(self, link: Link, turn: Turn, *, last: bool = False) -> None:
        """Exchange contacts with a peer that comes or goes, unless slow links have just carried
        some.
        """
        shuffle_s = self._limits.shuffle_s
        if (
            pause_s := self._unhurried_s(shuffle_s)
        ) <= shuffle_s or turn.now >= self._shuffled_at + pause_s:
            self._send_shuffle(link, turn, last=last)

    def _send_shuffle(self, link: Link, turn: Turn, *, last: bool = False) -> None:
        """Send contacts, and ask for some in return.

        `last`: the link is about to close, so no answer could arrive.
        """
        self._shuffled_at = turn.now
        turn.send(
            link.peer,
            Shuffle(self.address_book.sample_for_shuffle(link.peer, self.addresses), reply=last),
        )
        link.overlay.shuffles_pending += not last

    def _rotate_active_view(self, turn: Turn) -> None:
        """Dial a random contact although the view is full.

        Nodes with full views look no further, so a crowd that joins at once would stay in the small
        closed circles in which it met. Other partners now and then also mix models faster (epidemic
        learning).
        """
        if len(self.active) < self._limits.active_view_max:
            return
        strangers = [
            p for p in self.passive if p not in self._links and not self.dialer.failures(p)
        ]
        ready = [p for p in strangers if self.dialer.ready(p, turn.now, alone=False)]
        if ready:
            self._dial_despite_full_view(self._randomness.choice(ready), turn)

    def _redial_lost_peer(self, turn: Turn) -> None:
        """Dial a lost peer although the view is full: the other side of a partition has full views,
        too.
        """
        if (
            self._forced_dials
            or self.dialer.free <= 0
            or self._responsive_count < self._limits.active_view_min
        ):
            return  # a node that needs peers dials them anyway
        peer = self.address_book.next_lost_peer(self._links, turn.now)
        if peer is not None:
            self._dial_despite_full_view(peer, turn)

    def _dial_despite_full_view(self, peer: PeerId, turn: Turn) -> None:
        self._forced_dials[peer] = None
        self.dialer.dial(self.address_book.with_all_addresses(peer), turn)

    def _dial_candidates(self) -> Iterator[PeerId]:
        """Return the peers to dial, whatever their backoff: missing neighbors of a fixed topology,
        else contacts.
        """
        if self._fixed is not None:
            return (
                p
                for p in self._fixed
                if p not in self._links and self._me < p and p not in self._barred
            )
        if self._free_places() <= 0:
            return iter(())
        passive = self.passive
        lost = self.address_book.lost
        seeds = self.address_book.seeds
        wanted = chain(passive, (p for p in lost if p not in passive))
        if self._responsive_count < self._limits.active_view_min:
            wanted = chain(wanted, (p for p in seeds if p not in passive and p not in lost))
        return (p for p in wanted if p not in self._links and p not in self._barred)

    def _places_to_fill(self) -> int:
        """Return how many more peers to look for at once: others dial this node, too."""
        missing = self._limits.active_view_min - self._responsive_count
        return missing if missing > 0 else self._limits.active_view_max - len(self.active)

    def _answers_due(self) -> list[float]:
        """Return the deadline of each pending dial or request that may lead to an active peer
        (seconds).
        """
        others = [
            link for peer, link in self._links.items() if link.dialed and peer not in self.active
        ]
        asked = (
            link.since
            for link in others
            if link.overlay.neighbor_pending or link.state is LinkState.GREETING
        )
        return [
            since + self._limits.ask_s for since in chain(self.dialer.in_flight.values(), asked)
        ]

    def _next_dial_at(self) -> float:
        """Return when another dial may be started, given a candidate (seconds; 0: now; infinite:
        after another event).
        """
        if self._fixed is not None:
            return 0.0 if self.dialer.free > 0 else math.inf
        if (places := self._places_to_fill()) <= 0 or self.dialer.free <= 0:
            return math.inf
        due = self._answers_due()
        return 0.0 if len(due) < places else sorted(due)[len(due) - places]

    def _refill_active_view(self, turn: Turn) -> None:
        """Dial for the empty places of the active view: at once for those it needs, one now and
        then for the others.
        """
        needed = self._needs_peers
        if not needed and turn.now < self._next_fill:
            return
        count = self.dialer.free
        if self._fixed is None:
            count = min(
                count, self._places_to_fill() - sum(turn.now < due for due in self._answers_due())
            )
        if count <= 0:
            return
        alone = not self._responsive_count
        wanted = [
            target
            for target in self._dial_candidates()
            if self.dialer.ready(target, turn.now, alone=alone)
        ]
        self._randomness.shuffle(wanted)
        if wanted and not needed:
            count = 1
            self._next_fill = turn.now + self._fill_wait_s * self._randomness.uniform(0.5, 1.0)
            self._fill_wait_s = min(
                self._unhurried_s(self._limits.fill_s_max), 2 * self._fill_wait_s
            )
        for target in wanted[:count]:
            self.dialer.dial(
                self.address_book.with_all_addresses(target)
                if self._fixed is None
                else self._fixed[target],
                turn,
            )

    def _unhurried_s(self, seconds: float) -> float:
        """Return a longer wait than `seconds` where links are slow, from the median round trip of
        active peers.
        """
        return max(seconds, TRIPS_BETWEEN * median_round_trip_s(self.active.values()))

    def _connect_newcomer(self, contact: Contact, turn: Turn) -> None:
        """Dial a newcomer, if there is room."""
        if contact.peer in self._links or self._free_places() <= 0:
            return
        self.address_book.add_unverified(contact, turn.now)
        if (
            self.dialer.ready(contact.peer, turn.now, alone=not self._responsive_count)
            and contact.addresses
        ):
            self.dialer.dial(self.passive.get(contact.peer, contact), turn)
