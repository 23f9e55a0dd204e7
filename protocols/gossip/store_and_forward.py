"""Store, carry, forward: models kept for nodes that are away.

In a connected swarm a model reaches all others as part of merged models. That fails where no path
exists at any moment: two villages without a link, a valley that somebody crosses once a day. So a
node keeps the newest model of each author it fetched, complete and with the author's signature.
After a separation it offers them to the peers it meets, which carry them on. Receivers fetch new
models as usual, and blame a bad model on its author.

*Separation.* A node is short of peers when it has none, or fewer than it wants while it knows
members that it can't reach. Being short for `apart_s_min` at a stretch is a separation; a lost link
that is soon replaced is none. A node offers only the carried models that came before the end of
one, so a swarm that was never apart sends no byte. Both sides offer: the node that was apart offers
what it carries and reports the separation (`WasIsolated`), and its peer offers what it received
meanwhile. A meeting is worth `carry_offers_max` offers at most, newest first. A model isn't offered
to its author, nor to a peer known to have it. While the active view is full, a model is given to
`carry_copies_max` peers, since they reach each other.

*Age.* No node has the author's clock. Each carrier adds the time that it kept the model to the age
it was told, and drops the model at `carry_s_max` in all. With honest carriers that bounds the age,
however many they are. A lying carrier can make a model look younger, and gains little: the author
did sign it, nodes that know a newer one drop it (S2), and its weight in a merge depends on the
signed `age`, in local updates.

Owns the table of carried models. The driver keeps their bytes over restarts (`saved_state`). Must
never grow beyond its limits: it has one model of each author, and when it is full, the oldest goes.
Ideas: epidemic routing (Vahdat and Becker 2000), spray and wait (Spyropoulos et al. 2005), custody
of bundles (RFC 5050).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.saved_state import Carried
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.gossip.offers import KnownOffer, OfferUnderWay
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import ForwardedOffer, Offer, WasIsolated


@dataclass(slots=True)
class CarriedModel(OfferUnderWay):
    """Model that this node carries."""

    has: dict[PeerId, None] = field(default_factory=dict)  # peers known to have it
    given: int = 0  # number of peers that fetched it here
    kept: bool = False  # restored after a restart: others may lack it


class StoreAndForward:
    """Carried models of one node: the newest of each author."""

    def __init__(self, context: ModeContext) -> None:
        self._limits = context.limits
        self._me = context.identity.peer
        self._isolation = context.isolation
        self._server = context.server
        self._models: dict[PeerId, CarriedModel] = {}  # by author, the oldest arrival first
        self.deadline = float("inf")  # when `tick` has something to do at the earliest (seconds)

    # --- carried models ---------------------------------------------------------------------------

    def take(self, fetched: KnownOffer, turn: Turn) -> None:
        """Carry a complete model, held by the caller, in place of an older one of its author."""
        offer = fetched.offer
        age_s = fetched.age(turn.now)
        known = self._models.get(offer.author)
        if known is not None and known.offer.sequence >= offer.sequence:
            for peer in fetched.sources if known.offer.digest == offer.digest else ():
                self._has(known, peer)
            return
        if (
            offer.author == self._me
            or offer.size > self._limits.carry_bytes_max
            or age_s >= self._limits.carry_s_max
        ):
            return
        carried = CarriedModel(fetched.signed, turn.now, age_s)
        for peer in fetched.sources:
            self._has(carried, peer)
        self.exclude(offer.author, turn)
        self._add(carried)
        while (
            len(self._models) > self._limits.carry_models_max
            or self._bytes > self._limits.carry_bytes_max
        ):
            self.exclude(next(iter(self._models)), turn)

    def drop(self, digest: Digest, turn: Turn) -> None:
        """Drop a bad model, so that no peer gets it here."""
        for author in [
            author for author, carried in self._models.items() if carried.offer.digest == digest
        ]:
            self.exclude(author, turn)

    def tick(self, turn: Turn) -> None:
        """Drop models that were under way too long.

        Compare the same sum as `deadline`, or rounding could cause endless calls.
        """
        if turn.now < self.deadline:
            return
        for author in [
            author for author, carried in self._models.items() if turn.now >= self._stale(carried)
        ]:
            self.exclude(author, turn)

    def _stale(self, carried: CarriedModel) -> float:
        """Return when a model has been under way too long (seconds)."""
        return carried.at - carried.age_s + self._limits.carry_s_max

    def __len__(self) -> int:
        return len(self._models)

    @property
    def offers(self) -> Iterable[Offer]:
        """Return the offers of all carried models."""
        return (carried.offer for carried in self._models.values())

    # --- over restarts ----------------------------------------------------------------------------

    def saved(self, now: float, *, leaving: bool) -> tuple[Carried, ...]:
        """Return the models worth saving: all while the node is apart or stops, else those that
        others may lack.

        In a connected swarm there are none.
        """
        everything = leaving or self._isolation.lasting_s(now) > 0
        return tuple(
            Carried(carried.signed, max(0.0, carried.age(now)))
            for carried in self._models.values()
            if everything or self._due(carried, now)
        )

    def restore(self, one: Carried, now: float) -> None:
        """Restore a saved model with a valid signature, if there is room."""
        offer = one.signed.offer
        room = (
            len(self._models) < self._limits.carry_models_max
            and self._bytes + offer.size <= self._limits.carry_bytes_max
        )
        if (
            one.age_s < self._limits.carry_s_max
            and offer.author != self._me
            and offer.author not in self._models
            and room
        ):
            self._add(CarriedModel(one.signed, now - one.age_s, 0.0, kept=True))

    # --- meetings ---------------------------------------------------------------------------------

    def greet(self, link: Link, turn: Turn) -> None:
        """Offer carried models to a new active peer, and report a separation of this node."""
        lasted_s = self._isolation.lasting_s(turn.now)
        if lasted_s and not link.isolation_told:
            link.isolation_told = True
            turn.send(link.peer, WasIsolated(int(min(lasted_s, self._limits.carry_s_max))))
        self._offer(
            link,
            [carried for carried in self._models.values() if self._due(carried, turn.now)],
            turn,
        )

    def on_isolated(self, link: Link, away: WasIsolated, turn: Turn) -> None:
        """Offer a peer that was apart the models that came meanwhile."""
        since = turn.now - away.seconds - self._limits.apart_s_min
        self._offer(
            link, [carried for carried in self._models.values() if carried.at >= since], turn
        )

    def offered(self, peer: PeerId, offer: Offer) -> None:
        """Record that `peer` has this author's carried model, or a newer one."""
        carried = self._models.get(offer.author)
        if carried is not None and offer.sequence >= carried.offer.sequence:
            self._has(carried, peer)

    def wanted(self, peer: PeerId, digest: Digest) -> None:
        """Record that `peer` fetches this model here."""
        for carried in self._models.values():
            if carried.offer.digest == digest and peer not in carried.has:
                self._has(carried, peer)
                carried.given += 1

    # --- inside -----------------------------------------------------------------------------------

    def _due(self, carried: CarriedModel, now: float) -> bool:
        """Return True if others may lack a model: a separation came after it, and too few peers
        have fetched it here.
        """
        if not (carried.kept or self._isolation.after(carried.at, now)):
            return False
        return self._isolation.lasting_s(now) > 0 or carried.given < self._limits.carry_copies_max

    def _offer(self, link: Link, models: list[CarriedModel], turn: Turn) -> None:
        """Offer the `models` that the peer may lack, newest first, within the limit of a
        meeting.
        """
        for carried in reversed(models):
            if len(link.forwarded) >= self._limits.carry_offers_max:
                return
            digest = carried.offer.digest
            known = link.peer == carried.offer.author or link.peer in carried.has
            if not known and digest not in link.forwarded and digest not in link.haves:
                link.forwarded[digest] = None
                turn.send(link.peer, ForwardedOffer(carried.signed, int(carried.age(turn.now)) + 1))

    def _has(self, carried: CarriedModel, peer: PeerId) -> None:
        remember(carried.has, peer, None, self._limits.serve_readers_max)

    def _add(self, carried: CarriedModel) -> None:
        self._models[carried.offer.author] = carried
        self.deadline = min(self.deadline, self._stale(carried))
        self._server.serve(carried.offer.digest, carried.offer.size, carried.at)

    def exclude(self, author: PeerId, turn: Turn) -> None:
        """Drop the model of `author`, if one is carried."""
        if gone := self._models.pop(author, None):
            if self._stale(gone) <= self.deadline:
                self.deadline = min(map(self._stale, self._models.values()), default=float("inf"))
            self._server.stop_serving(gone.offer.digest, turn)

    @property
    def _bytes(self) -> int:
        return sum(offer.size for offer in self.offers)
