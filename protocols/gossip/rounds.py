"""Rounds of gossip learning: when to train and merge, and which peers get an offer.

One round of one node, without a barrier or a shared round number:

    merge the models that arrived → train a few local steps → rest until the next round → merge …
                                                           ↘ offer the model to a few random active
                                                           peers, and ask for their next

The offered model is the one just trained, before the next merge dilutes it. With k models merged
only one part in k + 1 of a merge is the node's own last steps, which no other node has yet. If
nodes offer the merged model instead, a swarm learns at half the speed (docs/figures/README.md,
"What is offered"). A node that rests merges after the rest: so others' progress goes on with its
next offer, a round earlier (docs/figures/gossip.md, "Fresh models").

A model counts in a merge by its age (local updates it has seen), and no more than the own one
(`weights`).

Sources: Ormándi, Hegedűs, Jelasity 2013 (gossip learning, age-weighted merge); Hegedűs, Danner,
Jelasity 2021; epidemic learning (De Vos et al. 2023: random partners again each time). Must never
offer two models under one number.
"""

from __future__ import annotations

from enum import Enum

from p2pnode.protocols.api.effects import Merge, MergeInput, Train
from p2pnode.protocols.api.events import Merged, Trained
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.gossip.local_model import LearnedModel
from p2pnode.protocols.gossip.model_fetcher import ModelFetcher
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.gossip.weights import ClaimedAges, merge_weights
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.wire.messages import Offer, SignedOffer

# Steps in a young model's first rounds; later a part of its age: a 40th below `YOUNG_AGE`, else a
# 20th (measured: docs/figures/gossip.md)
FIRST_STEPS = 2
YOUNG_AGE = 200


def round_steps(local_steps: int, age: int, fitting: int) -> int:
    """Return the local steps of a round: fewer while the model is young, since then models differ
    most.

    At least `fitting`, the steps that fit in until another round may begin.
    """
    return min(local_steps, max(FIRST_STEPS, age // (40 if age < YOUNG_AGE else 20), fitting))


class Phase(Enum):
    """Phase of a node's own model."""

    RESTING = "resting"  # until the next round
    TRAINING = "training"
    MERGING = "merging"


class Rounds:
    """Rounds of one node. `phase`: the present step of the round."""

    def __init__(
        self,
        settings: GossipSettings,
        context: ModeContext,
        fetcher: ModelFetcher,
    ) -> None:
        self._settings = settings
        self._context = context
        self._limits = context.limits
        self._model = context.model
        self._active = context.active
        self._fetcher = fetcher
        self.phase = Phase.RESTING
        self.paused = False
        self.own = LearnedModel(context)
        self.ages = ClaimedAges()
        self._next_round = self._training_began = context.now
        self._step_s = 0.0  # seconds of a local step in the last round
        self._merging: tuple[Offer, ...] = ()
        self._learned = 0  # local steps since the last merge
        self._offer: SignedOffer | None = None  # the newest own one

    def offer_to(self, link: Link, turn: Turn, *, pull: bool) -> None:
        """Offer the newest own model, unless this peer knows the offer.

        `pull`: ask for the peer's next model in return.
        """
        if self._offer is None or (
            link.models.last_offered >= self._offer.offer.sequence and not pull
        ):
            return
        link.models.last_offered = self._offer.offer.sequence
        turn.send(
            link.peer, SignedOffer(self._offer.offer, self._offer.body, self._offer.signature, pull)
        )

    def asked(self, link: Link, turn: Turn) -> None:
        """Answer a peer that has just trained and asks for a model: it gets this node's next one.

        It merges after its next training. By then the present model would be a round and a half
        old, the next one half a round (on average).
        """
        if self.paused or self._model.is_held or link.peer not in self._active:
            self.offer_to(link, turn, pull=False)
        else:
            link.models.awaits_offer = True

    def tick(self, turn: Turn) -> None:
        """Begin the next round when it is time."""
        if turn.now >= self.deadline:
            # Nodes that start together mustn't offer together for ever: then all models in a merge
            # are a round old
            self._next_round = turn.now + self._pace_s * (
                1 if self._step_s else self._context.randomness.random()
            )
            if self._model.is_held:
                self._merge_ready(turn)
            elif self._settings.trains_continuously or not self._merge_ready(turn):
                self._train(turn)

    @property
    def _pace_s(self) -> float:
        """Return the minimum seconds between the starts of two rounds."""
        return max(self._settings.cycle_s, self._limits.round_s_min)

    @property
    def deadline(self) -> float:
        """Return when `tick` has something to do at the earliest (seconds)."""
        return self._next_round if self.phase is Phase.RESTING and not self.paused else float("inf")

    def on_trained(self, event: Trained, turn: Turn) -> None:
        """Take over the result of local steps, and offer it."""
        assert self.phase is Phase.TRAINING, "training that nobody asked for"
        assert 0 < event.size <= self._context.model_bytes_max, (
            "our own encoding keeps to its limit"
        )
        self.own.take_steps(event, turn)
        self._learned += event.steps
        self._step_s = (
            (turn.now - self._training_began) / event.steps if event.steps else self._step_s
        )
        # Else it may be a new loop's model, beyond the budget.
        if event.steps or event.spent is None or not event.spent.is_over:
            self._publish(turn)
        if not (self._settings.trains_continuously and self._merge_ready(turn)):
            self._rest(turn)

    def _publish(self, turn: Turn) -> None:
        """Offer the own model under a new sequence number."""
        self._context.server.publish(self._model.digest, self._model.size, turn)
        self._offer = self.own.sign_offer(pull=True)
        partners = list(self._active.values())
        for link in self._context.randomness.sample(
            partners, min(len(partners), self._settings.fan_out)
        ):
            self.offer_to(link, turn, pull=True)
        for link in partners:
            if link.models.awaits_offer:
                link.models.awaits_offer = False
                self.offer_to(link, turn, pull=False)

    def on_merged(self, event: Merged, turn: Turn) -> None:
        """Take over the result of a merge, kept or not."""
        assert self.phase is Phase.MERGING, "a merge that nobody asked for"
        inputs = self._merging
        self._merging = ()
        used = self.own.take_merge(event, inputs, turn)
        if event.kept:
            ages = [offer.age for offer in used]
            self._model.age = self.ages.merged(
                self._model.age, ages, self._learned, self._model.steps
            )
            self._learned = 0
        self._fetcher.merged(inputs, turn)
        self._fetcher.pull(turn)
        if self._settings.trains_continuously or self.paused or self._model.is_held:
            self._rest(turn)
        else:
            self._train(turn)

    # --- inside -----------------------------------------------------------------------------------

    def _train(self, turn: Turn) -> None:
        """Start the next local steps."""
        self.phase = Phase.TRAINING
        self._training_began = turn.now
        fitting = round(self._pace_s / self._step_s) if self._step_s else 0
        turn.add(
            Train(
                round_steps(self._settings.local_steps, self._model.age, fitting), self._model.age
            )
        )

    def _merge_ready(self, turn: Turn) -> bool:
        """Start a merge of the models that are ready. Return False where there are none."""
        inputs = self._merging = self._fetcher.choose(
            self._model.digest, self._settings.merge_inputs_max, turn
        )
        if not inputs:
            return False
        self.phase = Phase.MERGING
        own, weights = merge_weights(
            self._model.age,
            [offer.age for offer in inputs],
            self.ages.usual(self._model.age),
            self._model.steps,
            ratio_max=self._limits.newcomer_ratio_max,
            own_share_min=self._limits.own_share_min,
            self_weight=self._settings.self_weight,
        )
        turn.add(Merge(own, tuple(map(MergeInput, [offer.digest for offer in inputs], weights))))
        return True

    def _rest(self, turn: Turn) -> None:
        self.phase = Phase.RESTING
        self.tick(turn)
