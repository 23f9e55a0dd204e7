"""Find out by experiment whether some peers' updates undo what this node learns.

That is a training *conflict*, which is unrelated to the ledger's conflicting histories. A *period*
is a group of rounds over which the training loss is averaged; see `evidence`.

Once the training loss has stalled, a node may run a *trial*: for two periods, it holds back the
updates of the peers that point away from its own. If all peers are suspects, the node also stops
publishing. Nothing is lost if the trial finds no conflict, because the updates are then applied
after all.

**With validation data**, a trial starts only if the shared model seems to be worse than this
node's. There is a conflict if the training loss falls faster in the trial, and the shared model is
then significantly worse. No trial is needed if the shared model stays far worse and is not catching
up: on an easy task, each round repairs the local model, so its loss shows nothing.

**Without validation data**, a trial starts only if the training loss is still high, and has not
just leapt up. If the loss falls faster, and not just because the model adapts to the local class
frequencies, the user is warned. There is a conflict if the loss also *relapses* when the updates
are back. This rules out other causes: if a decaying learning rate had lowered the loss, it would
stay low.

**While drift is corrected**, the local model stays near the shared model, and opposed updates fade.
A conflict then shows in the control variates. The suspects are the peers whose variates point away
from this node's. A trial starts only if a step along its variate does more than adapt the shared
model to the local class frequencies. Without validation data, the variate must also exceed noise
and be steep enough for a large benefit, which then needs no relapse.

The thresholds are explained in docs/design/learning.md.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from p2pnode.protocols.api.jobs import Figures, Measure
from p2pnode.protocols.sparse.drift import DriftCorrection
from p2pnode.protocols.sparse.evidence import (
    Baseline,
    Evidence,
    LossComparison,
    LossHistory,
    Period,
    period_steps,
)
from p2pnode.protocols.sparse.model import Exclusion, SparseModel
from p2pnode.protocols.sparse.similarity import Similarities, find_suspects
from p2pnode.protocols.wire.identity import PeerId

# Harm on validation data, as a fraction of this node's own model's progress.
SUSPICIOUS_HARM = 0.05
HARM_MIN = 0.08
SEVERE_HARM = 0.2
PERSISTENT_CHECKS = 4  # Harm is persistent after this many failed checks in a row.
CATCH_UP_SHARE = 1 / 3  # The shared model is catching up if it has closed this much of its gap.

# Differences of the training loss, as fractions of the untrained loss.
STALLED_TREND = 0.04
BENEFIT_MIN = 0.02
LARGE_BENEFIT = 0.1
SETBACK_MIN = 0.04  # An earlier model counts as better if its loss was this much lower.
# Below these losses, a trial is not worth its steps.
LOSS_MIN = 0.06
UNVALIDATED_LOSS_MIN = 0.25
UNEXPLAINED_LOSS_MIN = 0.4  # With a variate whose effect on the outputs cannot be measured.
# Stands in for the untrained loss of a node that started from a trained model. Cross-entropy and
# the squared error of normalized targets start near it or higher.
USUAL_UNTRAINED_LOSS = 1.5
RELAPSE_SHARE_MIN = 1 / 3  # A fraction of the trial's benefit.

# Peers with a lower cosine are suspects. A false trial costs more without validation data.
SUSPECT_COSINE = 0.1
UNVALIDATED_SUSPECT_COSINE = -0.1

# The variate's effect in a round, relative to the local progress. Noise gives about 0.4.
VARIATE_SIZE_MIN = 0.6
# What a step along it must gain on validation data beyond an offset: as a fraction of the untrained
# loss, and of its whole gain. Either pair suffices. Wrong labels gave (0.06, 1), or (0.12, 0.6) if
# they were skewed too. Skew alone gave up to (0.12, 0.3), and other facts up to (0.04, 0.7).
CONFLICTING_GAINS = ((0.01, 0.75), (0.08, 0.5))

TRIAL_PERIODS = 2
TRIAL_BACKOFF = 2  # After a trial without a result, the step count must grow by this factor.
BEST_MODEL_PERIODS = 8  # An older model is replaced, even by a worse one.


@dataclass(frozen=True, slots=True, kw_only=True)
class HarmFinding:
    """The result of a trial that has found harm.

    Attributes:
        exclusion: Holds back the suspects' updates. The caller takes it over.
        figures: The evidence.
        is_with_all: True if every publishing peer is a suspect.
    """

    exclusion: Exclusion
    figures: Figures
    is_with_all: bool


@dataclass(slots=True, kw_only=True)
class _Trial:
    """A running trial. `start` is the local model at its start, if there is no validation data."""

    exclusion: Exclusion
    is_with_all: bool
    baseline: Baseline
    start: Callable[[], Tensor] | None
    was_corrected: bool
    periods: int = 0


@dataclass(slots=True, kw_only=True)
class _Followup:
    """The time after a trial that has lowered the training loss from `before` to `without`."""

    suspects: list[PeerId]
    is_with_all: bool
    before: Period
    without: Period
    periods: int = 0


@dataclass(slots=True)
class _BestModel:
    parameters: Callable[[], Tensor]
    loss: float
    periods: int = 0


def _seems_worse(comparison: LossComparison) -> bool:
    is_worse = comparison.estimated_loss_of_progress > SUSPICIOUS_HARM
    return is_worse and not comparison.is_due_to_offset


class ConflictDetector:
    """Applies the rules in the module docstring.

    Attributes:
        warning: Evidence that the shared model is worse than this node's own model, which is too
            weak or too ambiguous for a `HarmFinding`.
        untrained_loss: The training loss of the initial weights, if this node has seen it.
        correction: The correction of drift, while there is one.
    """

    def __init__(self, model: SparseModel, evidence: Evidence, similarities: Similarities) -> None:
        self.warning: Figures | None = None
        self.untrained_loss: float | None = None
        self.correction: DriftCorrection | None = None
        self._model = model
        self._evidence = evidence
        self._similarities = similarities
        self._history = LossHistory()
        self._latest: Period | None = None
        self._trial: _Trial | None = None
        self._followup: _Followup | None = None
        self._best: _BestModel | None = None
        self._steps = 0
        self._first_check_step = 0
        self._first_trial_step = 0
        self._failed_checks: deque[LossComparison] = deque(maxlen=PERSISTENT_CHECKS)

    @property
    def is_alone(self) -> bool:
        """True during a trial without any peer."""
        return self._trial is not None and self._trial.is_with_all

    def add_round(self, loss: float, *, steps: int, total_steps: int) -> HarmFinding | None:
        """Record the mean training loss of a round with this many steps.

        This may evaluate models.
        """
        self._steps = total_steps
        period = self._history.add(loss, steps=steps, total_steps=total_steps)
        if period is None:
            return None
        self._latest = period
        cosines = self._similarities.take_recent()
        self._keep_if_best(period)
        if self._trial is not None:
            return self._continue_trial(self._trial, period)
        if self._followup is not None:
            return self._follow_up(self._followup, period)
        return self._look_for_conflict(cosines, steps)

    def better_model(self) -> Tensor | None:
        """Return a recent model whose training loss was clearly lower than the local model's."""
        best = self._best
        latest = self._latest
        if best is None or latest is None:
            return None
        has_setback = latest.loss - best.loss > SETBACK_MIN * self._loss_scale(latest.loss)
        return best.parameters() if has_setback else None

    def forget_best_model(self) -> None:
        """Free the model that `better_model` would return."""
        self._best = None

    def cancel(self) -> None:
        """End a trial without a result, and apply the updates that it has held back."""
        self._followup = None
        if self._trial is not None:
            self._model.include(self._trial.exclusion)
            self._trial = None
            self._history = LossHistory()
            self._first_trial_step = TRIAL_BACKOFF * self._steps

    def reset(self, *, until_step: int = 0) -> None:
        """Discard all measurements of the model, and start no trial before `until_step`."""
        self.cancel()
        self.warning = None
        self._history = LossHistory()
        self._best = None
        self._failed_checks.clear()
        self._first_check_step = max(self._first_check_step, until_step)

    def _keep_if_best(self, period: Period) -> None:
        best = self._best
        if not self._similarities.has_peers:
            return  # A node without peers needs no copy of its model.
        if best is None or period.loss < best.loss or best.periods >= BEST_MODEL_PERIODS:
            best = self._best = None  # Free its memory first.
            self._best = _BestModel(self._model.remember(), period.loss)
        else:
            best.periods += 1

    def _look_for_conflict(
        self, cosines: dict[PeerId, float], round_steps: int
    ) -> HarmFinding | None:
        suspects, is_with_all = self._find_suspects(cosines)
        if self._evidence.can_compare and self.correction is not None:
            self._clear_checks()  # The local model is too near the shared model for a check.
        elif self._evidence.can_compare:
            comparison = self._check_if_needed(suspects)
            if not suspects or comparison is None or not _seems_worse(comparison):
                return None
            if self._is_harm_severe_and_lasting():
                exclusion = self._exclude(suspects)
                return HarmFinding(
                    exclusion=exclusion, figures=comparison.figures, is_with_all=is_with_all
                )
        if suspects:
            self._consider_trial(suspects, is_with_all=is_with_all, round_steps=round_steps)
        return None

    def _find_suspects(self, cosines: dict[PeerId, float]) -> tuple[list[PeerId], bool]:
        """Return the suspects, and whether all peers are among them."""
        if self._steps < self._first_check_step:
            return [], False
        if self.correction is not None:
            of_variates = self.correction.cosines()
            cosines = {peer: of_variates.get(peer, cosine) for peer, cosine in cosines.items()}
        cosine_max = SUSPECT_COSINE if self._evidence.can_compare else UNVALIDATED_SUSPECT_COSINE
        suspects = find_suspects(cosines, cosine_max)
        return suspects, len(suspects) == len(cosines)

    def _check_if_needed(self, suspects: list[PeerId]) -> LossComparison | None:
        is_needed = bool(suspects or self._failed_checks)
        return self._check() if is_needed and self._evidence.is_affordable else None

    def _consider_trial(
        self, suspects: list[PeerId], *, is_with_all: bool, round_steps: int
    ) -> None:
        # New data raises the loss, which looks like a stall within a baseline's two periods.
        if all(self._similarities.has_arrived_within(peer, periods=2) for peer in suspects):
            return
        baseline = self._history.baseline
        if baseline is None or not self._is_trial_worthwhile(baseline):
            return
        if self.correction is not None:
            variate = self.correction.variate
            if not self._shows_conflict(variate, round_steps, baseline.period):
                return
        self._trial = _Trial(
            exclusion=self._exclude(suspects, is_shown=True),
            is_with_all=is_with_all,
            baseline=baseline,
            start=None if self._evidence.can_compare else self._model.remember(),
            was_corrected=self.correction is not None,
        )

    def _exclude(self, suspects: list[PeerId], *, is_shown: bool = False) -> Exclusion:
        if self.correction is not None:
            self.correction.variate.zero_()  # It would stand in for the suspects.
        return self._model.exclude(suspects, is_shown=is_shown)

    def _shows_conflict(self, variate: Tensor, round_steps: int, period: Period) -> bool:
        """Return True if a step along the variate does more than adapt to the class frequencies."""
        if not self._evidence.is_affordable:
            return False
        if self._evidence.can_compare:
            return self._gains_beyond_offset(variate)
        progress, _ = self._model.estimate_distances()
        exceeds_noise = round_steps * float(variate.norm()) >= VARIATE_SIZE_MIN * progress
        if not exceeds_noise or not self._could_benefit(period):
            return False
        shared = self._model.applied_parameters()
        is_offset = self._evidence.differ_by_offset(shared, shared + variate)
        if is_offset is None:
            return period.loss > UNEXPLAINED_LOSS_MIN * self._loss_scale(period.loss)
        return not is_offset

    def _could_benefit(self, period: Period) -> bool:
        """Return False if even a steady descent along the variate would gain little in a period."""
        descent = self._evidence.cancelled_descent()
        needed = LARGE_BENEFIT * self._loss_scale(period.loss) / period_steps(self._steps)
        return descent is None or descent > needed

    def _gains_beyond_offset(self, variate: Tensor) -> bool:
        shared = self._model.applied_parameters()
        comparison = self._evidence.compare(shared + variate, shared)
        if comparison is None:
            return False
        gain = comparison.shared_loss - comparison.own_loss
        remainder = comparison.adjusted_loss - comparison.own_loss
        return any(
            remainder > max(of_loss * abs(comparison.untrained_loss), of_gain * gain)
            for of_loss, of_gain in CONFLICTING_GAINS
        )

    def _is_harm_severe_and_lasting(self) -> bool:
        checks = self._failed_checks
        if len(checks) < PERSISTENT_CHECKS or any(check.harm < SEVERE_HARM for check in checks):
            return False
        first, *_, last = checks
        improvement = first.adjusted_loss - last.adjusted_loss
        return not improvement > CATCH_UP_SHARE * (first.adjusted_loss - first.own_loss)

    def _is_trial_worthwhile(self, baseline: Baseline) -> bool:
        loss = baseline.period.loss
        scale = self._loss_scale(loss)
        loss_min = LOSS_MIN if self._evidence.can_compare else UNVALIDATED_LOSS_MIN
        if 0 <= loss <= loss_min * scale:  # A negative loss has no known floor.
            return False
        if not self._evidence.can_compare and baseline.rise > LARGE_BENEFIT * scale:
            return False  # If this is a spike, its end would pass for the trial's benefit.
        has_stalled = baseline.trend < STALLED_TREND * scale
        return has_stalled and self._steps >= self._first_trial_step

    def _check(self) -> LossComparison | None:
        """Compare the shared model with the local model, and update `warning`."""
        comparison = self._evidence.compare(
            self._model.local_parameters(), self._model.shared_parameters()
        )
        if comparison is None or comparison.harm < HARM_MIN:
            self._clear_checks()
        else:
            self._failed_checks.append(comparison)
            if len(self._failed_checks) == PERSISTENT_CHECKS:
                self.warning = comparison.figures
        return comparison

    def _clear_checks(self) -> None:
        self._failed_checks.clear()
        self.warning = None

    def _continue_trial(self, trial: _Trial, period: Period) -> HarmFinding | None:
        trial.periods += 1
        before = trial.baseline.period
        has_benefited = trial.baseline.benefit(period) > BENEFIT_MIN * self._loss_scale(before.loss)
        if has_benefited and trial.start is None:
            comparison = self._check()
            if comparison is not None and comparison.harm >= HARM_MIN:
                return self._conclude(trial, comparison.figures)
        if trial.periods < TRIAL_PERIODS:
            return None

        is_suspected = (
            has_benefited
            and trial.start is not None
            and not self._evidence.differ_by_offset(trial.start(), self._model.local_parameters())
        )
        figures = Figures(Measure.TRAINING_LOSS, own=period.loss, shared=before.loss)
        large = max(LARGE_BENEFIT, self._evidence.memorization) * self._loss_scale(before.loss)
        if is_suspected and trial.was_corrected and trial.baseline.benefit(period) > large:
            return self._conclude(trial, figures)
        self.cancel()
        if is_suspected:
            self.warning = figures
            self._followup = _Followup(
                suspects=list(trial.exclusion.members),
                is_with_all=trial.is_with_all,
                before=before,
                without=period,
            )
        return None

    def _conclude(self, trial: _Trial, figures: Figures) -> HarmFinding:
        self._trial = None
        return HarmFinding(
            exclusion=trial.exclusion, figures=figures, is_with_all=trial.is_with_all
        )

    def _follow_up(self, followup: _Followup, period: Period) -> HarmFinding | None:
        followup.periods += 1
        # The held-back updates have arrived all at once, which raises the loss for a while.
        if followup.periods < TRIAL_PERIODS and period.exceeds(followup.before) <= 0:
            return None
        self._followup = None
        without = followup.without
        if period.loss <= without.loss:
            self.warning = None
        scale = self._loss_scale(followup.before.loss)
        drop = followup.before.loss - without.loss
        has_relapsed = period.exceeds(without) > RELAPSE_SHARE_MIN * drop
        if not has_relapsed or drop < self._evidence.memorization * scale:
            return None
        return HarmFinding(
            exclusion=self._exclude(followup.suspects),
            figures=Figures(Measure.TRAINING_LOSS, own=without.loss, shared=period.loss),
            is_with_all=followup.is_with_all,
        )

    def _loss_scale(self, loss: float) -> float:
        """Return the untrained loss, or a substitute for it."""
        if self.untrained_loss is None or not math.isfinite(self.untrained_loss):
            return max(USUAL_UNTRAINED_LOSS, 2 * abs(loss))
        return max(abs(self.untrained_loss), abs(loss))
