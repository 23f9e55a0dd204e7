"""Decide when to train and merge, and which peers receive an offer.

Each node runs its own rounds, without a barrier or a shared round number:

1. Merge the models that have arrived, weighted by age (see `weights`).
2. Train for a few local steps.
3. Offer the result to a few random active peers, and request their next models.
4. Idle until the next round.

The offered model is the one just trained, before the next merge dilutes it. After merging k models,
only one part in k + 1 comes from this node's latest steps, which no other node has yet. Offering
the merged model instead halves the swarm's learning speed. The merge comes after the idle time, so
that peers' progress is passed on a round earlier.

A node that has nothing to learn only merges, unless a peer wakes it (see `waking`). It offers the
result if an input had new steps, so that progress crosses such nodes. It also offers those of its
first merges without steps, so that a swarm nearly agrees before it falls silent. The end of a run
begins these merges again, and nothing prolongs them. A node that has missed the end replaces its
model with that of a peer that has finished.

A planned run ends for a slow or restarted node once its model is as old as the longest plan. It
would otherwise train on alone, and pull all models toward its own data.

Sources: Ormándi, Hegedűs and Jelasity (2013) and Hegedűs, Danner and Jelasity (2021) on gossip
learning; De Vos et al. (2023) on drawing new partners in each round.
"""

import math
from collections.abc import Sequence
from enum import Enum

from p2pnode.protocols.api.effects import Merge, MergeInput
from p2pnode.protocols.api.events import Merged, ModelTrained
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.model_state import OWN_MODELS
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.gossip.local_model import LearnedModel
from p2pnode.protocols.gossip.model_fetcher import ModelFetcher
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.gossip.weights import ClaimedAges, merge_weights
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.resting.waking import WakeRule
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember
from p2pnode.protocols.wire.messages import Offer, SignedOffer

# Young models differ most, so their rounds are short.
FIRST_STEPS = 2
YOUNG_AGE = 200
YOUNG_AGE_DIVISOR = 40  # Below `YOUNG_AGE`, a round takes this fraction of the model's age.
AGE_DIVISOR = 20
# The weight of a model that was never trained here, relative to peers' models with more steps.
FOLLOWER_WEIGHT = 1e-6
# A node offers the results of this many merges after its last step, and more while models differ.
LAST_MERGES_MIN = 10
LAST_MERGES_MAX = 30
AGREEING_DISTANCE = 0.01  # Relative to the weights' norm.
CLOSE_DISTANCE = 0.03  # A last layer that suits one of two such models suits the other.
# At the end, a node waits this long for a further model, or this many rounds.
QUIET_S_MIN = 3.0
QUIET_ROUNDS = 3
LATE_STEPS_MAX = 40  # Two usual rounds. A node that lacks no more of its plan completes it.


def round_steps(local_steps: int, age: int, fitting: int) -> int:
    """Return the number of optimizer steps for the next round.

    Args:
        local_steps: The configured maximum.
        age: The model's age.
        fitting: Steps that fit into the time before another round may begin anyway.
    """
    divisor = YOUNG_AGE_DIVISOR if age < YOUNG_AGE else AGE_DIVISOR
    return min(local_steps, max(FIRST_STEPS, age // divisor, fitting))


class Phase(Enum):
    """What a node is doing with its model."""

    RESTING = "resting"
    TRAINING = "training"
    MERGING = "merging"


class Rounds:
    """The train-offer-merge cycle of one node."""

    def __init__(
        self, settings: GossipSettings, context: ModeContext, fetcher: ModelFetcher
    ) -> None:
        self._settings = settings
        self._context = context
        self._limits = context.limits
        self._model = context.model
        self._fetcher = fetcher
        self.phase = Phase.RESTING
        self.wake_rule = WakeRule(context)
        self._merged_ages: dict[PeerId, int] = {}  # The age of each author's last merged model.
        self.local = LearnedModel(context, adapts_steps=settings.adapts_steps)
        self.ages = ClaimedAges()
        self._interval_s = max(settings.cycle_s, context.limits.round_s_min)
        self._next_round_at = context.now
        self._training_started_at = context.now
        self._step_s = 0.0  # Duration of one local step in the last round.
        self._merging: tuple[Offer, ...] = ()
        self._steps_since_merge = 0
        self._newest_offer: SignedOffer | None = None
        self.merges_left = 0  # The most whose results are still offered.
        self._is_ending = False
        self._asked_sources: tuple[PeerId, ...] = ()
        self._is_replaced = False  # By the model of a peer that has finished.
        self._merged_at = context.now

    @property
    def paused(self) -> bool:
        """True if the node neither trains nor merges."""
        return self.wake_rule.is_stopped

    @property
    def merges_only(self) -> bool:
        """True if the node takes no steps, but still merges."""
        return not (self.paused or (self.wake_rule.may_train and self._steps_left))

    @property
    def _steps_left(self) -> float:
        return 0 if self._has_fallen_behind else self.wake_rule.steps_left(self._model.steps)

    @property
    def _has_fallen_behind(self) -> bool:
        model = self._model
        is_old = model.age >= max(model.pace.plan, model.pace.longest_plan)
        return is_old and model.pace.plan - model.steps > LATE_STEPS_MAX

    @property
    def deadline(self) -> float:
        """The earliest time at which `tick` has work to do."""
        is_outdated = self._is_ending != self._model.pace.have_all_stopped
        is_outdated |= self._fetcher.paused != self.paused
        return self._context.now if is_outdated else self._round_at

    @property
    def _round_at(self) -> float:
        if self.phase is Phase.RESTING and not self.paused:
            return self._next_round_at
        return math.inf

    def tick(self, turn: Turn) -> None:
        """Begin the next round if it is due."""
        self._model.has_finished |= self.phase is Phase.RESTING and self._has_fallen_behind
        self._follow_end(turn)
        if turn.now < self._round_at:
            return
        # Shorten the first round at random. Otherwise nodes that start together would always
        # offer together, and every model in a merge would be a full round old.
        fraction = 1 if self._step_s else self._context.randomness.random()
        self._next_round_at = turn.now + self._interval_s * fraction
        if self._model.has_spent_budget or self.merges_only:
            self._start_merge(turn)
        elif not self._start_merge(turn):
            self._start_training(turn)

    def _follow_end(self, turn: Turn) -> None:
        """Begin the last merges once all have stopped, and state when they are done."""
        if self._is_ending != self._model.pace.have_all_stopped:
            self._is_ending = not self._is_ending
            self._is_replaced = False
            self.merges_left = LAST_MERGES_MAX
            self._merged_at = turn.now
            if self._is_ending and self._model.age and not self._model.has_spent_budget:
                self._publish(turn)
        if self._model.pace.is_frozen:
            return
        self._ask_final_sources(turn)
        quiet_s = max(QUIET_S_MIN, QUIET_ROUNDS * self._interval_s)
        if self._context.transfers.fetching or self._fetcher.ready:
            quiet_s += self._limits.offer_age_s_max
        is_done = not self.merges_left or turn.now >= self._merged_at + quiet_s
        is_ready = self._is_ending and is_done and self.phase is Phase.RESTING
        self._model.end_digest = OWN_MODELS if is_ready else b""
        is_close = self._is_replaced or self.local.distance <= CLOSE_DISTANCE
        self._model.is_apart = is_ready and not is_close

    def _ask_final_sources(self, turn: Turn) -> None:
        """Their first offers may have been merged before this node knew of the end."""
        sources = self._model.pace.final_sources
        for peer in sources:
            if peer not in self._asked_sources and (link := self._context.active.get(peer)):
                self.offer_to(link, turn, pull=True)
        self._asked_sources = sources

    def offer_to(self, link: Link, turn: Turn, *, pull: bool) -> None:
        """Offer the newest local model. With `pull`, request the peer's next model in return."""
        signed = self._newest_offer
        if signed is None or (link.models.last_offered >= signed.offer.sequence and not pull):
            return
        link.models.last_offered = signed.offer.sequence
        turn.send(link.peer, SignedOffer(signed.offer, signed.body, signed.signature, pull=pull))

    def on_pull(self, link: Link, turn: Turn) -> None:
        """Answer a peer's request with our next model, or with the current one if none is coming.

        The peer merges after its next training. By then, the current model would be a round and a
        half old on average, and the next one only half a round.
        """
        if self._model.pace.is_frozen and self._newest_offer is not None:
            self._newest_offer = self.local.sign_offer()  # The peer merges no version twice.
        if self._takes_no_steps or link.peer not in self._context.active:
            self.offer_to(link, turn, pull=False)
        else:
            link.models.awaits_offer = True

    def on_trained(self, event: ModelTrained, turn: Turn) -> None:
        """Apply the result of local training, and offer the new model."""
        assert self.phase is Phase.TRAINING, "no training was requested"
        assert 0 < event.size <= self._context.model_bytes_max, "the encoding exceeded its limit"
        self.local.take_steps(event, turn)
        self._steps_since_merge += event.steps
        self.wake_rule.on_round(turn.now)
        self._merged_at = turn.now
        if event.steps:
            self.merges_left = LAST_MERGES_MAX
            self._step_s = (turn.now - self._training_started_at) / event.steps
        # Once the privacy budget is spent, a round without steps offers nothing.
        if event.steps or not self._model.has_spent_budget:
            self._publish(turn)
        self._idle(turn)

    def on_merged(self, event: Merged, turn: Turn) -> None:
        """Apply the result of a merge, whether or not it was kept."""
        assert self.phase is Phase.MERGING, "no merge was requested"
        inputs = self._merging
        self._merging = ()
        used = self.local.take_merge(event, inputs, turn)
        if event.kept:
            ages = [offer.age for offer in used]
            age = self.ages.merged_age(
                self._model.age,
                ages,
                recent_steps=self._steps_since_merge,
                total_steps=self._model.steps,
            )
            self.local.set_age(min(ages) if self._is_following(used) else age)
            self._steps_since_merge = 0
        self._merged_at = turn.now
        if self._is_replaced and not event.kept:
            self._is_replaced = False  # Another member that has finished may still deliver.
            self.local.distance = math.inf
        elif self._is_replaced:
            self.merges_left = 0
        elif self.merges_only:
            self._pass_on(used if event.kept else (), turn)
        self._fetcher.on_merged(inputs, turn)
        self._fetcher.start_fetches(turn)
        if self._takes_no_steps:
            self._idle(turn)
        else:
            self._start_training(turn)

    @property
    def _takes_no_steps(self) -> bool:
        return self.paused or self.merges_only or self._model.has_spent_budget

    def _is_following(self, offers: Sequence[Offer]) -> bool:
        """Return True if the local model has nothing to add to these models."""
        if not self.merges_only or self._model.steps or not offers:
            return False
        return all(offer.age > self._model.age for offer in offers)

    def _pass_on(self, merged: Sequence[Offer], turn: Turn) -> None:
        has_news = any(offer.age > self._merged_ages.get(offer.author, 0) for offer in merged)
        for offer in merged:
            remember(self._merged_ages, offer.author, offer.age, self._limits.scores_max)
        is_due = self.merges_left > 0 or (has_news and not self._is_ending)
        if is_due and merged and not self._model.has_spent_budget:
            self._publish(turn)
        is_apart = self.local.distance > AGREEING_DISTANCE
        spent = 1 if is_apart else LAST_MERGES_MAX // LAST_MERGES_MIN
        self.merges_left = max(0, self.merges_left - spent)

    def _publish(self, turn: Turn) -> None:
        self._context.server.publish(self._model.digest, self._model.size, turn)
        self._newest_offer = self.local.sign_offer()
        links = list(self._context.active.values())
        fan_out = min(len(links), self._settings.fan_out)
        for link in self._context.randomness.sample(links, fan_out):
            self.offer_to(link, turn, pull=True)
        for link in links:
            if link.models.awaits_offer:
                link.models.awaits_offer = False
                self.offer_to(link, turn, pull=False)

    def _start_training(self, turn: Turn) -> None:
        self.phase = Phase.TRAINING
        self._training_started_at = turn.now
        fitting = round(self._interval_s / self._step_s) if self._step_s else 0
        steps = round_steps(self._settings.local_steps, self._model.age, fitting)
        self.local.request_steps(steps, self._steps_left, turn)

    def _start_merge(self, turn: Turn) -> bool:
        """Start to merge the models that are ready. Return False if there are none."""
        if self._is_replaced:
            return False
        offers = self._fetcher.choose(self._model.digest, self._settings.merge_inputs_max, turn)
        self._merging = offers
        if not offers:
            return False
        self.phase = Phase.MERGING
        if finals := [each for each in offers if each.author in self._model.pace.final_sources]:
            self._is_replaced = True
            turn.add(Merge(0.0, (MergeInput(finals[0].digest, 1.0),)))
            return True
        local_weight, weights = merge_weights(
            self._model.age,
            [offer.age for offer in offers],
            median_age=self.ages.median(self._model.age),
            total_steps=self._model.steps,
            own_share_min=self._limits.own_share_min,
            self_weight=self._settings.self_weight,
        )
        if self._is_following(offers):
            local_weight = FOLLOWER_WEIGHT * sum(weights)
        inputs = tuple(
            MergeInput(offer.digest, weight) for offer, weight in zip(offers, weights, strict=True)
        )
        turn.add(Merge(local_weight, inputs))
        return True

    def _idle(self, turn: Turn) -> None:
        self.phase = Phase.RESTING
        self.tick(turn)
