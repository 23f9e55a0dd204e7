"""Example of a learning mode: models take a random walk through the swarm.

After some local steps, a node sends its model to one random peer, which merges it and continues
training. A node handles one visiting model at a time. It merges a model at most once, and only
with its author's signature. Source: Ormándi, Hegedűs and Jelasity 2013.

    p2pnode simulate gossip --compare mode=models,examples/research/random_walk.py:RandomWalk
    p2pnode run --mode examples/research/random_walk.py:RandomWalk

`protocols/learning_mode.py` describes the interface. A mode of your own gets the settings, messages
and training jobs of `models` mode.
"""

from dataclasses import replace

from p2pnode.protocols.api.effects import Merge, MergeInput, TrainModel
from p2pnode.protocols.api.events import Event, Merged, ModelTrained
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.gossip.versions import MergedVersions
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.transfer.fetch import Requester
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Message, Offer, SignedOffer
from p2pnode.protocols.wire.signatures import check_offer, sign_offer

PENALTY_BAD_MODEL = 60.0  # The model is signed, but does not match the schema.


class RandomWalk(LearningMode, Requester):
    """One node's part in the random walk. It is also the `Requester` of its own fetches."""

    messages: frozenset[type] = frozenset({SignedOffer})
    events: frozenset[type] = frozenset({ModelTrained, Merged})
    deadline = 0.0  # When `tick` next has work to do.

    def __init__(self, settings: GossipSettings, context: ModeContext) -> None:
        self._settings = settings
        self._context = context
        self.deadline = context.now
        self._merged = MergedVersions(context.limits)
        self._merged.restore(context.saved.merged)
        self._visitor: SignedOffer | None = None  # The offer of the visiting model.
        self._visitor_is_fetched = False
        self._merges = 0

    # A round: train, send the model to a peer, and merge the visiting model

    def tick(self, turn: Turn) -> None:
        if turn.now >= self.deadline:
            self.deadline = float("inf")  # Until the round ends.
            turn.add(TrainModel(self._settings.local_steps, self._context.model.age))

    def on_event(self, event: Event, turn: Turn) -> None:
        model = self._context.model
        match event:
            case ModelTrained(digest, size, steps, _):
                self._replace(digest, size, turn)
                model.steps += steps
                model.age += steps
                model.sequence += 1
                self._send_model(turn)
                if self._visitor is not None and self._visitor_is_fetched:
                    self._merged.mark_merged(self._visitor)
                    turn.add(Merge(1.0, (MergeInput(self._visitor.offer.digest, 1.0),)))
                else:
                    self.deadline = turn.now + self._context.limits.round_s_min
            case Merged(digest, size, kept, _, faults, _) if self._visitor is not None:
                turn.faults += [
                    (
                        self._visitor.offer.author,
                        RemoteError(reason, PENALTY_BAD_MODEL, code=Violation.BAD_MODEL),
                    )
                    for _, reason in faults
                ]
                self._merges += kept
                self._replace(digest, size, turn)
                self._context.refs.release(self._visitor.offer.digest, turn)
                self._visitor = None
                self._visitor_is_fetched = False
                self.deadline = turn.now + self._context.limits.round_s_min

    def _replace(self, digest: Digest, size: int, turn: Turn) -> None:
        model = self._context.model
        refs = self._context.refs
        refs.keep(digest)
        refs.release(model.digest, turn)
        model.digest = digest
        model.size = size

    def _send_model(self, turn: Turn) -> None:
        context = self._context
        model = self._context.model
        context.server.publish(model.digest, model.size, turn)
        offer = Offer(
            context.identity.peer,
            model.sequence,
            model.age,
            context.samples,
            model.digest,
            model.size,
        )
        if context.active:
            turn.send(
                context.randomness.choice(list(context.active)),
                sign_offer(context.identity, context.scope, offer, pull=False),
            )

    # The visiting model

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        assert isinstance(message, SignedOffer), "the mode subscribes to no other message"
        offer = message.offer
        context = self._context
        check_offer(message, context.scope, context.identity.verify)
        if offer.size > context.model_bytes_max:
            raise RemoteError(
                "offer of a size that no model of this schema has",
                PENALTY_BAD_MODEL,
                code=Violation.BAD_OFFER,
            )
        known = offer.digest in context.refs or offer.sequence <= self._merged.newest(offer.author)
        if (
            self._visitor is None
            and not known
            and offer.author in context.members
            and context.transfers.room_for(offer.size, 0)
        ):
            self._visitor = message
            stale = turn.now + context.limits.offer_age_s_max
            context.transfers.fetch(
                offer.digest,
                offer.size,
                self,
                [link.peer],
                stale_at=stale,
                complete_bytes=0,
                turn=turn,
            )

    def on_fetched(self, turn: Turn) -> None:
        self._visitor_is_fetched = True

    def on_given_up(self) -> None:
        self._visitor = None

    # Other callbacks from the core

    def save(self, state: SavedState, now: float) -> SavedState:
        return replace(state, merged=self._merged.saved)

    def status(self) -> GossipStatus:
        return GossipStatus(merges=self._merges)
