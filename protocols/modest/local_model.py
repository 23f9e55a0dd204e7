"""The local model in `modest` mode: adopted from a round, trained, aggregated and published.

The training process runs one job at a time. No (author, sequence) pair is merged twice, and no two
models are offered under the same sequence number. `ModestMode` and `Aggregator` decide when each
step happens.
"""

import math
from collections.abc import Sequence

from p2pnode.protocols.api.effects import Merge, MergeInput
from p2pnode.protocols.api.events import Merged, ModelTrained
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.gossip.local_model import LearnedModel
from p2pnode.protocols.gossip.rounds import Phase
from p2pnode.protocols.gossip.versions import MergedVersions
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.modest.messages import Branch, Contribution, Round
from p2pnode.protocols.modest.model_cache import CachedModel, ModelCache
from p2pnode.protocols.modest.ordering import descends_from
from p2pnode.protocols.modest.sampling import NUM_POSITIONS, sample_position
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import Digest

# Weight of the local model if a round's base model already includes its progress. It is not zero
# because merges down-weight unusually distant models, which protects against a poisoned aggregate.
SUPERSEDED_WEIGHT = 0.01
HARMFUL_RETRY_PERIOD = 4  # Follow one in this many rounds of a harmful aggregator.

# With one attacker in ten members, these values skip validation for one merge in a thousand.
MAX_REJECTIONS = 3
INITIAL_SKIPPED_MERGES = 8
MAX_DOUBLINGS = 6


class ValidationBackoff:
    """Suspends the validation check if local data appear to be unrepresentative.

    If local data hold a single class, any progress of other members can look like harm. So when
    rejected merges outnumber accepted ones by `MAX_REJECTIONS` and involve at least two authors,
    the next merges skip validation. Their number doubles with each further rejection. Robust merge
    rules still apply.

    Attributes:
        skips_left: Number of upcoming merges that skip validation.
    """

    def __init__(self) -> None:
        self.skips_left = 0
        self._rejections: list[frozenset[PeerId]] = []  # The authors in each rejected merge.
        self._suspensions = 0

    def record(self, authors: Sequence[PeerId], *, kept: bool) -> None:
        """Record the outcome of a merge with these authors' models."""
        self.skips_left = max(0, self.skips_left - 1)
        if not kept:
            self._rejections = [*self._rejections, frozenset(authors)][-MAX_REJECTIONS:]
            rejected_authors = frozenset().union(*self._rejections)
            if len(self._rejections) == MAX_REJECTIONS and len(rejected_authors) > 1:
                self.skips_left = INITIAL_SKIPPED_MERGES << min(self._suspensions, MAX_DOUBLINGS)
                self._suspensions += 1
        elif not self.skips_left:
            self._rejections = self._rejections[1:]
            if not self._rejections:
                self._suspensions = 0


class RoundModel(LearnedModel):
    """The local model, and its relation to the current round.

    Attributes:
        merged: The newest version of each author that has been merged.
        job: The job that the training process is running, if any.
        merging: The inputs of the running merge.
        adopting: The round whose base model is being merged. None during aggregation.
        base: The base model that the local model last adopted.
        origin: Where `base` lies in the history of rounds.
        is_trained: True if the model has been trained since it adopted `base`.
        published: The local model in the cache, if it has been published since it last changed.
        last_base: The base model of a last round, if nothing has followed its adoption.
        rounds: Number of rounds in which this node has trained.
    """

    def __init__(self, context: ModeContext, cache: ModelCache, *, adapts_steps: bool) -> None:
        super().__init__(context, adapts_steps=adapts_steps)
        self._cache = cache
        self._validation = ValidationBackoff()
        self.merged = MergedVersions(context.limits)
        self.merged.restore(context.saved.merged)
        self.job: Phase | None = None
        self.merging: tuple[CachedModel, ...] = ()
        self.adopting: Round | None = None
        self.base: Digest | None = None
        self.origin: Branch | None = None
        self.is_trained = False
        self.published: CachedModel | None = None
        self.last_base: Digest | None = None
        self.rounds = 0

    def is_trained_from(self, base: Digest) -> bool:
        """Return True if the local model is the result of training `base`."""
        return self.is_trained and self.base == base

    def adopt(self, base: CachedModel, round_: Round, turn: Turn) -> bool:
        """Continue from a round's base model.

        Local progress that the base model's history lacks is merged in, weighted by age, except
        in a last round.

        Returns:
            True if the model is ready, and False if a merge was started.
        """
        offer = base.offer
        model = self._model
        if round_.is_last:  # Even the author's own weights differ from their lossy encoding.
            self.adopting = round_
            self._merge((base,), 0.0, [1.0], turn)
            return False
        if offer.digest == model.digest or offer.sequence <= self.merged.newest(offer.author):
            self._finish_adoption(round_)
            return True
        if not model.age or descends_from(round_.branches, self.origin):
            local_weight = SUPERSEDED_WEIGHT
        else:
            local_weight = min(1.0, model.age / max(1, offer.age))
        self.adopting = round_
        self._merge((base,), local_weight, [1.0], turn)
        return False

    def _finish_adoption(self, round_: Round) -> None:
        self.base = round_.base
        self.last_base = round_.base if round_.is_last else None
        self.origin = round_.branches[-1]
        self.is_trained = False
        self.published = None
        self.adopting = None
        self.set_age(max(self._model.age, round_.age))

    def train(self, steps: int, steps_max: float, turn: Turn) -> None:
        """Start a training job."""
        self.job = Phase.TRAINING
        self.last_base = None
        self.request_steps(steps, steps_max, turn)

    def aggregate(self, inputs: tuple[CachedModel, ...], turn: Turn) -> None:
        """Merge the trainers' models, weighted by sample count but never above the local model."""
        local_samples = max(1, self._samples)
        weights = [min(local_samples, max(1, model.offer.samples)) for model in inputs]
        self._merge(inputs, float(local_samples), weights, turn)

    def _merge(
        self,
        inputs: tuple[CachedModel, ...],
        local_weight: float,
        weights: Sequence[float],
        turn: Turn,
    ) -> None:
        self.job = Phase.MERGING
        self.merging = inputs
        for model in inputs:
            self.merged.mark_merged(model.signed)
        weighted = tuple(
            MergeInput(model.offer.digest, weight)
            for model, weight in zip(inputs, weights, strict=True)
        )
        should_validate = not self._validation.skips_left
        turn.add(Merge(local_weight, weighted, should_validate))

    def publish(self, turn: Turn) -> CachedModel:
        """Add the local model to the cache under a new sequence number."""
        self.published = self._cache.add_local(self.sign_offer(), turn)
        return self.published

    def on_trained(self, event: ModelTrained, turn: Turn) -> None:
        """Apply the result of a training job."""
        self.job = None
        self.is_trained = True
        self.published = None
        self.take_steps(event, turn)
        self.rounds += 1

    def on_merged(self, event: Merged, turn: Turn) -> tuple[Contribution, ...]:
        """Apply the result of a merge.

        Returns:
            The inputs of an accepted aggregation. Empty after an adoption or a rejected merge.
        """
        offers = [model.offer for model in self.merging]
        self.job = None
        self.merging = ()
        used = self.take_merge(event, offers, turn)
        self._validation.record([offer.author for offer in offers], kept=event.kept)
        if self.adopting is not None:
            if self.adopting.is_last:
                self.distance = 0.0 if event.kept else math.inf
            self._finish_adoption(self.adopting)
            return ()
        if not event.kept:
            return ()
        self.set_age(max(self._model.age, *(offer.age for offer in used)))
        self.published = None
        return tuple(Contribution(offer.author, offer.digest) for offer in used)

    def should_ignore(self, round_: Round) -> bool:
        """Return True if the round's aggregator keeps sending models that fail validation."""
        position = sample_position(self._context.identity.peer, round_.base)
        is_retry = position < NUM_POSITIONS // HARMFUL_RETRY_PERIOD
        is_harmful = round_.aggregator in self.harm.harmful
        return is_harmful and not is_retry and not self._validation.skips_left
