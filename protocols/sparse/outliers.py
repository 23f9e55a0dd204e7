"""Ignore members whose updates do measured harm, or stay unusually large.

The usual cause is a member with wrong labels or a wrong learning rate; a malicious member looks the
same. Each node decides for itself. The ledger still holds every update, so it stays identical on
all nodes; only this node's own view of the model leaves some out.

Updates that come under suspicion are first *held back*: they enter the sum, but not the local
model. They are applied later if the suspicion is not confirmed. A member is then ignored for one of
two reasons:

1. **Training conflict.** A trial or repeated validation shows that the node does better without it;
   see `conflict`.
2. **Size.** The L2 norms of its updates stay above the limit of `size_limit`, and no check shows
   that they are harmless. Without validation data, size alone therefore suffices. The limit is
   lower for updates that are nearly the opposite of everyone else's.

A *case* tracks members that are held back or ignored together, and the number of cases is limited.

When it starts to ignore a member, the node returns to its best recent model. If it is in conflict
with all of its peers, it is the outlier itself. It is then *isolated*: it trains alone and stops
publishing. A node with validation data retries ignored members, with exponential backoff.

The thresholds are explained in docs/design/learning.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any

from torch import Tensor

from p2pnode.protocols.api.jobs import Figures, Ignored, Measure
from p2pnode.protocols.sparse.conflict import ConflictDetector, HarmFinding
from p2pnode.protocols.sparse.drift import DriftCorrection
from p2pnode.protocols.sparse.evidence import Evidence, LossComparison
from p2pnode.protocols.sparse.model import Exclusion, SparseModel
from p2pnode.protocols.sparse.similarity import Similarities
from p2pnode.protocols.sparse.size_limit import SIZE_FACTOR, SizeLimit
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, author_of

# Held-back updates that cost less than this fraction of the progress on validation data are
# harmless.
HARMLESS = 0.02
# The size at which opposite updates are held back, relative to the median of the other peers.
OPPOSITE_SIZE = 1.5
# Opposite updates are only slightly larger than usual, so minor harm is tolerated.
OPPOSITE_HARM_MIN = 0.005
RAISE_FACTOR = 2.0  # Minimum growth of a member's limit when its held-back updates are accepted.

# Schedule, in local optimizer steps.
UNTRAINED_AGE_MAX = 10  # After this many steps, the loss is still near that of the initial weights.
HOLD_STEPS = 30  # Between two checks of held-back updates.
# Even a learning rate that is 100 times too high helps a younger model, but it does lasting damage.
YOUNG_STEPS = 150
REVIEW_STEPS = 500  # For this long, large updates are still released if the limit catches up.
ADOPTION_GRACE_STEPS = 500  # Time for two models to blend after an adoption. Not tuned.
INITIAL_RETRY_DELAY = 500
MAX_RETRY_DELAY = 8000

WARMUP_GROWTH = 1.1  # Growth of this node's updates between two checks. Not tuned.
CHECKS_MAX = 12  # Updates that have done no harm in this many checks are applied.
CASES_MAX = 4  # Each takes twice the memory of the model.


class _Reason(Enum):
    CONFLICT = auto()
    LARGE_UPDATE = auto()
    LARGE_BACKLOG = auto()
    OPPOSITE = auto()


@dataclass(slots=True, eq=False, kw_only=True)
class _Case:
    """Members whose updates are kept out of the model for one reason.

    Attributes:
        exclusion: Holds their updates.
        next_step: The optimizer step of the next check.
        figures: The evidence for ignoring them, or None while they are only held back.
        review_until: Until this step, the case ends as soon as the updates are within the limit.
            Its first member is the one that is measured.
        own_size: The size of this node's own updates at the previous check.
    """

    exclusion: Exclusion
    reason: _Reason
    next_step: int = 0
    figures: Figures | None = None
    review_until: int = 0
    own_size: float = 0.0
    checks: int = 0
    retry_delay: int = INITIAL_RETRY_DELAY


class OutlierFilter:
    """Decides which members' updates a `SparseModel` leaves out.

    Args:
        model: The model to protect.
        evidence: Evaluates models on local data. None, as for a differentially private node, also
            rules out the use of the training loss, so that only the size limit remains.
        weight_of: Returns an author's averaging weight; see `outer_step`.

    Attributes:
        is_enabled: If False, no member is ever held back or ignored.

    Example:
        Once per round::

            outliers.screen(entries)
            model.add(*entries)
            loss = train()
            outliers.check(steps, loss, age=age)
            if not outliers.is_muted:
                model.publish(...)
    """

    def __init__(
        self,
        model: SparseModel,
        evidence: Evidence | None,
        weight_of: Callable[[PeerId], float],
    ) -> None:
        self.is_enabled = True
        self._model = model
        self._uses_losses = evidence is not None
        self._evidence = evidence or Evidence()
        self._sizes = SizeLimit(model, weight_of)
        self._similarities = Similarities(model)
        self._conflicts = ConflictDetector(model, self._evidence, self._similarities)
        self._cases: list[_Case] = []
        self._is_isolated = False  # Then there is exactly one case.
        self._is_screening = False
        self._has_ended_round = False
        self._steps = 0
        self._heard_at_step = 0  # When a peer's entries last arrived.

    @property
    def is_isolated(self) -> bool:
        """True if this node is the outlier, and ignores all other members."""
        return self._is_isolated

    @property
    def is_muted(self) -> bool:
        """True if this node must not publish, because it is isolated or in a trial without
        peers.
        """
        return self._is_isolated or self._conflicts.is_alone

    @property
    def ignored(self) -> Ignored | None:
        """The ignored members and the latest evidence against them, or None if there are none."""
        members: list[PeerId] = []
        figures = None
        for case in self._cases:
            if case.figures is not None:
                members += case.exclusion.members
                figures = case.figures
        if figures is None:
            return None
        return Ignored(tuple(sorted(members)), self._is_isolated, figures)

    @property
    def warning(self) -> Figures | None:
        """Evidence that the shared model is worse here, but too weak to ignore any member."""
        return self._conflicts.warning

    @property
    def is_holding_back(self) -> bool:
        """True if some updates are held back, until further steps decide about them."""
        return any(case.figures is None for case in self._cases)

    def begin_training(self, steps: int) -> None:
        """Start to limit the size of updates. Updates that arrived earlier are not checked.

        Args:
            steps: Total number of local optimizer steps so far.
        """
        self._steps = steps
        self._heard_at_step = steps
        self._is_screening = True

    def note_correction(self, correction: DriftCorrection | None) -> None:
        """Use the control variates as evidence from now on, if there are any; see `conflict`."""
        self._conflicts.correction = correction

    def screen(self, entries: Sequence[EntryRange]) -> None:
        """Hold back the authors of large changes. Call this before the entries are added."""
        by_author: dict[PeerId, list[EntryRange]] = defaultdict(list)
        for span in entries:
            if span.codes and author_of(span.log) != author_of(self._model.log):
                by_author[author_of(span.log)].append(span)
        if not (by_author and self.is_enabled):
            return
        self._heard_at_step = self._steps
        if not self._has_ended_round:
            self._sizes.measure_own_change()
        for author, spans in by_author.items():
            self._sizes.record(author, spans)
        for author, spans in by_author.items():
            if any(author in case.exclusion.members for case in self._cases):
                continue
            if self._is_isolated:
                self._model.extend_exclusion(self._cases[0].exclusion, [author])
            elif self._is_screening and (reason := self._find_reason(author, spans)):
                self._hold_back(author, reason)

    def check(self, steps: int, loss: float, *, age: int) -> None:
        """Take the decisions that are due after a round. This may evaluate and change the model.

        Args:
            steps: Total number of local optimizer steps so far.
            loss: The round's mean training loss.
            age: The number of steps that have trained the model, here or on other nodes.
        """
        if not self.is_enabled:
            return
        new_steps = steps - self._steps
        self._steps = steps
        self._follow_local_model()
        if new_steps <= 0:
            return
        # A loop on a busy machine may overrun its first round, whose loss is then far too low.
        # Without validation data, nothing would correct the decisions that follow from that.
        is_early = self._evidence.can_compare or new_steps <= 2 * UNTRAINED_AGE_MAX
        if not self._has_ended_round and age - new_steps <= UNTRAINED_AGE_MAX and is_early:
            self._conflicts.untrained_loss = loss
        self._has_ended_round = True
        self._sizes.measure_own_change()
        for case in list(self._cases):
            self._review(case)
        if self._uses_losses and not self._is_isolated:
            conflict = self._conflicts.add_round(loss, steps=new_steps, total_steps=steps)
            if conflict is not None:
                self._confirm(conflict)

    def finish(self) -> None:
        """Release or ignore all members that are held back, because no further steps follow."""
        self._conflicts.cancel()
        for case in list(self._cases):
            if case.figures is None:
                case.next_step = self._steps
                case.checks = CHECKS_MAX
                self._review(case)

    def free_memory(self) -> None:
        """Keep no earlier model to return to, unless a member is still held back."""
        if not self.is_holding_back:
            self._conflicts.forget_best_model()

    def release_harmless(self) -> None:
        """Apply the held-back updates that do no harm, because no steps follow for a while."""
        for case in list(self._cases):
            if case.figures is None and self._is_harmless(case):
                self._release(case)

    def suspend(self, steps: int) -> None:
        """Start no trial for a while, because the sum stems from a peer's checkpoint.

        A model from elsewhere loses local progress through no member's fault.

        Args:
            steps: Total number of local optimizer steps so far.
        """
        self._steps = steps
        self._conflicts.reset(until_step=steps + ADOPTION_GRACE_STEPS)
        self._follow_local_model()

    def forget_losses(self) -> None:
        """Compare no later loss with an earlier one, because the model computes it differently."""
        self._conflicts.reset()

    def prepare_for_new_sum(self, steps: int) -> None:
        """Like `suspend`, and leave at most one exclusion, as the model's `replace_sum` needs."""
        self.suspend(steps)
        self.finish()
        self._merge_cases(self._cases)

    def state_dict(self) -> Mapping[str, Any]:
        """Return JSON-serializable state for a checkpoint."""
        state: dict[str, Any] = {"own_size": self._sizes.own_size}
        ignored = self.ignored
        if ignored is None:
            return state
        figures = ignored.figures
        return state | {
            "ignored": [member.hex() for member in ignored.members],
            "is_isolated": ignored.is_isolated,
            "figures": [figures.measure.value, str(figures.own), str(figures.shared)],
        }

    def load_state_dict(self, state: Mapping[str, Any], local_parameters: Tensor) -> None:
        """Restore a checkpoint's ignored members, if it has any, and continue from its model.

        The usual reason for a restart is a corrected mistake, so they are retried after the first
        round. Members that were ignored only for the training loss are simply accepted again.

        Args:
            state: A value returned by `state_dict`.
            local_parameters: The flat local model from the same checkpoint.
        """
        self._sizes.own_size = state.get("own_size", 0.0)
        if "figures" not in state:
            return
        measure, own, shared = state["figures"]
        figures = Figures(Measure(measure), own=float(own), shared=float(shared))
        if figures.measure is Measure.TRAINING_LOSS:
            return
        members = [PeerId(bytes.fromhex(member)) for member in state["ignored"]]
        self._model.jump_to(local_parameters)
        exclusion = self._model.exclude(members)
        self._model.isolate()
        self._cases = [_Case(exclusion=exclusion, reason=_Reason.CONFLICT, figures=figures)]
        self._is_isolated = bool(state["is_isolated"])

    # Opening a case

    def _find_reason(self, author: PeerId, spans: Sequence[EntryRange]) -> _Reason | None:
        is_backlog = self._sizes.is_backlog(spans)
        if self._sizes.is_large(author):
            return _Reason.LARGE_BACKLOG if is_backlog else _Reason.LARGE_UPDATE
        if is_backlog and self._sizes.is_large_backlog(author, spans):
            return _Reason.LARGE_BACKLOG
        if self._similarities.is_opposite(author) and self._sizes.outweighs(author, OPPOSITE_SIZE):
            return _Reason.OPPOSITE
        return None

    def _hold_back(self, author: PeerId, reason: _Reason) -> None:
        self._make_room()
        if len(self._cases) >= CASES_MAX:
            return  # If so many updates are large, this node's own are probably small.
        self._conflicts.cancel()
        case = _Case(
            exclusion=self._model.exclude([author]),
            reason=reason,
            next_step=self._steps + HOLD_STEPS,
            own_size=self._sizes.own_size,
            review_until=0 if reason is _Reason.OPPOSITE else self._steps + REVIEW_STEPS,
        )
        self._cases.append(case)

    def _confirm(self, conflict: HarmFinding) -> None:
        self._make_room()
        conflict.exclusion.is_shown = False
        case = _Case(exclusion=conflict.exclusion, reason=_Reason.CONFLICT)
        self._cases.append(case)
        self._ignore(case, conflict.figures)
        if conflict.is_with_all:
            self._merge_cases(self._cases)
            self._is_isolated = True
            self._follow_local_model()

    def _make_room(self) -> None:
        if len(self._cases) >= CASES_MAX:
            self._merge_cases([case for case in self._cases if case.figures is not None])

    def _merge_cases(self, cases: Sequence[_Case]) -> None:
        """Merge cases into the last of them, which must have been decided."""
        if not cases:
            return
        *others, last = cases
        last.review_until = 0
        for case in others:
            self._model.merge_exclusions(case.exclusion, into=last.exclusion)
            self._cases.remove(case)

    # Deciding a case

    def _review(self, case: _Case) -> None:
        """Release the members of a case, or start to ignore them, if either is due."""
        if self._steps < case.review_until and self._is_within_limit(case):
            self._release(case)
        elif self._steps < case.next_step:
            return
        elif case.figures is not None:
            self._retry(case)
        elif case.reason is _Reason.OPPOSITE:
            self._check_opposite(case)
        else:
            self._check_large(case)

    def _check_large(self, case: _Case) -> None:
        case.checks += 1
        case.next_step = self._steps + HOLD_STEPS
        is_last_check = case.checks >= CHECKS_MAX
        # While this node's learning rate warms up, the limit may yet catch up.
        is_warming_up = self._sizes.own_size > WARMUP_GROWTH * case.own_size
        case.own_size = self._sizes.own_size
        if self._is_harmless(case):
            if self._steps >= YOUNG_STEPS or is_last_check:
                self._accept_size(case, max(RAISE_FACTOR, self._excess(case)))
        elif is_last_check or not is_warming_up:
            self._ignore(case, self._size_figures(case))

    def _check_opposite(self, case: _Case) -> None:
        """Held-back updates add up, so their effect becomes clearer with each check."""
        case.checks += 1
        case.next_step = self._steps + HOLD_STEPS
        comparison = self._compare(case)
        if comparison is None:
            local = self._model.local_parameters()
            if self._evidence.differ_by_offset(local, local + case.exclusion.change):
                self._accept_size(case, RAISE_FACTOR)
            else:
                self._ignore(case, self._size_figures(case))
        elif comparison.harm_by_loss > OPPOSITE_HARM_MIN:
            losses = Figures(Measure.VALIDATION_LOSS, comparison.own_loss, comparison.shared_loss)
            self._ignore(case, losses)
        elif case.checks >= CHECKS_MAX:
            self._accept_size(case, RAISE_FACTOR)

    def _retry(self, case: _Case) -> None:
        case.retry_delay = min(2 * case.retry_delay, MAX_RETRY_DELAY)
        case.next_step = self._steps + case.retry_delay
        if self._is_harmless(case):
            self._release(case)
        elif self._must_break_silence(case):
            local_parameters = self._model.local_parameters().clone()
            self._release(case)
            self._model.jump_to(local_parameters)

    def _must_break_silence(self, case: _Case) -> bool:
        """Two isolated members send each other nothing to retry, so the lower id resumes."""
        members = case.exclusion.members
        is_first_of_two = len(members) == 1 and author_of(self._model.log) < min(members)
        is_silent = self._steps - self._heard_at_step > INITIAL_RETRY_DELAY // 2
        return self._is_isolated and is_first_of_two and is_silent

    def _ignore(self, case: _Case, figures: Figures) -> None:
        """Record the evidence, and undo the recent damage."""
        case.figures = figures
        case.next_step = self._steps + case.retry_delay
        if (better := self._conflicts.better_model()) is not None:
            self._model.jump_to(better)
            case.review_until = 0  # This node's updates will grow with the repair, not a warm-up.
        self._conflicts.reset()

    def _accept_size(self, case: _Case, factor: float) -> None:
        for member in case.exclusion.members:
            self._sizes.raise_limit(member, factor)
        self._release(case)

    def _release(self, case: _Case) -> None:
        self._model.include(case.exclusion)
        self._cases.remove(case)
        self._is_isolated = False

    def _follow_local_model(self) -> None:
        """Use the local model as an isolated node's shared model."""
        if self._is_isolated:
            self._model.isolate()

    # Measurements

    def _compare(self, case: _Case) -> LossComparison | None:
        """Compare the local model with what it would be with the held-back updates."""
        if not self._evidence.can_compare:
            return None
        local = self._model.local_parameters()
        comparison = self._evidence.compare(local, local + case.exclusion.change)
        return comparison if comparison is not None and comparison.is_meaningful else None

    def _is_harmless(self, case: _Case) -> bool:
        """Other class frequencies may excuse a conflict, but not an update that is too large."""
        comparison = self._compare(case)
        if comparison is None:
            return False
        if case.figures is None or case.figures.measure is Measure.UPDATE_SIZE:
            comparison = replace(comparison, adjusted_loss=comparison.shared_loss)
        return comparison.estimated_loss_of_progress < HARMLESS

    def _is_within_limit(self, case: _Case) -> bool:
        """An ignored member is accepted only if the limit has grown, as it does in a warm-up."""
        if case.figures is not None and self._sizes.own_size < RAISE_FACTOR * case.own_size:
            return False
        author = next(iter(case.exclusion.members))
        return self._excess(case) <= 1 and not self._sizes.is_large(author)

    def _excess(self, case: _Case) -> float:
        """Return the size of one member's held-back updates, as a multiple of the limit."""
        author = next(iter(case.exclusion.members))
        return self._sizes.excess(
            author,
            case.exclusion.change,
            entries=self._model.count_excluded(case.exclusion),
            is_backlog=case.reason is _Reason.LARGE_BACKLOG,
        )

    def _size_figures(self, case: _Case) -> Figures:
        author = next(iter(case.exclusion.members))
        size = self._sizes.relative_size(author)
        if case.reason is _Reason.OPPOSITE:
            size = max(size, OPPOSITE_SIZE)  # As it was when the updates were first held back.
        else:
            size = max(size, SIZE_FACTOR * self._excess(case))
        return Figures(Measure.UPDATE_SIZE, own=1.0, shared=size)
