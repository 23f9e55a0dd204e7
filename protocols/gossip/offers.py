"""Offers of models: those of other authors that are known, merged or signed, and the own ones.

**Known offers** that aren't being fetched: the newest of each author, and the peers that have its
model.

Owns this bounded table. Must never let one peer push out the offers told by others: when the table
is full, the peer that told most of them loses its oldest.

**Versions by author:** the newest one given to a merge, and the digests that an author signed.

Owns two bounded memories, which forget the author heard longest ago first. The first has the newest
offer of each author that was given to a merge (S2); it survives restarts. The second has, for a
while, the digest that an author signed under each number. It is full in each of a simulation's
thousand nodes, so it is packed: a fifth of what tuples in a dictionary take.

An author that signs two models under one number can tell two halves of a swarm different things. A
node that meets both signatures has the proof. It blames the author, not the peers that passed them
on, and takes neither model.

A node's numbers begin with the time of its start. If its clock went back, its offers look old. Then
a peer returns the node's own newest offer (`notify_if_outdated`), and the node continues above that
number (`raise_sequence`). The signature is the proof: no other node can move its numbers, and a
replayed old offer does nothing.

**The own model** (`LearnedModel`): its history, its offers, and the effects of others' models on
it. Common to all modes that exchange models, which decide when to train and merge. Must never offer
two models under one number.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Offer, SignedOffer
from p2pnode.protocols.wire.signatures import check_offer


@dataclass(slots=True)
class ReceivedOffer:
    """Offer that has reached this node.

    `at`: when (seconds of the driver's clock). `age_s`: its time under way until then.
    """

    signed: SignedOffer
    at: float
    age_s: float

    @property
    def offer(self) -> Offer:
        """Return the offer without its signature."""
        return self.signed.offer

    def age(self, now: float) -> float:
        """Return the seconds under way, since the first peer other than the author had the
        model.
        """
        return self.age_s + now - self.at


@dataclass(slots=True)
class KnownOffer(ReceivedOffer):
    """Offer of one author, and the peers that have its model.

    `since`: when it began to wait, for a fetch or, once complete, for a merge (seconds).
    """

    sources: list[PeerId]
    since: float

    def add(self, peer: PeerId) -> None:
        """Add `peer` as a source."""
        if peer not in self.sources:
            self.sources.append(peer)


class OfferTable(dict[PeerId, KnownOffer]):
    """Newest offer of each author, oldest first: add them by `note` only."""

    def __init__(self, limits: Limits) -> None:
        super().__init__()
        self._limits = limits

    def note(self, new: KnownOffer) -> None:
        """Record an offer, unless a newer one from its author is known."""
        author = new.offer.author
        known = self.get(author)
        if known is not None and (
            known.offer.sequence > new.offer.sequence or known.offer.digest == new.offer.digest
        ):
            return
        remember(self, author, new, self._limits.offers_max)

    def keep(self, wanted: Callable[[KnownOffer], bool]) -> None:
        """Forget all offers but the `wanted` ones."""
        for author in [author for author, candidate in self.items() if not wanted(candidate)]:
            del self[author]

    def lost(self, peer: PeerId, digest: Digest | None = None) -> None:
        """Remove `peer` as a source, of all offers or only of `digest`.

        Forget offers without a source.
        """
        for author, candidate in list(self.items()):
            if peer in candidate.sources and digest in (None, candidate.offer.digest):
                candidate.sources.remove(peer)
            if not candidate.sources:
                del self[author]


# Signed, but impossible: larger than any model of the schema, or with an absurd age.
PENALTY_BAD_OFFER = 40.0


def check_claims(offer: Offer, context: ModeContext) -> None:
    """Raise RemoteError for an offer that no node of this schema makes."""
    if not 0 < offer.size <= context.model_bytes_max:
        raise RemoteError(
            "offer of a size that no model of this schema has",
            PENALTY_BAD_OFFER,
            code=Violation.BAD_OFFER,
        )
    if offer.age > context.limits.age_max or offer.samples > context.limits.age_max:
        raise RemoteError(
            "offer with an absurd age or number of samples",
            PENALTY_BAD_OFFER,
            code=Violation.BAD_OFFER,
        )


def check_author(signed: SignedOffer, context: ModeContext) -> None:
    """Raise RemoteError unless the author signed this offer for this node's swarm and schema."""
    check_offer(signed, context.scope, context.identity.verify)
