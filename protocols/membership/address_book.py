"""Contacts of a node in three tables, and the rules for replacing them.

Owns the *passive view* (contacts worth a dial, mixed by shuffles), the *seeds* (named by a user or
by discovery) and the *lost* (former active peers that are out of reach). The lost have a table of
their own, since after a long partition the other side's contacts all fail, and near ones would push
them out of every passive view. Only former active peers get into it, or strangers could fill it
with names. When it is full, each peer that was ever lost has the same chance to be in it (Vitter
1985, reservoir sampling). So many deaths in one night don't push out the first ones lost.

Must never dial, nor decide when.

**Backoff:** dials in flight, waits after failures and refusals, and waits for peers without room.

Every failure doubles the wait, with jitter, up to `redial_s_max`; no peer is ever given up for
good. The table is bounded. It forgets the entry that is due first, which at worst means one dial
too early.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from functools import reduce

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Randomness
from p2pnode.protocols.membership.dial_backoff import DialBackoff
from p2pnode.protocols.wire.identity import PeerId, peer_from_text
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.messages import Contact

_PEER_PART = "/p2p/"


def contact_of(address: str) -> Contact | None:
    """Return the contact that a multiaddr with a /p2p/ part names; None when it names no (Ed25519)
    peer.
    """
    head, part, tail = address.rpartition(_PEER_PART)
    if not part or not head:
        return None
    try:
        return Contact(peer_from_text(tail), (address,))
    except ValueError:
        return None


class AddressBook:
    """Contacts of one node.

    `active`: Membership's table, whose peers are in none of the three; read only.
    """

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
        self._unheard: dict[PeerId, None] = {}  # seeds that never answered, or not at the last dial
        # Contact, and when it was lost; in the order of the next dials.
        self.lost: dict[PeerId, tuple[Contact, float]] = {}
        self._ever_lost = 0
        self._met: dict[PeerId, None] = {}  # former and present active peers, the latest last

    # --- updates ----------------------------------------------------------------------------------

    def restore(self, contacts: Sequence[Contact], now: float) -> None:
        """Restore the contacts known before a restart: the passive view takes as many as fit, the
        others count as lost.
        """
        for contact in contacts:
            self.remember_active(contact.peer)
            if len(self.passive) < self._limits.passive_view_max:
                self.keep(contact, now)
            elif self._is_wanted(contact):
                self._add_lost(contact, now)

    def add_address(self, address: str) -> None:
        """Add a seed from a user or from discovery.

        Ignore an address without a peer id, or with this node's.
        """
        contact = contact_of(address)
        if contact is None or contact.peer == self._me:
            return
        if (known := self.seeds.pop(contact.peer, None)) is not None:
            contact = self._merge_addresses(contact, known)
        elif len(self.seeds) >= self._limits.contacts_known_max:
            # Named longest ago; discovery repeats the seeds that it still finds.
            oldest = next(iter(self.seeds))
            del self.seeds[oldest]
            self._unheard.pop(oldest, None)
        if known is None and contact.peer not in self._met:
            self._unheard[contact.peer] = None
        self.seeds[contact.peer] = contact

    def keep(self, contact: Contact, now: float) -> None:
        """Put a contact into the passive view.

        A full view drops the one with most failed dials, or else a random one.
        """
        if not self._is_wanted(contact):
            return
        self.passive.pop(contact.peer, None)
        if len(self.passive) >= self._limits.passive_view_max:
            most = max(map(self._dialer.failures, self.passive))
            gone = self._randomness.choice(
                [peer for peer in self.passive if self._dialer.failures(peer) == most]
            )
            out = self.passive.pop(gone)
            if most and gone in self._met and gone not in self.lost:
                self._add_lost(out, now)
        self.passive[contact.peer] = contact

    def add_unverified(self, contact: Contact, now: float) -> None:
        """Keep a contact told by another peer, unless an address is known that hasn't failed:
        hearsay must not replace it.
        """
        if contact.peer not in self.passive or self._dialer.failures(contact.peer):
            self.keep(contact, now)

    def remember_active(self, peer: PeerId) -> None:
        """Record that `peer` is an active peer, or was one before a restart."""
        remember(self._met, peer, None, self._limits.contacts_known_max)

    def on_dial_failed(self, peer: PeerId) -> None:
        """Record that a dial to `peer` failed."""
        if peer in self.seeds:
            self._unheard[peer] = None

    def on_link_open(self, peer: PeerId) -> bool:
        """Record a link to `peer`, a member.

        Return whether it was out of reach until now: it may lead to many others.
        """
        unheard = peer in self._unheard
        lost = self.lost.pop(peer, None)
        self._unheard.pop(peer, None)
        if lost is not None and peer not in self.passive:
            self.keep(*lost)
        return unheard or lost is not None

    def on_active(self, peer: PeerId) -> None:
        """Take a new active peer out of the passive view and the lost."""
        self.remember_active(peer)
        self.forget(peer)

    def add_lost_peer(self, contact: Contact, now: float) -> None:
        """Keep an active peer that is gone without a goodbye."""
        self.keep(contact, now)
        if self._is_wanted(contact):
            self._add_lost(contact, now)

    def forget(self, peer: PeerId) -> None:
        """Forget a peer that is of no use, or doesn't want to be found."""
        self.passive.pop(peer, None)
        self.lost.pop(peer, None)

    # --- queries ----------------------------------------------------------------------------------

    def next_lost_peer(self, links: Mapping[PeerId, Link], now: float) -> PeerId | None:
        """Return the next peer to dial although the view is full: a lost one, or a seed that
        doesn't answer or was never dialed.

        Each has its turn, regardless of the backoff: the caller sets the pace. None: there is none.
        """
        for peer in [
            p for p, (_, since) in self.lost.items() if now > since + self._limits.lost_s_max
        ]:
            del self.lost[peer]
        seeds = [p for p in self._unheard if p not in self.lost]
        lost, seeds = (
            [p for p in names if self._may_dial(p, links, now)]
            for names in (list(self.lost), seeds)
        )
        able = lost[:1] + seeds
        if not able:
            return None
        peer = (
            lost[0] if lost and self._randomness.random() < 0.5 else self._randomness.choice(able)
        )
        if peer in self.lost:
            self.lost[peer] = self.lost.pop(peer)
        return peer

    def with_all_addresses(self, target: PeerId) -> Contact:
        """Return a known contact with all its addresses.

        Those told by other peers come last once they have failed.
        """
        lost = self.lost.get(target)
        failed = bool(self._dialer.failures(target))
        rooms = [
            self.passive.get(target),
            None if lost is None else lost[0],
            self.seeds.get(target),
        ]
        found = [one for one in (reversed(rooms) if failed else rooms) if one is not None]
        assert found, "only those we know are wanted"
        return reduce(self._merge_addresses, found)

    def sample_for_shuffle(self, to: PeerId, addresses: tuple[str, ...]) -> tuple[Contact, ...]:
        """Return contacts for a shuffle: this node, and some of its active and passive view."""
        active = [link for peer, link in self._active.items() if peer != to and link.addresses]
        passive = [
            contact
            for peer, contact in self.passive.items()
            if peer != to and not self._dialer.failures(peer)
        ]
        mine = [Contact(self._me, addresses)] if addresses else []
        some = [
            link.contact
            for link in self._randomness.sample(
                active, min(len(active), self._limits.shuffle_active_max)
            )
        ]
        more = self._randomness.sample(passive, min(len(passive), self._limits.shuffle_passive_max))
        return tuple(mine + some + more)

    @property
    def known(self) -> tuple[Contact, ...]:
        """Return the contacts worth saving for a restart, the best first."""
        active = [link.contact for link in self._active.values() if link.addresses]
        lost = [contact for peer, (contact, _) in self.lost.items() if peer not in self.passive]
        return *active, *self.passive.values(), *lost

    # --- inside -----------------------------------------------------------------------------------

    def _may_dial(self, peer: PeerId, links: Mapping[PeerId, Link], now: float) -> bool:
        return (
            peer not in links and peer not in self._barred and not self._dialer.hopeless(peer, now)
        )

    def _is_wanted(self, contact: Contact) -> bool:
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
        self._ever_lost += 1
        if len(self.lost) >= self._limits.lost_max:
            place = int(self._randomness.random() * self._ever_lost)
            if place >= self._limits.lost_max:
                return
            del self.lost[list(self.lost)[place]]
        self.lost[contact.peer] = (contact, now)

    def _merge_addresses(self, first: Contact, then: Contact) -> Contact:
        """Return the addresses of both, those of `first` first."""
        return Contact(
            first.peer,
            tuple(dict.fromkeys((*first.addresses, *then.addresses)))[: self._limits.addresses_max],
        )
