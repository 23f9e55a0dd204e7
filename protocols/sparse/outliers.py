"""Ignore members whose updates undo what this node has learned.

The usual cause is a member with wrong labels; a malicious member looks the same. Each node
decides for itself and sends no messages about it. The ledger still holds every update, so it
stays identical on all nodes; only this node's own view of the model leaves some out.

Two signals are used:

* **Similarity**: for each member, a moving cosine similarity between its updates and this
  node's unpublished progress.
* **Regression**: the fraction of this node's progress that the shared model loses, measured on
  local data. 0 means that nothing is lost, and 1 means that everything is.

After a warm-up, a member is ignored if any of these holds:

1. Its similarity is clearly negative, while the median member's is positive.
2. Its similarity is strongly negative, and the regression is above 10%.
3. Its similarity is near zero or lower, and the regression stays above 50%. If that describes
   most members, this node is the outlier and ignores all of them.

A node that ignores everyone is *isolated*: it trains alone and stops publishing. Ignored members
are retried with exponential backoff. An isolated node publishes for a short time before each
retry, because two nodes that ignore each other could otherwise never reconcile.

The thresholds are explained in docs/decisions/members-who-work-against-a-node-are-ignored.md.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import median
from typing import Any

from torch import Tensor

from p2pnode.protocols.api.jobs import Ignored
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of

# Schedule, in local optimizer steps.
WARMUP_STEPS = 50  # Before this, even honest members can cause a severe regression.
MIN_CHECK_INTERVAL = 25
CHECK_INTERVAL_DIVISOR = 10  # Later checks are a tenth of the total step count apart.
GRACE_STEPS = 50  # Time for the model to adjust after the set of members changes.
ADOPTION_GRACE_STEPS = 500  # Time for two models to blend after an adoption. Not tuned.
INITIAL_RETRY_DELAY = 500
MAX_RETRY_DELAY = 8000

# Regression. Honest members caused up to 0.17 on very skewed data (Dirichlet alpha 0.1).
MILD_REGRESSION = 0.1
SEVERE_REGRESSION = 0.5
MIN_FAILED_CHECKS = 2  # A single failed check may be noise.
MAX_FAILED_CHECKS = 4  # After more than this many in a row, ignore everyone.

# Similarity. Honest members averaged 0.3 and never fell below -0.3. A member that negates its
# updates scored about -0.6.
SIMILARITY_DECAY = 0.8  # Not tuned.
MIN_UPDATES = 3  # Rules 1 and 2 wait for this many updates from a member.
OPPOSED_SIMILARITY = -0.45
UNHELPFUL_SIMILARITY = 0.05
MIN_MEDIAN_SIMILARITY = 0.15
DISSENT_FACTOR = 0.6


@dataclass(frozen=True, slots=True)
class ModelComparison:
    """How the shared model performs on local data, relative to the local model.

    Attributes:
        regression: Fraction of the local model's progress that the shared model loses. Above 1,
            the shared model is worse than an untrained one.
        local_accuracy: Accuracy of the local model, or NaN if the task has none.
        shared_accuracy: Accuracy of the shared model, or NaN if the task has none.
    """

    regression: float
    local_accuracy: float = math.nan
    shared_accuracy: float = math.nan


@dataclass(slots=True)
class _Similarity:
    """Exponential moving cosine similarity between a member's updates and local progress."""

    dot_product: float = 0.0
    norm_product: float = 0.0
    num_updates: int = 0

    def add(self, progress: Tensor, update: Tensor) -> None:
        norms = float(progress.norm() * update.norm())
        self.dot_product = SIMILARITY_DECAY * self.dot_product + float(progress @ update)
        self.norm_product = SIMILARITY_DECAY * self.norm_product + norms
        self.num_updates += 1

    @property
    def cosine(self) -> float:
        return self.dot_product / max(self.norm_product, 1e-30)


def _find_dissenters(cosines: Mapping[PeerId, float]) -> set[PeerId]:
    """Apply rule 1: find members that disagree with this node while the majority agrees."""
    if len(cosines) < 2:
        return set()
    typical = median(cosines.values())
    if typical <= MIN_MEDIAN_SIMILARITY:
        return set()
    return {member for member, cosine in cosines.items() if cosine < -DISSENT_FACTOR * typical}


class OutlierFilter:
    """Decides which members' updates a `SparseModel` ignores.

    Args:
        model: The model to protect. The filter installs itself as its `on_update` callback.
        compare: Evaluates a flat parameter vector against the local model, on local data.

    Example:
        Once per round, after training and before publishing::

            outliers.check(steps)
            with outliers.publishing():
                if not outliers.is_muted:
                    model.publish(...)
    """

    def __init__(self, model: SparseModel, compare: Callable[[Tensor], ModelComparison]) -> None:
        self._model = model
        self._compare = compare
        self._similarities: dict[PeerId, _Similarity] = {}
        self._entries_seen: dict[LogId, int] = {}
        self._steps = 0
        self._first_check_step = WARMUP_STEPS
        self._next_check_step = WARMUP_STEPS
        self._failed_checks = 0
        self._retry_delay = INITIAL_RETRY_DELAY
        self._retry_step = 0
        self._evidence = ModelComparison(0.0)  # The comparison when a member was last ignored.
        model.on_update = self._record_update

    @property
    def is_isolated(self) -> bool:
        """True if this node ignores every member that has sent an update."""
        ignored = self._model.ignored
        return bool(ignored) and self._similarities.keys() <= ignored.keys()

    @property
    def is_muted(self) -> bool:
        """True if this node must not publish, because it is isolated and no retry is due."""
        return self.is_isolated and self._steps < self._retry_step

    @property
    def ignored(self) -> Ignored | None:
        """The ignored members and the evidence against them, or None if there are none."""
        if not self._model.ignored:
            return None
        return Ignored(
            members=tuple(sorted(self._model.ignored)),
            is_isolated=self.is_isolated,
            local_accuracy=self._evidence.local_accuracy,
            shared_accuracy=self._evidence.shared_accuracy,
        )

    def check(self, steps: int) -> None:
        """Update the set of ignored members. This may evaluate the model on local data.

        Args:
            steps: Total number of local optimizer steps so far.
        """
        self._steps = steps
        if steps < self._first_check_step:
            return
        if outliers := self._find_outliers():
            self._model.ignore(outliers)
            self._failed_checks = 0
            self._next_check_step = steps + GRACE_STEPS
            self._retry_step = steps + self._retry_delay
        elif self._model.ignored and steps >= self._retry_step + GRACE_STEPS:
            self._retry_ignored_members()

    def suspend(self, steps: int) -> None:
        """Leave the set of ignored members as it is for a while, because the sum was replaced.

        A model from elsewhere loses local progress through no member's fault. If some members are
        ignored, the node has not followed the new sum, so they are retried right afterward.

        Args:
            steps: Total number of local optimizer steps so far.
        """
        self._steps = steps
        self._first_check_step = steps + ADOPTION_GRACE_STEPS
        self._failed_checks = 0
        if not self.is_isolated or self._retry_step < self._first_check_step:
            self._retry_step = self._first_check_step

    @contextmanager
    def publishing(self) -> Iterator[None]:
        """Context in which to call `SparseModel.publish`.

        An isolated node publishes its whole difference from the unfiltered shared model. Its
        local model is restored on exit. For any other node this does nothing.
        """
        if not self.is_isolated:
            yield
            return
        local_parameters = self._model.local.clone()
        self._model.ignored_sum = None
        try:
            yield
        finally:
            self._model.local.copy_(local_parameters)
            self._model.isolate()

    def state_dict(self) -> Mapping[str, Any]:
        """Return JSON-serializable state for a checkpoint."""
        accuracies = (self._evidence.local_accuracy, self._evidence.shared_accuracy)
        return {
            "ignored": [member.hex() for member in self._model.ignored],
            "wait": self._retry_delay,
            "found": [None if math.isnan(value) else value for value in accuracies],
        }

    def load_state_dict(self, state: Mapping[str, Any], local_parameters: Tensor) -> None:
        """Restore from a checkpoint. Does nothing if no members were ignored at the time.

        Args:
            state: A value returned by `state_dict`.
            local_parameters: The flat local model from the same checkpoint.
        """
        members = [PeerId(bytes.fromhex(member)) for member in state.get("ignored", ())]
        if not members:
            return
        local, shared = (math.nan if value is None else float(value) for value in state["found"])
        self._evidence = ModelComparison(0.0, local, shared)
        self._retry_delay = int(state["wait"])
        self._similarities = {member: _Similarity() for member in members}
        self._model.local.copy_(local_parameters)
        self._model.ignore(members)
        self._model.isolate()

    def _record_update(self, entries: EntryRange, indices: Tensor, values: Tensor) -> None:
        member = author_of(entries.log)
        end = entries.first + len(entries.codes) // self._model.width
        # Entries are replayed when the sum is rebuilt; count each only once.
        if member == author_of(self._model.log) or end <= self._entries_seen.get(entries.log, 0):
            return
        self._entries_seen[entries.log] = end
        similarity = self._similarities.setdefault(member, _Similarity())
        similarity.add(self._model.local_progress(indices), values)

    def _cosines(self, min_updates: int = 0) -> dict[PeerId, float]:
        """Return the similarity of each member that is not ignored yet."""
        return {
            member: similarity.cosine
            for member, similarity in self._similarities.items()
            if member not in self._model.ignored and similarity.num_updates >= min_updates
        }

    def _find_outliers(self) -> set[PeerId]:
        """Apply the three rules in the module docstring."""
        cosines = self._cosines(MIN_UPDATES)
        outliers = _find_dissenters(cosines)
        opposed = {member for member, cosine in cosines.items() if cosine < OPPOSED_SIMILARITY}
        is_due = self._steps >= self._next_check_step
        if not (outliers or opposed or (is_due and self._cosines())):
            return set()

        comparison = self._compare(self._model.shared_parameters())
        if is_due:
            self._record_scheduled_check(comparison.regression)
        if is_due and self._failed_checks >= MIN_FAILED_CHECKS:
            outliers |= self._find_unhelpful()
        elif comparison.regression > MILD_REGRESSION:
            outliers |= opposed
        if outliers:
            self._evidence = comparison
        return outliers

    def _record_scheduled_check(self, regression: float) -> None:
        if regression > 1:
            self._failed_checks += 2  # Worse than an untrained model: that is not noise.
        elif regression > SEVERE_REGRESSION:
            self._failed_checks += 1
        else:
            self._failed_checks = 0
        interval = max(MIN_CHECK_INTERVAL, self._steps // CHECK_INTERVAL_DIVISOR)
        self._next_check_step = self._steps + interval

    def _find_unhelpful(self) -> set[PeerId]:
        """Apply rule 3: choose whom to ignore after a severe regression has persisted."""
        cosines = self._cosines()
        unhelpful = {member for member, cosine in cosines.items() if cosine < UNHELPFUL_SIMILARITY}
        if 2 * len(unhelpful) > len(cosines) or self._failed_checks > MAX_FAILED_CHECKS:
            return set(cosines)  # This node is the outlier.
        return unhelpful

    def _retry_ignored_members(self) -> None:
        """Accept all members again if the unfiltered shared model has become good enough."""
        self._retry_delay = min(2 * self._retry_delay, MAX_RETRY_DELAY)
        self._retry_step = self._steps + self._retry_delay
        if self._compare(self._model.unfiltered_parameters()).regression <= SEVERE_REGRESSION:
            self._model.clear_ignored()
            self._similarities = {}
