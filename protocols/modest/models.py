"""Models of MoDeST: those that a node relays, and its own.

**Relayed models** are fetched from one peer, offered to the next, until they reach the nodes that
need them.

So a trainer and its aggregator need no direct link, and a relay fetches a model once for all peers
behind it. Owns the bounded table of models that are stored or being fetched. Must never take a
model that its author didn't sign, or whose author is no member. Decides nothing about rounds: its
callers say which peers get an offer, and which models are dropped.

**The own model** is adopted from a round, trained for it, merged with others, and published under a
sequence number.

Owns the jobs of the driver, one at a time, and the history of the model. Must never merge the same
(author, sequence) twice, nor offer two models under one number. `ModestMode` and `Aggregator`
decide when.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from p2pnode.protocols.api.effects import Merge, MergeInput, Train
from p2pnode.protocols.api.events import Merged, Trained
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.gossip.offers import (
    PENALTY_BAD_OFFER,
    LearnedModel,
    MergedVersions,
    OfferUnderWay,
    check_author,
    check_claims,
)
from p2pnode.protocols.gossip.rounds import Phase
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.modest.rounds import ALL, Branch, Contribution, Round, contains, place
from p2pnode.protocols.transfer.fetch import Requester
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import ForwardedOffer, Offer, SignedOffer

ROOM_KEPT = 3  # places for the model that a round begins from, its result, and the own model


@dataclass(slots=True)
class Passing(OfferUnderWay, Requester):
    """Model that is stored or being fetched, and the requester of its fetch.

    A parked fetch waits for the next peer that offers the model.
    """

    relay: Relay
    sources: dict[PeerId, None]
    here: bool = False

    def on_fetched(self, turn: Turn) -> None:
        self.relay.fetched(self, turn)

    def on_chunk_while_parked(self, peer: PeerId, turn: Turn) -> None:
        self.sources[peer] = None
        self.relay.pull(turn)

    def on_given_up(self) -> None:
        self.relay.given_up(self)


class Relay:
    """Models relayed through one node. `on_here` is called with each complete model.

    `trainers`: wanted in a round. `room` has places for all their models, whatever else is relayed.
    """

    def __init__(
        self, context: ModeContext, trainers: int, on_here: Callable[[Passing, Turn], None]
    ) -> None:
        self._context = context
        self._limits = context.limits
        self._on_here = on_here
        self.room = max(context.limits.passing_models_max, trainers + ROOM_KEPT)
        self._models: dict[Digest, Passing] = {}

    def here(self, digest: Digest) -> Passing | None:
        """Return the model of this digest if it is complete, else None."""
        found = self._models.get(digest)
        return found if found is not None and found.here else None

    def fetches(self, digest: Digest) -> bool:
        """Return True if the model of this digest is being fetched."""
        return digest in self._context.transfers.fetching

    @property
    def whole(self) -> list[Passing]:
        """Return all complete models, in the order of their offers."""
        return [one for one in self._models.values() if one.here]

    # --- offers -----------------------------------------------------------------------------------

    def offered(
        self, link: Link, message: SignedOffer | ForwardedOffer, turn: Turn, *, needed: bool
    ) -> None:
        """Take a peer's offer of a model that is needed here.

        Raise RemoteError for an offer that no honest node makes.

        `needed`: the round can't go on without it. Other models leave room for it.
        """
        signed, age_s = (
            (message.signed, message.age_s) if isinstance(message, ForwardedOffer) else (message, 0)
        )
        offer = signed.offer
        here = self._context
        known = self._models.get(offer.digest)
        if known is None:
            if offer.author not in here.members or age_s >= self._limits.model_age_s_max:
                return
            if len(self._models) >= self.room - (0 if needed else ROOM_KEPT):
                return
            if isinstance(message, SignedOffer) and offer.author != link.peer:
                raise RemoteError("offer of another author's model as its own", PENALTY_BAD_OFFER)
            check_claims(offer, here)
            check_author(signed, here)
            known = Passing(signed, turn.now, age_s, self, {})
            self._models[offer.digest] = known
            link.offers += 1
            if offer.digest in here.refs and offer.digest not in here.transfers:
                self._keep(known, turn)
                self._on_here(known, turn)
                return
        if not known.here:
            known.sources[link.peer] = None
            if offer.digest in here.transfers.fetching:
                here.transfers.add_sources(offer.digest, [link.peer], turn)
            self.pull(turn)

    def add_own(self, signed: SignedOffer, turn: Turn) -> Passing:
        """Add a model of this node, which is complete."""
        one = Passing(signed, turn.now, 0.0, self, {})
        if signed.offer.digest in self._models:
            self._forget(signed.offer.digest, turn)
        self._models[signed.offer.digest] = one
        self._keep(one, turn)
        return one

    def offer(self, peer: PeerId | None, one: Passing, turn: Turn) -> None:
        """Offer a complete model to a peer, if it is active and not the author."""
        author = one.offer.author
        if peer is None or peer not in self._context.active:
            return
        if author == self._context.identity.peer:
            turn.send(peer, one.signed)
        elif peer != author:
            turn.send(peer, ForwardedOffer(one.signed, int(one.age(turn.now))))

    # --- fetching ---------------------------------------------------------------------------------

    def pull(self, turn: Turn) -> None:
        """Start fetches as long as there is room."""
        transfers = self._context.transfers
        if not self._context.server.bulk:
            return
        for digest, one in list(self._models.items()):
            sources = [peer for peer in one.sources if peer in self._context.active]
            if one.here or not sources or not transfers.place_free:
                continue
            if digest in transfers.parked:
                transfers.resume(digest, sources, turn)
            elif digest not in transfers and transfers.room_for(one.offer.size, self._whole_bytes):
                stale = turn.now + self._limits.offer_age_s_max
                transfers.fetch(
                    digest, one.offer.size, one, sources, stale, self._whole_bytes, turn
                )

    @property
    def _whole_bytes(self) -> int:
        return sum(one.offer.size for one in self.whole)

    def fetched(self, one: Passing, turn: Turn) -> None:
        """Keep a model that is complete and verified."""
        if self._models.get(one.offer.digest) is one:
            self._keep(one, turn)
            self._on_here(one, turn)
        self._context.refs.release(one.offer.digest, turn)  # the fetch's own reference
        self.pull(turn)

    def given_up(self, one: Passing) -> None:
        """Forget a model that no peer delivers, so that it may be offered again."""
        if self._models.get(one.offer.digest) is one:
            del self._models[one.offer.digest]

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Continue fetches from other sources, where a model has any."""
        for one in self._models.values():
            one.sources.pop(peer, None)
        self.pull(turn)

    # --- dropping models --------------------------------------------------------------------------

    def _keep(self, one: Passing, turn: Turn) -> None:
        one.here = True
        self._context.server.serve(one.offer.digest, one.offer.size, turn.now)

    def _forget(self, digest: Digest, turn: Turn) -> None:
        """Forget a model, complete or not."""
        one = self._models.pop(digest)
        if one.here:
            self._context.server.stop_serving(digest, turn)
        elif digest in self._context.transfers:
            self._context.transfers.forget(digest, turn)

    def drop(self, unwanted: Callable[[Offer], bool], turn: Turn) -> None:
        """Drop all models with an `unwanted` offer."""
        for digest, one in list(self._models.items()):
            if unwanted(one.offer):
                self._forget(digest, turn)


# Own weight where the round's model already has all that the own model knows. Not zero: a model
# farther away than usual counts for less, so little is adopted of an aggregate that a lie has moved
# far.
REPLACED = 0.01
# Local data that refuse this many more merges than they keep, with models of two authors at least,
# are probably the exception. Then some merges aren't judged by them, and twice as many after each
# further refusal. With one attacker in ten that comes to one merge in a thousand.
REFUSALS_MAX = 3
# merges that aren't judged, and how often that doubles at most (guess)
UNASKED = 8
ODD_MAX = 6
# One in this many rounds of an aggregator with harmful models is still followed (guess).
TRIED_AGAIN = 4


class OwnModel(LearnedModel):
    """Model of one node.

    `base`: the round's model it was made from. `trained`: trained since then. `offered`: as
    published.
    """

    def __init__(self, context: ModeContext, relay: Relay) -> None:
        super().__init__(context)
        self.relay = relay
        self.merged = MergedVersions(context.limits)
        self.merged.restore(context.saved.merged)
        self.job: Phase | None = None  # that the driver hasn't finished
        self.merging: tuple[Passing, ...] = ()
        # The round whose model is being merged; None in a merge of trainers' models.
        self.adopting: Round | None = None
        self.base: Digest | None = None
        self.origin: Branch | None = None  # the place of `base` in the history of rounds
        # Authors in each of the last refused merges; a kept merge removes one entry.
        self._refused: list[frozenset[PeerId]] = []
        self._unasked = 0  # merges left that local data don't judge
        self._odd = 0  # how often local data were the exception
        self.trained = False
        self.offered: Passing | None = None
        self.rounds = 0

    def adopt(self, found: Passing, one: Round, turn: Turn) -> bool:
        """Continue from a round's model. Return True when that needs no merge.

        Progress that is missing in that model's history is merged in by age. Where local data have
        a single class, any progress of others can look like harm. So no node refuses for good:
        after some refusals only the merge rules that tolerate attackers judge.
        """
        offer = found.offer
        model = self._model
        if offer.digest == model.digest or offer.sequence <= self.merged.newest(offer.author):
            self._adopted(one)
            return True
        known = not model.age or contains(one.branches, self.origin)
        own = REPLACED if known else min(1.0, model.age / max(1, offer.age))
        self.adopting = one
        self._merge((found,), own, [1.0], turn)
        return False

    def _adopted(self, one: Round) -> None:
        self.base = one.base
        self.origin = one.branches[-1]
        self.trained = False
        self.offered = None
        self.adopting = None
        self._model.age = max(self._model.age, one.age)

    def train(self, steps: int, turn: Turn) -> None:
        """Start `steps` local steps for a round."""
        self.job = Phase.TRAINING
        turn.add(Train(steps, self._model.age))

    def aggregate(self, inputs: tuple[Passing, ...], turn: Turn) -> None:
        """Merge the trainers' models by samples. No model weighs more than the own one."""
        own = max(1, self._samples)
        weights = [min(own, max(1, one.offer.samples)) for one in inputs]
        self._merge(inputs, float(own), weights, turn)

    def _merge(
        self, inputs: tuple[Passing, ...], own: float, weights: Sequence[float], turn: Turn
    ) -> None:
        self.job = Phase.MERGING
        self.merging = inputs
        judged = not self._unasked
        for one in inputs:
            self.merged.merged(one.signed)
        turn.add(
            Merge(
                own,
                tuple(
                    MergeInput(one.offer.digest, weight)
                    for one, weight in zip(inputs, weights, strict=True)
                ),
                judged,
            )
        )

    def publish(self, turn: Turn) -> Passing:
        """Offer the own model under a new sequence number."""
        self.offered = self.relay.add_own(self.sign_offer(pull=False), turn)
        return self.offered

    # --- driver events ----------------------------------------------------------------------------

    def on_trained(self, event: Trained, turn: Turn) -> None:
        """Take over the result of local steps."""
        self.job = None
        self.trained = True
        self.offered = None
        self.take_steps(event, turn)
        self.rounds += 1

    def on_merged(self, event: Merged, turn: Turn) -> tuple[Contribution, ...]:
        """Take over the result of a merge.

        Return the inputs of an aggregate; none if it was refused, or no aggregate.
        """
        inputs = self.merging
        self.job = None
        self.merging = ()
        used = self.take_merge(event, [one.offer for one in inputs], turn)
        self._doubt_data([one.offer.author for one in inputs], event.kept)
        if self.adopting is not None:
            self._adopted(self.adopting)
        elif event.kept:
            self._model.age = max(self._model.age, *(offer.age for offer in used))
            self.offered = None
            return tuple(Contribution(offer.author, offer.digest) for offer in used)
        return ()

    def _doubt_data(self, authors: list[PeerId], kept: bool) -> None:
        """Record whether local data refused others' models, and decide whether they judge the next
        merges.
        """
        self._unasked = max(0, self._unasked - 1)
        if kept and not self._unasked:
            self._refused = self._refused[1:]
            self._odd = self._odd if self._refused else 0
        elif not kept:
            self._refused = [*self._refused, frozenset(authors)][-REFUSALS_MAX:]
            if len(self._refused) == REFUSALS_MAX and len(frozenset().union(*self._refused)) > 1:
                self._unasked = UNASKED << min(self._odd, ODD_MAX)
                self._odd = self._odd + 1

    def shuns(self, aggregator: PeerId, base: Digest) -> bool:
        """Return True if to ignore a round because its aggregator's models do harm, as judged by
        local data.
        """
        tried = place(self._context.identity.peer, base) < ALL // TRIED_AGAIN
        return aggregator in self.harm.harmful and not tried and not self._unasked
