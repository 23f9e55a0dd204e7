"""Route messages between the trainers of a round and its aggregator.

The links on which a round was announced form a tree with the aggregator at its root. Each node
forwards joins, model requests and trained models to its *parent*, and heartbeats to its *children*.
If heartbeats stop, it tries another parent. `follower` and `aggregator` decide when rounds start
and end.
"""

import math

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.modest.local_model import RoundModel
from p2pnode.protocols.modest.messages import JoinRound, OfferRequest
from p2pnode.protocols.modest.model_cache import CachedModel, ModelCache
from p2pnode.protocols.modest.round_state import RoundState
from p2pnode.protocols.modest.settings import ModestSettings
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import ForwardedOffer, Message, Offer, SignedOffer


class RoundRoutes:
    """Forwards a round's messages for this node and for the nodes behind it."""

    def __init__(
        self, context: ModeContext, settings: ModestSettings, local: RoundModel, cache: ModelCache
    ) -> None:
        self._context = context
        self._settings = settings
        self._limits = context.limits
        self._local = local
        self._cache = cache
        self._me = context.identity.peer

    def send(self, peer: PeerId | None, message: Message, turn: Turn) -> None:
        """Send a message to a peer if it is active."""
        if peer is not None and peer in self._context.active:
            turn.send(peer, message)

    # Models

    def request_model(
        self, state: RoundState, digest: Digest, turn: Turn, *, requester: PeerId | None = None
    ) -> None:
        """Obtain a model for `requester`, or by default for this node."""
        model = self._cache.get(digest)
        if model is not None:
            self._cache.offer(requester, model, turn)
            return
        is_first_request = digest not in state.requesters
        requesters = state.requesters.setdefault(digest, {})
        if requester is not None:
            requesters[requester] = None
        if is_first_request:
            self.send(state.parent, OfferRequest(digest), turn)

    def on_offer_request(self, state: RoundState, link: Link, digest: Digest, turn: Turn) -> None:
        """Serve a peer's request, if the model belongs to this round."""
        inputs = [contribution.digest for contribution in state.inputs]
        if digest in (state.round.base, state.result) or digest in inputs:
            self.request_model(state, digest, turn, requester=link.peer)

    def on_offer(
        self, state: RoundState, link: Link, message: SignedOffer | ForwardedOffer, turn: Turn
    ) -> None:
        """Accept an offer if its model was requested or is on its way to the aggregator."""
        signed = message.signed if isinstance(message, ForwardedOffer) else message
        offer = signed.offer
        if offer.digest in state.requesters or self.is_contribution(state, offer):
            is_essential = offer.digest in (state.round.base, state.result)
            self._cache.on_offer(link, message, turn, is_essential=is_essential)

    def is_contribution(self, state: RoundState, offer: Offer) -> bool:
        """Return True if one of the round's trainers made this model for it."""
        # Ages saturate at `age_max`, so a model of that age always counts as newer.
        is_newer = offer.age > min(state.round.age, self._limits.age_max - 1)
        return offer.author in state.trainers and is_newer and offer.digest != state.round.base

    def contributions(self, state: RoundState) -> list[CachedModel]:
        """Return the other trainers' models that can be merged, sorted by sample position."""
        # One model per author, or a sequence number that was signed twice would count twice.
        by_author: dict[PeerId, CachedModel] = {}
        for model in self._cache.complete:
            offer = model.offer
            is_unmerged = offer.sequence > self._local.merged.newest(offer.author)
            if self.is_contribution(state, offer) and is_unmerged:
                by_author.setdefault(offer.author, model)
        return sorted(by_author.values(), key=lambda model: state.position(model.offer.author))

    def forward_contribution(self, state: RoundState, model: CachedModel, turn: Turn) -> None:
        """Offer a trained model to the parent. The aggregator records its arrival instead."""
        if not state.is_aggregator:
            self._cache.offer(state.parent, model, turn)
            return
        received = len(self.contributions(state))
        state.on_models_received(received, self._settings.trainers - 1, turn.now)

    # Trainers

    def on_join(self, state: RoundState, link: Link, join: JoinRound, turn: Turn) -> None:
        """Record a trainer that reaches the aggregator through this node, and forward its join."""
        trainer = join.trainer
        if join.round != state.id or trainer == self._me or not state.is_sampled(trainer):
            return
        if link.peer not in state.children and state.heartbeat is not None:
            self.send(link.peer, state.heartbeat, turn)  # A new child has missed the heartbeats.
        if not state.add_trainer(trainer, link.peer, turn.now):
            return
        if state.reroute_at == math.inf:
            state.expect_heartbeat(turn.now)
        self.send(state.parent, join, turn)
        for model in self._cache.complete:  # Models from an earlier attempt still count.
            if model.offer.author == trainer and self.is_contribution(state, model.offer):
                self.forward_contribution(state, model, turn)

    def _routed_trainers(self, state: RoundState) -> list[PeerId]:
        """Return the trainers whose route leads through this node, including this node."""
        if state.is_trainer:
            return [self._me, *state.trainers]
        return list(state.trainers)

    # Repair

    def resend_to_parent(self, state: RoundState, turn: Turn) -> None:
        """Repeat all joins, model requests and trained models, because the parent may be new."""
        for trainer in self._routed_trainers(state):
            self.send(state.parent, JoinRound(state.id, trainer), turn)
        for digest in state.requesters:
            self.send(state.parent, OfferRequest(digest), turn)
        for model in self._cache.complete:
            if model is self._local.published or self.is_contribution(state, model.offer):
                self._cache.offer(state.parent, model, turn)

    def try_another_route(self, state: RoundState, turn: Turn) -> None:
        """Ask one more peer for the overdue heartbeats.

        The request names only one trainer, because all trainers ask at once when an aggregator
        fails.
        """
        peer = state.try_next_route(self._context.active, turn.now)
        if trainers := self._routed_trainers(state):
            self.send(peer, JoinRound(state.id, trainers[0]), turn)

    def peer_lost(self, state: RoundState, peer: PeerId, turn: Turn) -> None:
        """Remove a peer from the routes, and replace it if it was the parent."""
        was_parent = state.parent == peer
        state.remove_peer(peer)
        if was_parent and state.announcers:
            self.resend_to_parent(state, turn)
        elif was_parent and state.reroute_at < math.inf:
            self.try_another_route(state, turn)
