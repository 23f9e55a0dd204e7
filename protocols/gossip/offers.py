"""Offers received from other authors, and the checks that every offer must pass."""

from dataclasses import dataclass

from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Offer, SignedOffer
from p2pnode.protocols.wire.signatures import check_offer

PENALTY_BAD_OFFER = 40.0  # The offer is signed, but no honest node could have made it.


@dataclass(slots=True)
class ReceivedOffer:
    """An offer that has reached this node.

    Attributes:
        signed: The offer and its author's signature.
        at: Arrival time, in seconds on the driver's clock.
        age_s: Seconds that had passed between the model leaving its author and `at`.
    """

    signed: SignedOffer
    at: float
    age_s: float

    @property
    def offer(self) -> Offer:
        return self.signed.offer

    def age(self, now: float) -> float:
        """Return the seconds since the model left its author."""
        return self.age_s + now - self.at


@dataclass(slots=True)
class KnownOffer(ReceivedOffer):
    """A received offer, together with the peers that can serve its model.

    Attributes:
        sources: The author, and any peers that announced the model with `Have`.
        since: When the offer began to wait for its fetch or, once fetched, for a merge.
    """

    sources: list[PeerId]
    since: float

    def add_source(self, peer: PeerId) -> None:
        if peer not in self.sources:
            self.sources.append(peer)


def bad_offer(reason: str) -> RemoteError:
    """Return the error for an offer that no honest node makes."""
    return RemoteError(reason, PENALTY_BAD_OFFER, code=Violation.BAD_OFFER)


def check_claims(offer: Offer, context: ModeContext) -> None:
    """Raise `RemoteError` if the offer's size, age or sample count is impossible."""
    if not 0 < offer.size <= context.model_bytes_max:
        raise bad_offer("offer of a size that no model of this schema has")
    if max(offer.age, offer.samples) > context.limits.age_max:
        raise bad_offer("offer with an impossible age or number of samples")


def check_author(signed: SignedOffer, context: ModeContext) -> None:
    """Raise `RemoteError` unless the author signed the offer for this swarm and schema."""
    check_offer(signed, context.scope, context.identity.verify)
