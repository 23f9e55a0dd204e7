"""Keep the last good shared model while the current one is worse on local data.

The sum always follows the ledger. But a model forgets the data of members that do not train, and a
peer's checkpoint may be anything. One rule covers both: the shared model *passes* if it has not
lost much of the progress that the best recent one had made on local data. While it does not pass:

* The node serves the last model that did.
* A checkpoint that has lost most of the progress is on *probation*; see `ledger.adoption`.

Honest peers with other data also make a model worse here. So a small loss is accepted once
training has not repaired it. Only a person accepts a larger one, and a checkpoint that stays on
probation is rolled back. A model that the node has trained alone suits only local data, so it
counts against a checkpoint only for a probation.

The updates that arrive while a node trains for its own needs are not checked.
"""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from p2pnode.learning.host import Host
from p2pnode.learning.score import Score, Validation
from p2pnode.learning.scoring.scorer import Scorer, is_better, make_loss_monitor, regression
from p2pnode.protocols.api.jobs import Verdict
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId

# Fractions of the progress. A model that has failed the first must come within the second, or a
# node would switch between two models.
TOLERATED_REGRESSION = 0.04
REPAIRED_REGRESSION = 0.02
ACCEPTED_REGRESSION = 0.2  # If training does not repair it.
SEVERE_REGRESSION = 0.5
# So three points are tolerated however weak the model is. Honest updates move it by that much.
ACCURACY_GAIN_MIN = 0.75
# In rounds of local training.
CHECK_ROUNDS = 4  # A check costs about as much as a few steps.
REPAIR_ROUNDS = 40  # Without progress. Then a small regression is accepted.
MEMORY_ROUNDS = 200  # The best score counts for this long, so that small losses don't add up.


@dataclass(frozen=True, slots=True)
class _Best:
    """The best recent score of the shared model, which is valid only for this data."""

    score: Score
    validation: Validation


@dataclass(slots=True)
class _Probation:
    """`monitor` measures the regression of the shared model, or returns NaN."""

    rounds_left: int
    monitor: Callable[[], float]
    resets_guard: bool = False  # When it is passed.


class ModelGuard:
    """Applies the rule in the module docstring.

    Args:
        host: Provides the validation data, and holds the copy of a large model.
        scorer: Scores models on that data.
        shared_model: Returns a view of the current shared model.
        update_bytes: The size of one update's entries.
    """

    def __init__(
        self,
        host: Host,
        scorer: Scorer,
        *,
        shared_model: Callable[[], Model],
        update_bytes: int,
    ) -> None:
        self._host = host
        self._scorer = scorer
        self._shared_model = shared_model
        self._update_bytes = update_bytes
        self.reset()

    @property
    def kept(self) -> Model | None:
        """The model to serve instead of the shared model, or None while that passes."""
        return self._good if self._is_worse else None

    @property
    def verdict(self) -> Verdict:
        """The state of the shared model, as of the last check."""
        if self._probation is not None:
            return Verdict.SUSPECT
        return Verdict.GOOD if self.kept is None else Verdict.WORSE

    def reset(self) -> None:
        """Accept the shared model as it is."""
        self._good: Model | None = None
        self._best: _Best | None = None
        self._probation: _Probation | None = None
        self._is_worse = False
        self._rounds = 0  # Since the best score, the failure, or the last progress of a repair.
        self._regression = 0.0  # At the last check.
        self._lowest_regression = math.inf  # Since the failure.
        self._unchecked_bytes = Counter[LogId]()

    def forget_scores(self) -> None:
        """Compare no later score with an earlier one, because the model computes it differently."""
        if self.verdict is Verdict.GOOD:
            self.reset()

    def protect(self) -> None:
        """Copy the shared model if there is no copy yet, because peers are about to change it."""
        if self._good is None and self._scorer.is_cheap:
            self._good = self._host.stash(self._shared_model())
            self.check()

    def regression_since_best(self, current: Score, other: Score, untrained: Score) -> float:
        """Return the regression of a peer's checkpoint, given the shared model's score."""
        return regression(self._update_best(current), other, untrained)

    def begin_probation(self, rounds: int) -> None:
        """Expect a severely worse checkpoint. A probation that is under way just continues."""
        if self._probation is None:
            self._probation = _Probation(rounds, self._make_monitor())

    def accept_unless_suspect(self) -> None:
        """Accept the shared model as it is, as soon as it is not on probation."""
        if self._probation is None:
            self.reset()
        else:
            self._probation.resets_guard = True

    def accept_small_loss(self) -> None:
        """Accept a shared model that is worse, unless it is far worse."""
        self._compare_with_best()
        self._accept_if_small()

    def _accept_if_small(self) -> None:
        if self.verdict is Verdict.WORSE and self._regression <= ACCEPTED_REGRESSION:
            self.reset()

    def on_applied(self, added: Sequence[EntryRange]) -> None:
        """Check the shared model once it has another update of some author."""
        for entries in added:
            self._unchecked_bytes[entries.log] += len(entries.codes)
        if max(self._unchecked_bytes.values(), default=0) >= self._update_bytes:
            self._unchecked_bytes.clear()
            self.check()

    def on_round(self, *, is_withheld: bool) -> Verdict:
        """Count a round of local training, and return the verdict after it."""
        if not self._is_worse:
            self._good = None
        if self._probation is not None and self._has_failed(self._probation):
            return Verdict.BAD
        if not is_withheld:  # Such a round can't repair the shared model.
            self._count_round()
        return self.verdict

    def check(self) -> None:
        """Apply the rule to a shared model that peers have changed, if that is cheap."""
        probation = self._probation
        if probation and self._scorer.is_cheap and probation.monitor() <= SEVERE_REGRESSION:
            self._pass(probation)
        self._compare_with_best()

    def _has_failed(self, probation: _Probation) -> bool:
        """Count a round of the probation, and end it if the sum has recovered."""
        probation.rounds_left -= 1
        is_over = probation.rounds_left <= 0
        if not is_over and probation.rounds_left % CHECK_ROUNDS:
            return False
        lost = probation.monitor()
        if is_over and lost > SEVERE_REGRESSION:
            return True
        if is_over or lost <= SEVERE_REGRESSION:
            self._pass(probation)
        return False

    def _pass(self, probation: _Probation) -> None:
        self._probation = None
        if probation.resets_guard:
            self.reset()

    def _count_round(self) -> None:
        self._rounds += 1
        if not self._is_worse:
            if self._rounds >= MEMORY_ROUNDS and self._probation is None:
                self.reset()
        elif not self._rounds % CHECK_ROUNDS:
            self._compare_with_best()
            if self._rounds >= REPAIR_ROUNDS:
                self._accept_if_small()

    def _compare_with_best(self) -> None:
        scores = None if self._good is None else self._scorer.score(self._shared_model())
        if scores is None:
            return
        current, untrained = scores
        lost = self._regression = regression(
            self._update_best(current), current, untrained, gain_min=ACCURACY_GAIN_MIN
        )
        if lost <= (REPAIRED_REGRESSION if self._is_worse else TOLERATED_REGRESSION):
            self._is_worse = False
            self._good = self._host.stash(self._shared_model())
        elif not self._is_worse or lost < self._lowest_regression - TOLERATED_REGRESSION:
            self._is_worse = True
            self._lowest_regression = lost
            self._rounds = 0

    def _make_monitor(self) -> Callable[[], float]:
        validation = self._host.validation  # The baseline is valid only for this data.
        scores = self._scorer.score(self._shared_model()) if self._scorer.is_cheap else None
        if validation is None or scores is None:
            return make_loss_monitor(validation)
        shared, untrained = scores
        baseline = self._update_best(shared)

        def measure_regression() -> float:
            latest = validation.score([self._shared_model()])
            return math.nan if latest is None else regression(baseline, latest[0], untrained)

        return measure_regression

    def _update_best(self, current: Score) -> Score:
        """Return the best recent score, which may be the current one."""
        validation = self._host.validation
        assert validation is not None, "it has made the score"
        if self._best is not None and self._best.validation is not validation:
            scores = None if self._good is None else self._scorer.score(self._good)
            self._best = None if scores is None else _Best(scores[0], validation)
        if self._best is None or is_better(current, self._best.score):
            self._best = _Best(current, validation)
            self._rounds = 0
        return self._best.score
