"""Lead a refit from which members may be missing, and compare its result with the kept model.

* If the census accounts for those that are missing, the others' samples stand in for theirs: each
  class gets the weight that it had then.
* That can't work for a class of which no samples are left. Nor can it work if the labels don't
  explain why the members' data differ, because then their inputs do. The model is assumed to forget
  that share of the data.
* The kept model stays if it has the lower loss on everyone's data, as far as that is known.
"""

import math
from dataclasses import replace

import numpy as np

from p2pnode.learning.refit.census import Census, Memory, Question
from p2pnode.learning.refit.comparison import COMPARED_SHARE_MIN, Quality, is_earlier_better
from p2pnode.learning.refit.records import Part
from p2pnode.learning.refit.solver import Quorum, Solver
from p2pnode.learning.refit.totals import Totals
from p2pnode.protocols.api.refit import LOSS_UNITS, RefitOutcome, RefitReport
from p2pnode.protocols.refit.sums import Floats, Sums, unpack_coarse

MISSING_SHARE_MIN = 0.1  # Of the samples. With less, a refit that has its quorum is complete.
# The shift of the class frequencies, as a fraction of that if the missing classes were disjoint.
LABEL_SHIFT_MIN = 0.25
LABEL_SKEW_MIN = 0.15  # Above this, the labels of the present members explain the drift.
COVERED_FRACTION_MIN = 0.1  # Of a class's samples. With fewer, it is forgotten without a refit.
FORGOTTEN_LOSS = 8.0  # In nats.
# Added for such a class even after a refit. Its few samples are known by heart, and prove little.
THIN_CLASS_LOSS = 1.0


class Leader:
    """Applies the rules in the module docstring. Its methods raise `ValueError` for absurd sums.

    Args:
        own: The leader's fitted samples.
        sums: Those of the first exchange.
        quorum: The members that have trained lately.
        has_drift: See `Census`.
        has_bias: See `Solver`, also for `relative_gain_min` and `exchanges`.
    """

    def __init__(
        self,
        own: Part,
        sums: bytes,
        quorum: Quorum,
        *,
        has_drift: bool,
        has_bias: bool,
        relative_gain_min: float,
        exchanges: int = 1,
    ) -> None:
        self._own = own
        self._has_bias = has_bias
        self._exchanges = exchanges
        self._relative_gain_min = relative_gain_min
        self._memory, totals = Memory.take_from(Sums.unpack(sums), classes=own.logits.shape[1])
        self._first = first = self._unpack(totals.pack())
        present = Quorum(round(first.members))
        if self._memory.is_released:
            quorum = present
        known = self._memory.census
        self._is_short = known is not None and _accounts_for_missing(known, first, quorum)
        self._census = Census(weights=first.weights, members=present.members, has_drift=has_drift)
        if known is not None and self._is_short:
            self._census = known
        self._weights = np.maximum((known or self._census).weights, first.weights)
        self._owes_census = self._memory.is_released  # Even if the refit ends at once.
        self._factors = np.ones_like(first.weights)
        self._solver: Solver | None = None  # None until the sums have the weights of the census.
        if not self._is_short:
            self._solver = self._make_solver(first, quorum)
        elif self._lacks_inputs:
            self._solver = self._make_solver(first, Quorum(2 * self._census.members))
        elif first.weights.all() and first.held_out_weights.all():
            self._factors = self._weights / first.weights
        else:
            self._solver = self._make_solver(first, present)

    def ask(self) -> bytes:
        """Return the next question, or nothing if the refit is over."""
        change = np.zeros_like(self._first.gradient)
        if self._solver is not None:
            if packed := self._solver.ask():
                change = unpack_coarse(packed)
            elif not self._owes_census:
                return b""
        self._owes_census = False
        return Question(change=change, factors=self._factors, census=self._census).pack()

    def update(self, sums: bytes) -> None:
        """Take the answer to the last question."""
        totals = self._unpack(sums)
        if self._solver is not None:
            self._solver.update(totals)
            return
        self._exchanges += 1
        first = self._first
        totals = replace(totals, class_sums=first.class_sums * self._factors)
        self._solver = self._make_solver(totals, Quorum(round(first.members)))

    def conclude(self) -> tuple[RefitReport, Floats | None]:
        """See `Solver`. With `EARLIER_IS_BETTER`, a change is for members without a kept model."""
        assert self._solver is not None, "the last question is answered"
        report, change = self._solver.conclude()
        if self._is_kept_model_better(report, self._solver):
            report = replace(report, outcome=RefitOutcome.EARLIER_IS_BETTER)
        return report, change

    def _is_kept_model_better(self, report: RefitReport, solver: Solver) -> bool:
        if (scores := self._memory.scores) is None:
            return False
        if report.outcome.lacks_sums:
            if not (self._is_short or self._uncovered_share):
                return False
            return scores.means(self._weights)[0] < self._estimate_loss_without_refit()
        new_loss = report.loss_after / LOSS_UNITS
        if self._is_short:
            doubt = self._uncovered_share * THIN_CLASS_LOSS
            return scores.means(self._weights)[0] < new_loss + doubt
        if scores.weights.sum() < COMPARED_SHARE_MIN * self._first.held_out_weights.sum():
            return False
        kept = Quality(*scores.means(self._first.weights))
        return is_earlier_better(kept, Quality(new_loss, solver.accuracy))

    def _estimate_loss_without_refit(self) -> float:
        first = self._first
        loss = first.held_out_loss / (float(first.held_out_weights.sum()) or 1.0)
        if self._lacks_inputs:
            share = self._missing_share
            return (1 - share) * loss + share * math.log(len(first.weights))
        return (1 - self._uncovered_share) * loss + self._uncovered_share * FORGOTTEN_LOSS

    @property
    def _uncovered_share(self) -> float:
        is_uncovered = self._first.weights < COVERED_FRACTION_MIN * self._weights
        return float(self._weights[is_uncovered].sum() / self._weights.sum())

    @property
    def _missing_share(self) -> float:
        return _missing_share(self._census, self._first)

    @property
    def _lacks_inputs(self) -> bool:
        if not (self._is_short and self._census.has_drift and self._memory.misses_members):
            return False
        shift = self._census.distance_to(self._first.weights)
        has_skew = self._memory.label_skew > LABEL_SKEW_MIN
        return not has_skew and shift < LABEL_SHIFT_MIN * self._missing_share

    def _make_solver(self, first: Totals, quorum: Quorum) -> Solver:
        return Solver(
            self._own,
            first,
            quorum,
            has_bias=self._has_bias,
            relative_gain_min=self._relative_gain_min,
            exchanges=self._exchanges,
        )

    def _unpack(self, sums: bytes) -> Totals:
        own = self._own
        return Totals.unpack(sums, features=own.features.shape[1], classes=own.logits.shape[1])


def _accounts_for_missing(census: Census, first: Totals, quorum: Quorum) -> bool:
    """Return False if nobody is missing, or if a member is missing that was never counted."""
    if not quorum.is_met(census.members, float(census.weights.sum())):
        return False
    if not quorum.is_met(round(first.members), float(first.weights.sum())):
        return True
    is_smaller = round(first.members) < census.members
    return is_smaller and _missing_share(census, first) >= MISSING_SHARE_MIN


def _missing_share(census: Census, first: Totals) -> float:
    return max(0.0, 1 - float(first.weights.sum()) / (float(census.weights.sum()) or 1.0))
