"""A bounded cache of the models that pass through this node.

Models travel hop by hop: a node fetches a model from one peer and offers it to the next. A trainer
and its aggregator therefore need no direct link, and a node fetches each model once for all peers
behind it. The cache accepts only models that are signed by a member. Its callers decide who
receives an offer and when a model is dropped.
"""

from collections.abc import Callable
from dataclasses import dataclass

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.gossip.offers import (
    PENALTY_BAD_OFFER,
    ReceivedOffer,
    check_author,
    check_claims,
)
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.transfer.fetch import Requester
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import ForwardedOffer, Offer, SignedOffer

RESERVED_SLOTS = 3  # For a round's base model, its result, and the local model.
# Models in transit through a node: twice the usual sample size. The cache grows if more members
# train.
CACHED_MODELS_MAX = 24


@dataclass(slots=True)
class CachedModel(ReceivedOffer, Requester):
    """A model that is complete or being fetched. A parked fetch resumes with the next offer."""

    cache: ModelCache
    sources: dict[PeerId, None]
    is_complete: bool = False

    def on_fetched(self, turn: Turn) -> None:
        self.cache.on_fetched(self, turn)

    def on_chunk_while_parked(self, peer: PeerId, turn: Turn) -> None:
        self.sources[peer] = None
        self.cache.start_fetches(turn)

    def on_given_up(self) -> None:
        self.cache.on_given_up(self)


class ModelCache:
    """Fetches, stores and offers the models of the current round.

    Args:
        context: The node's shared state.
        trainers: The target number of trainers. The cache has room for all their models.
        on_complete: Called with each peer's model once it is complete.
    """

    def __init__(
        self, context: ModeContext, trainers: int, on_complete: Callable[[CachedModel, Turn], None]
    ) -> None:
        self._context = context
        self._limits = context.limits
        self._on_complete = on_complete
        self.capacity = max(CACHED_MODELS_MAX, trainers + RESERVED_SLOTS)
        self._models: dict[Digest, CachedModel] = {}

    def get(self, digest: Digest) -> CachedModel | None:
        """Return a model if it is complete."""
        model = self._models.get(digest)
        return model if model is not None and model.is_complete else None

    def is_fetching(self, digest: Digest) -> bool:
        """Return True if a transfer of this model is in progress."""
        return digest in self._context.transfers.fetching

    @property
    def complete(self) -> list[CachedModel]:
        """All complete models, in the order in which they were offered."""
        return [model for model in self._models.values() if model.is_complete]

    # Offers

    def on_offer(
        self, link: Link, message: SignedOffer | ForwardedOffer, turn: Turn, *, is_essential: bool
    ) -> None:
        """Start fetching an offered model, if there is room.

        Args:
            link: The link on which the offer arrived.
            message: The offer.
            turn: Collects the effects.
            is_essential: True if the round cannot continue without this model, which may then use
                a reserved slot.

        Raises:
            RemoteError: No honest node would send this offer.
        """
        if isinstance(message, ForwardedOffer):
            signed = message.signed
            age_s = message.age_s
        else:
            signed = message
            age_s = 0
        offer = signed.offer
        context = self._context

        model = self._models.get(offer.digest)
        if model is None:
            if offer.author not in context.members or age_s >= self._limits.model_age_s_max:
                return
            if len(self._models) >= self.capacity - (0 if is_essential else RESERVED_SLOTS):
                return
            if isinstance(message, SignedOffer) and offer.author != link.peer:
                raise RemoteError(
                    "offer of another author's model as its own",
                    PENALTY_BAD_OFFER,
                    code=Violation.MALFORMED,
                )
            check_claims(offer, context)
            check_author(signed, context)
            model = CachedModel(signed, turn.now, age_s, cache=self, sources={})
            self._models[offer.digest] = model
            link.models.offers += 1
            if offer.digest in context.refs and offer.digest not in context.transfers:
                self._serve(model, turn)
                self._on_complete(model, turn)
                return

        if not model.is_complete:
            model.sources[link.peer] = None
            if self.is_fetching(offer.digest):
                context.transfers.add_sources(offer.digest, [link.peer], turn)
            self.start_fetches(turn)

    def add_local(self, signed: SignedOffer, turn: Turn) -> CachedModel:
        """Add a model that this node has produced."""
        digest = signed.offer.digest
        model = CachedModel(signed, turn.now, 0.0, cache=self, sources={})
        if digest in self._models:
            self._remove(digest, turn)
        self._models[digest] = model
        self._serve(model, turn)
        return model

    def offer(self, peer: PeerId | None, model: CachedModel, turn: Turn) -> None:
        """Offer a complete model to a peer, unless the peer is inactive or the model's author."""
        if peer is None or peer not in self._context.active:
            return
        author = model.offer.author
        if author == self._context.identity.peer:
            turn.send(peer, model.signed)
        elif peer != author:
            turn.send(peer, ForwardedOffer(model.signed, int(model.age(turn.now))))

    # Fetching

    def start_fetches(self, turn: Turn) -> None:
        """Start or resume as many fetches as the transfer limits allow."""
        transfers = self._context.transfers
        if not self._context.server.bulk:
            return
        for digest, model in list(self._models.items()):
            sources = [peer for peer in model.sources if peer in self._context.active]
            if model.is_complete or not sources or not transfers.has_free_slot:
                continue
            size = model.offer.size
            if digest in transfers.parked:
                transfers.resume(digest, sources, turn)
            elif digest not in transfers and transfers.room_for(size, self._complete_bytes):
                deadline = turn.now + self._limits.offer_age_s_max
                transfers.fetch(
                    digest,
                    size,
                    model,
                    sources,
                    stale_at=deadline,
                    complete_bytes=self._complete_bytes,
                    turn=turn,
                )

    @property
    def _complete_bytes(self) -> int:
        return sum(model.offer.size for model in self.complete)

    def on_fetched(self, model: CachedModel, turn: Turn) -> None:
        """Serve a model that has arrived and been verified."""
        if self._models.get(model.offer.digest) is model:
            self._serve(model, turn)
            self._on_complete(model, turn)
        self._context.refs.release(model.offer.digest, turn)  # The reference held by the fetch.
        self.start_fetches(turn)

    def on_given_up(self, model: CachedModel) -> None:
        """Forget a model that no peer delivered, so that it can be offered again."""
        if self._models.get(model.offer.digest) is model:
            del self._models[model.offer.digest]

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Continue the peer's fetches from other sources, if there are any."""
        for model in self._models.values():
            model.sources.pop(peer, None)
        self.start_fetches(turn)

    def _serve(self, model: CachedModel, turn: Turn) -> None:
        model.is_complete = True
        self._context.server.serve(model.offer.digest, model.offer.size, turn.now)

    # Eviction

    def drop(self, predicate: Callable[[Offer], bool], turn: Turn) -> None:
        """Remove all models whose offer matches `predicate`."""
        for digest, model in list(self._models.items()):
            if predicate(model.offer):
                self._remove(digest, turn)

    def _remove(self, digest: Digest, turn: Turn) -> None:
        model = self._models.pop(digest)
        if model.is_complete:
            self._context.server.stop_serving(digest, turn)
        elif digest in self._context.transfers:
            self._context.transfers.forget(digest, turn)
