"""The contacts that a node could dial, in three bounded tables.

* The *passive view* holds contacts learned from peers, and is mixed by shuffles.
* *Seeds* come from the user or from discovery.
* *Lost peers* were active and then became unreachable.

Lost peers need their own table: during a long partition all contacts on the other side fail, and
reachable ones would push them out of every passive view. Only former active peers enter it, so
strangers cannot flood it. When it is full, reservoir sampling (Vitter 1985) gives every peer that
was ever lost the same chance to stay, so a mass failure does not evict the earliest ones.

This module never dials; `hyparview` decides when to.
"""

from collections.abc import Container, Mapping, Sequence
from functools import reduce

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Randomness
from p2pnode.protocols.membership.dial_backoff import DialBackoff
from p2pnode.protocols.wire.identity import PeerId, peer_from_text
from p2pnode.protocols.wire.limits import ADDRESSES_MAX, SHUFFLE_ACTIVE_MAX, Limits, remember
from p2pnode.protocols.wire.messages import Contact

_PEER_PART = "/p2p/"
_LOST_PEER_PRIORITY = 0.5  # Chance that a lost peer is redialed without competing with seeds.
PASSIVE_VIEW_MAX = 30  # As in HyParView (Leitão et al. 2007) §4.3, for 10,000 nodes.
LOST_MAX = 32  # Unreachable former peers, kept to reconnect after a partition.
LOST_S_MAX = 604_800.0  # Lost peers expire after a week.


def parse_contact(address: str) -> Contact | None:
    """Return the contact in a multiaddr, or None if it has no valid /p2p/ part."""
    head, part, tail = address.rpartition(_PEER_PART)
    if not part or not head:
        return None
    try:
        return Contact(peer_from_text(tail), (address,))
    except ValueError:
        return None


class AddressBook:
    """The contacts of one node. `active` is the live active view, which this class only reads."""

    def __init__(
        self,
        me: PeerId,
        limits: Limits,
        randomness: Randomness,
        dialer: DialBackoff,
        active: Mapping[PeerId, Link],
        barred: Container[PeerId],
    ) -> None:
        self._me = me
        self._limits = limits
        self._randomness = randomness
        self._dialer = dialer
        self._active = active
        self._barred = barred
        self.passive: dict[PeerId, Contact] = {}
        self.seeds: dict[PeerId, Contact] = {}
        # Seeds that were never dialed, whose last dial failed, or that have left.
        self._unanswered_seeds: dict[PeerId, None] = {}
        # Each contact and when it was lost, in the order in which they will be redialed.
        self.lost: dict[PeerId, tuple[Contact, float]] = {}
        self._num_lost = 0  # Including evicted ones.
        self._former_peers: dict[PeerId, None] = {}  # Also the current active peers; newest last.

    # Updates

    def restore(self, contacts: Sequence[Contact], now: float) -> None:
        """Restore saved contacts. Those that don't fit into the passive view count as lost."""
        for contact in contacts:
            self.remember_active(contact.peer)
            if len(self.passive) < PASSIVE_VIEW_MAX:
                self.keep(contact, now)
            elif self._is_usable(contact):
                self._add_lost(contact, now)

    def add_address(self, address: str) -> None:
        """Add a seed from a user or from discovery.

        Ignore an address without a peer id, or with this node's.
        """
        contact = parse_contact(address)
        if contact is None or contact.peer == self._me:
            return
        if (known := self.seeds.pop(contact.peer, None)) is not None:
            contact = self._merge_addresses(contact, known)
        elif len(self.seeds) >= self._limits.contacts_known_max:
            # Discovery repeats the seeds that it still finds, so the oldest is the least useful.
            oldest = next(iter(self.seeds))
            del self.seeds[oldest]
            self._unanswered_seeds.pop(oldest, None)
        if known is None and contact.peer not in self._former_peers:
            self._unanswered_seeds[contact.peer] = None
        self.seeds[contact.peer] = contact

    def keep(self, contact: Contact, now: float) -> None:
        """Put a contact into the passive view.

        A full view drops the one with most failed dials, or else a random one.
        """
        if not self._is_usable(contact):
            return
        self.passive.pop(contact.peer, None)
        if len(self.passive) >= PASSIVE_VIEW_MAX:
            failures_max = max(map(self._dialer.failures, self.passive))
            evicted = self._randomness.choice(
                [peer for peer in self.passive if self._dialer.failures(peer) == failures_max]
            )
            evicted_contact = self.passive.pop(evicted)
            if failures_max and evicted in self._former_peers and evicted not in self.lost:
                self._add_lost(evicted_contact, now)
        self.passive[contact.peer] = contact

    def add_unverified(self, contact: Contact, now: float) -> None:
        """Keep a contact reported by another peer, unless it would replace a working address."""
        if contact.peer not in self.passive or self._dialer.failures(contact.peer):
            self.keep(contact, now)

    def remember_active(self, peer: PeerId) -> None:
        """Record that `peer` is an active peer, or was one before a restart."""
        remember(self._former_peers, peer, None, self._limits.contacts_known_max)

    def on_dial_failed(self, peer: PeerId) -> None:
        if peer in self.seeds:
            self._unanswered_seeds[peer] = None

    def on_link_open(self, peer: PeerId) -> bool:
        """Record a link to a member. Return True if it was unreachable until now.

        Such a peer may lead to many others.
        """
        was_unanswered = peer in self._unanswered_seeds
        lost = self.lost.pop(peer, None)
        self._unanswered_seeds.pop(peer, None)
        if lost is not None and peer not in self.passive:
            self.keep(*lost)
        return was_unanswered or lost is not None

    def on_active(self, peer: PeerId) -> None:
        """Remove a new active peer from the passive view and from the lost peers."""
        self.remember_active(peer)
        self.forget(peer)

    def add_lost_peer(self, contact: Contact, now: float) -> None:
        """Record an active peer that disappeared without a `Bye`."""
        self.keep(contact, now)
        if self._is_usable(contact):
            self._add_lost(contact, now)

    def on_left(self, peer: PeerId) -> None:
        """Forget a peer that has said goodbye, but go on dialing it if it is a seed.

        A seed may come back without its contacts. Others would then gather around it, and stay
        apart from its former peers for good.
        """
        self.forget(peer)
        self.on_dial_failed(peer)

    def forget(self, peer: PeerId) -> None:
        """Remove a peer from the passive view and the lost peers."""
        self.passive.pop(peer, None)
        self.lost.pop(peer, None)

    # Queries

    def next_lost_peer(self, links: Mapping[PeerId, Link], now: float) -> PeerId | None:
        """Pick a lost peer or an unanswered seed to dial although the active view is full.

        Lost peers take turns. Backoff is ignored, because the caller sets the pace.
        """
        for peer, (_, lost_at) in list(self.lost.items()):
            if now > lost_at + LOST_S_MAX:
                del self.lost[peer]
        lost = [peer for peer in self.lost if self._may_dial(peer, links, now)]
        seeds = [
            peer
            for peer in self._unanswered_seeds
            if peer not in self.lost and self._may_dial(peer, links, now)
        ]
        candidates = lost[:1] + seeds
        if not candidates:
            return None
        if lost and self._randomness.random() < _LOST_PEER_PRIORITY:
            peer = lost[0]
        else:
            peer = self._randomness.choice(candidates)
        if peer in self.lost:
            self.lost[peer] = self.lost.pop(peer)  # Move it to the back of the queue.
        return peer

    def has_contacts(self) -> bool:
        """Return True if there is anybody to dial, now or later."""
        return bool(self.seeds or self.passive or self.lost)

    def with_all_addresses(self, target: PeerId) -> Contact:
        """Merge a peer's addresses from all tables. After a failure, reported ones come last."""
        contacts = []
        if target in self.passive:
            contacts.append(self.passive[target])
        if target in self.lost:
            contacts.append(self.lost[target][0])
        if target in self.seeds:
            contacts.append(self.seeds[target])
        assert contacts, "the peer is in none of the tables"
        if self._dialer.failures(target):
            contacts.reverse()
        return reduce(self._merge_addresses, contacts)

    def sample_for_shuffle(self, to: PeerId, addresses: tuple[str, ...]) -> tuple[Contact, ...]:
        """Return contacts for a shuffle: this node, and some of its active and passive view."""
        active = [link for peer, link in self._active.items() if peer != to and link.addresses]
        passive = [
            contact
            for peer, contact in self.passive.items()
            if peer != to and not self._dialer.failures(peer)
        ]
        num_active = min(len(active), SHUFFLE_ACTIVE_MAX)
        num_passive = min(len(passive), self._limits.shuffle_passive_max)
        sample = [Contact(self._me, addresses)] if addresses else []
        sample += [link.contact for link in self._randomness.sample(active, num_active)]
        sample += self._randomness.sample(passive, num_passive)
        return tuple(sample)

    @property
    def known(self) -> tuple[Contact, ...]:
        """The contacts to save for a restart, best first."""
        active = [link.contact for link in self._active.values() if link.addresses]
        lost = [contact for peer, (contact, _) in self.lost.items() if peer not in self.passive]
        return *active, *self.passive.values(), *lost

    # Helpers

    def _may_dial(self, peer: PeerId, links: Mapping[PeerId, Link], now: float) -> bool:
        return (
            peer not in links
            and peer not in self._barred
            and not self._dialer.is_blocked(peer, now)
        )

    def _is_usable(self, contact: Contact) -> bool:
        peer = contact.peer
        return (
            peer != self._me
            and peer not in self._active
            and peer not in self._barred
            and bool(contact.addresses)
        )

    def _add_lost(self, contact: Contact, now: float) -> None:
        if contact.peer in self.lost:
            self.lost[contact.peer] = (contact, self.lost[contact.peer][1])
            return
        self._num_lost += 1
        if len(self.lost) >= LOST_MAX:
            slot = int(self._randomness.random() * self._num_lost)
            if slot >= LOST_MAX:
                return
            del self.lost[list(self.lost)[slot]]
        self.lost[contact.peer] = (contact, now)

    def _merge_addresses(self, first: Contact, second: Contact) -> Contact:
        addresses = tuple(dict.fromkeys(first.addresses + second.addresses))
        return Contact(first.peer, addresses[:ADDRESSES_MAX])
