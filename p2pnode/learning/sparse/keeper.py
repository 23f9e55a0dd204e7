"""Keep the last *complete* model, which has seen the data of all members, and prefer it if need be.

A model forgets the data of a member that stays away. Nobody can measure that, and the others' own
scores even rise. So each member holds on to the model of the last refit. Without one, it copies the
shared model when it notices a departure. A task also keeps the winner of each comparison, because
its model may overfit. A member prefers the kept model

* if that has been found to be better than the current one; see `refit.leader` and `comparison`;
* once members have been missing for a few rounds, if client drift has shown that their data differ,
  and until they have been back for a few rounds.

It gives the model up if that is far worse on its own data than the current one. The model was then
immature, or the data have changed. A member that is left alone tolerates more, because its current
model is good only for its own share of the data.

For a regression, nothing shows whether the others' data stand in for the absent ones. A planned run
then ends between the two models, and the closer to the current one, the earlier the departure was.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from hashlib import sha256

import numpy as np

from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.files.packing import Json, Tensors
from p2pnode.learning.host import Host
from p2pnode.learning.refit.census import Census
from p2pnode.learning.scoring.guard import SEVERE_REGRESSION
from p2pnode.learning.scoring.scorer import Scorer, regression
from p2pnode.learning.sparse.live_model import LiveModel
from p2pnode.learning.sparse.vote import CROWD_MEMBERS_MIN
from p2pnode.protocols.api.jobs import PooledStatistics
from p2pnode.protocols.api.refit import ATTACHED_VALUES_MAX, LAYER_VALUES_MAX
from p2pnode.protocols.encoding.streamed import Source, StreamedModel
from p2pnode.protocols.encoding.tensors import Model

KEPT_KEY = "kept"  # In a checkpoint's state, and as the prefix of its tensors.
# Members are missing if their number has fallen by this fraction. A crowd assumes drift without
# measuring it, and some of its members are always away.
MISSING_FRACTION = 0.15
CROWD_MISSING_FRACTION = 0.5
# In rounds.
GRACE_ROUNDS = 5  # Members that finish together may be this far apart.
RETURN_ROUNDS = 10
VERDICT_ROUNDS = 150  # By then, the next refit is overdue.
CHECK_ROUNDS = 8
# For a model that no refit has compared with the current one.
COPY_REGRESSION_MAX = 0.15
# Without validation data, a model is immature if it has had less than this fraction of the steps.
MATURE_FRACTION = 0.2
RECENT_FRACTION = 0.4  # Of the steps. They can double between two comparisons of a young crowd.


@dataclass(frozen=True, slots=True, kw_only=True)
class _Kept:
    """`statistics` is a hash of the running statistics, with which alone the weights are valid."""

    weights: Model
    statistics: str
    steps: int
    is_from_refit: bool


def _hash_of(statistics: PooledStatistics) -> str:
    return sha256(statistics.values).hexdigest()


def _missing_fraction(members: int) -> float:
    return CROWD_MISSING_FRACTION if members >= CROWD_MEMBERS_MIN else MISSING_FRACTION


def saved_members(file: CheckpointFile) -> int:
    """Return how many members have trained a checkpoint's model on different data, or 0."""
    return int(file.state.get(KEPT_KEY, {}).get("members", 0))


class Keeper:
    """Applies the rules in the module docstring.

    Args:
        host: Holds the copy of a large model, and has the validation data.
        model: The sum.
        scorer: Scores models on that data.
        is_planned: Returns True in a planned run.

    Attributes:
        census: That of the last refit.
        is_released: True from `release` until the next census.
        was_released: True from `release` on.
    """

    def __init__(
        self, host: Host, model: LiveModel, scorer: Scorer, is_planned: Callable[[], bool]
    ) -> None:
        self.census: Census | None = None
        self.is_released = False
        self.was_released = False
        self._host = host
        self._model = model
        self._scorer = scorer
        self._is_planned = is_planned
        self._kept: _Kept | None = None
        self._members = 0  # In the latest round.
        self._usual_members = 0  # The most that have trained together on different data.
        self._missing_rounds = 0
        self._preferred_rounds = 0  # From now on.

    @property
    def can_send(self) -> bool:
        """True if the whole model can travel with the result of a refit."""
        return self._model.code.parameters <= ATTACHED_VALUES_MAX

    @property
    def may_keep(self) -> bool:
        """False if local layers would outgrow a kept model, or a planned run can't end with it."""
        return not self._host.has_local_layers and (self.can_send or not self._is_planned())

    @property
    def may_compare(self) -> bool:
        """True for a task in an open-ended run. A script or a plan decides itself when to stop."""
        source = self._host.refit_source
        is_task = source is not None and source.is_immediate and self._scorer.is_cheap
        has_averages = bool(self._host.averages.names)  # A kept model would lack them.
        return is_task and self.may_keep and not (self._is_planned() or has_averages)

    @property
    def has_other_data(self) -> bool:
        """True if members with different data have trained the model, and are not released."""
        return self._usual_members > 0

    @property
    def is_waiting(self) -> bool:
        """True while members with other data are missing."""
        usual = self._usual_members
        return usual > 0 and self._members <= (1 - _missing_fraction(usual)) * usual

    @property
    def weights(self) -> Model | None:
        """The kept model, if there is one."""
        return None if (kept := self._valid) is None else kept.weights

    @property
    def _valid(self) -> _Kept | None:
        kept = self._kept
        return kept if kept is not None and kept.statistics == self._statistics else None

    @property
    def preferred(self) -> Model | None:
        """The kept model, while it is better than the current one."""
        return self.weights if self._preferred_rounds else None

    def final_model(self) -> Model | None:
        """Return the model with which all members should end instead of the current one, if any."""
        if self._kept is None or (kept := self.preferred) is None:
            return None
        if not self._is_blended:
            return kept
        current = self._model.shared_view()
        share = max(0.0, 1 - self._kept.steps / max(1, self._host.steps))
        return {name: kept[name].cpu().lerp(current[name].cpu(), share) for name in current}

    @property
    def _is_blended(self) -> bool:
        source = self._host.refit_source
        return source is not None and source.is_regression and self._is_planned()

    @property
    def misses_members(self) -> bool:
        """True if fewer members train than usual."""
        counted = 0 if self.census is None else self.census.members
        return 0 < self._members < max(self._usual_members, counted)

    def has_seen(self, members: int) -> bool:
        """Return True if about this many members train, or a person has released the others."""
        return self.was_released or self._members > (1 - _missing_fraction(members)) * members

    @property
    def _statistics(self) -> str:
        return _hash_of(self._host.statistics.pooled)

    def follow_statistics(self, former: PooledStatistics) -> None:
        """Make the kept model fit the pooled statistics, which have replaced `former`."""
        kept = self._kept
        if kept is None or kept.statistics != _hash_of(former):
            return
        if (weights := self._host.statistics.carry_over(kept.weights, former)) is not None:
            self._kept = replace(kept, weights=weights, statistics=self._statistics)

    # What refits and people decide

    def remember(self, census: Census) -> None:
        """Take the census of a refit."""
        self.census = census
        self.is_released = False
        self._usual_members = min(self._usual_members, census.members)

    def keep(self, copy: Model, *, is_from_refit: bool) -> None:
        """Replace the kept model."""
        self._preferred_rounds = 0
        self._kept = _Kept(
            weights=copy,
            statistics=self._statistics,
            steps=self._host.steps,
            is_from_refit=is_from_refit,
        )

    def adopt(self, copy: Model) -> None:
        """Take the large model on which the members have agreed, so that checkpoints hold it."""
        if self._kept is None:
            self.keep(copy, is_from_refit=False)
            return
        steps = self._host.steps if self._is_blended else self._kept.steps
        self._kept = replace(self._kept, weights=copy, statistics=self._statistics, steps=steps)

    def prefer(self) -> None:
        """Record that a refit has found the kept model to be better."""
        self._preferred_rounds = VERDICT_ROUNDS

    def prefer_briefly(self) -> None:
        """Prefer the kept model for at least `RETURN_ROUNDS`."""
        self._preferred_rounds = max(self._preferred_rounds, RETURN_ROUNDS)

    def demote(self) -> None:
        """Record that a refit has not found it to be better."""
        self._preferred_rounds = 0
        if self.misses_members:  # Otherwise the next round would prefer it again.
            self._kept = None

    def drop(self) -> None:
        """Give the kept model up."""
        self._kept = None
        self._preferred_rounds = 0

    def release(self) -> None:
        """Record that the absent members are gone for good."""
        self.drop()
        self.census = None
        self.is_released = True
        self.was_released = True
        self._usual_members = 0

    # Rounds

    def on_round(self, members: int, *, data_differ: bool) -> None:
        """Count a round in which this many members have trained."""
        self._members = members
        if data_differ:
            self._usual_members = max(self._usual_members, members)
        if not self.is_waiting:
            self._count_complete_round()
        elif self.may_keep:
            self._count_incomplete_round()

    def _count_complete_round(self) -> None:
        self._missing_rounds = 0
        self._preferred_rounds = max(0, self._preferred_rounds - 1)
        if self._kept is None:
            return
        if not self.may_compare:
            if self._is_spare(self._kept):
                self._kept = None
        elif self._preferred_rounds % CHECK_ROUNDS == 1 and self._is_far_behind(self._kept):
            self._preferred_rounds = 0  # The data have changed since the comparison.

    def _is_spare(self, kept: _Kept) -> bool:
        """Return True if a copy of the current model would be at least as good as the kept one."""
        return not (kept.is_from_refit or self._preferred_rounds)

    def _is_behind_copy(self, kept: _Kept) -> bool:
        """A crowd notices a departure late, when it has already begun to forget."""
        is_crowd = self._usual_members >= CROWD_MEMBERS_MIN
        is_recent = kept.steps >= RECENT_FRACTION * self._host.steps
        return self._is_spare(kept) and not (is_crowd and is_recent)

    def _count_incomplete_round(self) -> None:
        kept = self._valid
        if not self._missing_rounds and (kept is None or self._is_behind_copy(kept)):
            self.keep(self._host.stash(self._model.shared_view()), is_from_refit=False)
        self._missing_rounds += 1
        is_minority = 2 * self._members <= self._usual_members  # It forgets within one round.
        grace = 1 if is_minority and not self._is_planned() else GRACE_ROUNDS
        waited = self._missing_rounds - grace
        if self._kept is None or not (waited >= 0 or self._preferred_rounds):
            return
        if not waited % CHECK_ROUNDS and self._is_far_behind(self._kept):
            self.drop()
        else:
            self.prefer_briefly()

    def _is_far_behind(self, kept: _Kept) -> bool:
        # Scores would use local statistics, which don't fit a model that was carried over.
        may_be_carried = self._is_planned() and self._host.statistics.awaits_freeze
        if may_be_carried or not self._scorer.is_cheap:
            return kept.steps < MATURE_FRACTION * self._host.steps
        scores = self._scorer.score(self._model.shared_view(), kept.weights)
        regression_max = SEVERE_REGRESSION if kept.is_from_refit else COPY_REGRESSION_MAX
        if self._members == 1 and self.is_waiting:
            regression_max = max(regression_max, 1 - 1 / self._usual_members)
        return scores is not None and regression(*scores) > regression_max

    # Checkpoints

    def save(self, tensors: Tensors, *, is_served: bool) -> dict[str, Json]:
        """Return the state for a checkpoint, which has the served model's tensors already."""
        state: dict[str, Json] = {"members": self._usual_members, "released": self.is_released}
        if self.was_released:
            state["was_released"] = True
        if (census := self.census) is not None:
            state["census"] = [census.weights.tolist(), census.members, census.has_drift]
        kept = self._valid
        is_small = self._model.code.parameters <= LAYER_VALUES_MAX
        is_cheap = is_small and self.has_other_data
        if kept is not None and (is_served or is_cheap or self._preferred_rounds):
            rounds = self._preferred_rounds or int(is_served and self.has_other_data)
            state["model"] = [kept.statistics, kept.steps, kept.is_from_refit, rounds]
            # The served tensors may be rounded, or a blend, which only a large model adopts.
            is_blend = self._is_blended and is_small
            if not is_served or self._host.half_dtypes or is_blend:
                tensors |= {f"{KEPT_KEY}.{name}": value for name, value in kept.weights.items()}
        return {KEPT_KEY: state}

    def load(self, file: CheckpointFile) -> None:
        """Undo `save`."""

        def source(name: str) -> Source:
            own = f"{KEPT_KEY}.{name}"
            return file.source(own) if own in file.names else file.served(name)

        self.restore(file.state, source)

    def restore(self, saved: Mapping[str, Json], source: Callable[[str], Source]) -> None:
        """Take what `save` has returned. `source` returns a tensor of the kept model."""
        state = saved.get(KEPT_KEY, {})
        self._usual_members = state.get("members", 0)
        self.is_released = state.get("released", False)
        self.was_released = state.get("was_released", self.is_released)
        if "census" in state:
            weights, members, has_drift = state["census"]
            weights = np.array(weights, np.float32)
            self.census = Census(weights=weights, members=members, has_drift=has_drift)
        if "model" not in state:
            return
        statistics, steps, is_from_refit, rounds = state["model"]
        sources = {name: source(name) for name in self._model.shapes}
        self._kept = _Kept(
            weights=self._host.stash(StreamedModel(sources)),
            statistics=statistics,
            steps=steps,
            is_from_refit=is_from_refit,
        )
        self._preferred_rounds = max(RETURN_ROUNDS, rounds) if rounds else 0
