"""A training loop's part in a planned run: keep pace, and make collective calls.

The node decides when the loop must wait, and what a call returns; see `protocols.rounds`. In a
distributed job, all ranks call these methods at the same step.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from hashlib import sha256

from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.ipc.calls import (
    ApplyArrived,
    AwaitRefit,
    CallMean,
    ReportSteps,
    ShareGradient,
    StateDigest,
)
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.loop.link.returning import describe_catching_up
from p2pnode.loop.link.waiting import Waiting
from p2pnode.loop.outcome import Outcome, OutcomeReason
from p2pnode.notices import notify, printable
from p2pnode.protocols.api.effects import GradientsGathered, MeanReturned
from p2pnode.protocols.api.gradients import StepKind
from p2pnode.protocols.api.refit import RefitObstacle
from p2pnode.protocols.rounds.planned.progress import CALL_DIGEST_BYTES, MEAN_VALUES_MAX
from p2pnode.protocols.wire.quoting import list_names

# The node learns the loop's step count after this time, or after that many steps.
REPORT_S = 0.02
REPORT_STEPS_MAX = 10
REPORTS_PER_PLAN_MIN = 400
# The members compare their shared models at most this often. The pauses add up to a minute.
COMPARISONS_MAX = 12
FIRST_PAUSE_S = 0.015
# After a refit that keeps no layer, twice as many calls go without one, up to this number.
REFIT_PAUSE_MAX = 8
UNLINKED_S_MAX = 90.0  # Longer than any pause between two dials.
LINK_CHECK_S = 5.0
_NO_RESULT = MeanReturned(values=(), callers=1, is_unanimous=True, unmatched=())
_COPY_BEST = "if the script saves its best weights now, copy that file from another member"
RESULT_REPEATED = with_hints(
    "mean() returns what the members got at this step before, but the model may have other weights",
    "ignore this if the script restores its best score after a restart, or saves nothing now",
    _COPY_BEST,
)
RESULT_UNKNOWN = with_hints(
    "mean() returns NaN, because the members' result for this step is no longer known", _COPY_BEST
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """Whether all members have passed the same values, and their unweighted mean."""

    is_unanimous: bool
    mean: tuple[float, ...]


class PlannedRun:
    """Paces a loop whose plan is `plan` steps.

    Attributes:
        has_unequal_means: True on rank 0 once two means have covered different numbers of members.
    """

    def __init__(self, loop: LoopModel, waiting: Waiting, plan: int) -> None:
        self.plan = plan
        self.has_unequal_means = False
        self._loop = loop
        self._waiting = waiting
        self._report_steps = min(REPORT_STEPS_MAX, plan // REPORTS_PER_PLAN_MIN)
        self._reported_steps = loop.steps
        self._reported_at = 0.0
        self._warnings: set[str] = set()
        self._refit_pause = 0
        self._calls_until_refit = 0
        self._is_level = False  # Whether its last step has counted.

    def report_if_due(self) -> None:
        """Tell the node of the latest steps."""
        steps = self._loop.steps
        is_report_due = (
            steps - self._reported_steps >= self._report_steps
            or steps == self.plan
            or time.monotonic() >= self._reported_at + REPORT_S
        )
        if is_report_due and (node := self._waiting.node) is not None:
            self._report(node)

    def is_ahead(self, node: NodeProcess) -> bool:
        """Return True if the loop must wait for other members, or for their updates."""
        steps = self._loop.steps
        if steps > self.plan:
            self.warn_once(
                f"the loop has exceeded its plan of {self.plan:,} steps, so its steps count only "
                "until another member finishes",
                "pass the number of all calls of step() as steps=",
            )
        is_level = steps >= node.pace.first_step
        if self._is_level and not is_level and not node.pace.has_run_ended:
            notify(describe_catching_up(steps, node.pace.first_step))
        self._is_level = is_level
        is_ahead = steps >= node.pace.steps_max and not node.pace.has_run_ended
        if is_ahead and steps != self._reported_steps:
            self._report(node)
        return is_ahead

    def _pause(self, seconds: float) -> None:
        resume_at = time.monotonic() + seconds
        self._waiting.until(lambda: time.monotonic() >= resume_at)

    def _report(self, node: NodeProcess) -> None:
        self._reported_steps = self._loop.steps
        self._reported_at = time.monotonic()
        node.submit(ReportSteps(self._loop.steps))

    def mean(
        self,
        layout: str,
        values: Sequence[float],
        weight: float,
        *,
        unknown: list[float],
    ) -> list[float]:
        """Return the weighted mean of the members' values, or nothing if none had any weight.

        A repeated call whose result is no longer known returns `unknown`.
        """

        def call_in_parts(node: NodeProcess) -> list[float]:
            result: list[float] = []
            for first in range(0, len(values), MEAN_VALUES_MAX):
                part = tuple(values[first : first + MEAN_VALUES_MAX])
                call = CallMean(f"{layout} {first}", weight, part)
                returned = self._call(node, call)
                if not returned.callers:
                    self.warn_once(RESULT_UNKNOWN if math.isnan(unknown[0]) else RESULT_REPEATED)
                    return unknown
                if returned.is_repeated:
                    self.warn_once(RESULT_REPEATED)
                if returned.values and returned.other_callers and not returned.unmatched:
                    self._warn_of_unequal_means(returned)
                result += returned.values
            return result if len(result) == len(values) else []

        return self._waiting.with_node(call_in_parts, list[float])

    def _warn_of_unequal_means(self, returned: MeanReturned) -> None:
        fewer, more = sorted((returned.callers, returned.other_callers))
        is_partial = returned.callers == fewer
        if is_partial or not self.has_unequal_means:
            subject = "this mean covers" if is_partial else "an earlier mean covered"
            self.warn_once(
                with_hints(
                    f"{subject} only {fewer} of {more} members, so it is not comparable: a score "
                    "can rise while the model forgets a site",
                    "to wait for all instead, pass the number of sites as min_members",
                )
            )
        self.has_unequal_means = True

    def agree_on_model(
        self, load_model: Callable[[bool], bytes], has_layer: Callable[[], bool]
    ) -> None:
        """Wait for the other members, until all have loaded the same shared model.

        Each loads the model before it states its digest, because the first to get the result may
        publish at once. Digests differ only if something else than the callers' updates is in
        transit, such as running statistics or a daemon's update.

        Args:
            load_model: Takes whether other members have come. It loads the shared model, and
                returns what identifies that model on rank 0.
            has_layer: Returns True on rank 0 if that model has a fitted last layer.
        """
        with_node = self._waiting.with_node
        self._calls_until_refit -= 1
        wants_refit = self._calls_until_refit < 0 or self._loop.steps >= self.plan
        for attempt in range(COMPARISONS_MAX):
            arrive = partial(self._arrive, wants_refit=wants_refit)
            arrival: MeanReturned = with_node(arrive, MeanReturned)
            model = load_model(arrival.callers > 1)
            if arrival.is_open:
                is_same = with_node(
                    partial(self._compare_model, model=model, attempt=attempt), bool
                )
            else:  # The members have made this call earlier.
                is_same = arrival.is_unanimous
            if is_same:
                break
        if has_layer():
            self._refit_pause = 0
            self._calls_until_refit = 0
        elif wants_refit:
            self._calls_until_refit = self._refit_pause
            self._refit_pause = min(REFIT_PAUSE_MAX, max(1, 2 * self._refit_pause))

    def _arrive(self, node: NodeProcess, *, wants_refit: bool) -> MeanReturned:
        arrival = self._ask(node, StateDigest("model"))
        may_lead = self._loop.refit_source.obstacle is RefitObstacle.NONE
        may_lead |= bool(self._loop.averages.names)
        if wants_refit and may_lead and arrival.is_open and arrival.callers > 1:
            self._waiting.for_members(node.submit(AwaitRefit()).done)
        apply_arrived(node, self._waiting)
        return arrival

    def _compare_model(self, node: NodeProcess, *, model: bytes, attempt: int) -> bool:
        if self._call(node, StateDigest("model", _digest(model))).is_unanimous:
            return True
        if attempt + 1 < COMPARISONS_MAX:
            self._pause(FIRST_PAUSE_S * 2**attempt)
        else:
            self.warn_once("updates are still in transit, so members evaluate different models")
        return False

    def compare(self, layout: str, values: Sequence[float]) -> Comparison:
        """Compare values with the members that make this call too.

        A repeated result does not cover these values. So it counts as a call that nobody else has
        made, and so does an unknown result.
        """

        def ask(node: NodeProcess) -> Comparison:
            result = self._ask(node, CallMean(layout, 1.0, tuple(values)))
            if result.is_repeated or not result.values:
                return Comparison(is_unanimous=True, mean=tuple(values))
            return Comparison(is_unanimous=result.is_unanimous, mean=result.values)

        return self._waiting.with_node(ask, Comparison)

    def compare_loaded_weights(self, outcome: Outcome) -> None:
        """After the end, warn if other members' scripts have loaded other weights than this one."""

        def compare(node: NodeProcess) -> None:
            if not outcome.is_final or outcome.reason is not OutcomeReason.LOADED:
                return
            result = self._call(node, StateDigest("loaded", _digest(outcome.digest.encode())))
            if not result.callers:
                self.warn_once(
                    "this member has missed the end, so the weights that its script has loaded "
                    "may differ from the others'",
                    "compare the digests in their last lines",
                )
            elif not result.is_unanimous:
                self.warn_once(
                    "members have loaded different weights after their last step",
                    "have the script choose its best weights by swarm.mean(), and restore them "
                    "after a restart",
                )

        self._waiting.with_node(compare, None)

    def _call(self, node: NodeProcess, call: CallMean | StateDigest) -> MeanReturned:
        """Like `_ask`, and warn of members that did not contribute."""
        result = self._ask(node, call)
        if result.unmatched:
            self.warn_once(
                f"{printable(list_names(result.unmatched))} made no matching call of epoch(), "
                "mean() or shared(wait=True), so members may save different models",
                "train for the same number of epochs at all sites",
                "make the same calls at all sites, with values of the same shapes",
            )
        if result.non_finite:
            self.warn_once(
                f"{printable(list_names(result.non_finite))} passed NaN or infinity to mean(), "
                "which leaves such values out"
            )
        return result

    def _ask(self, node: NodeProcess, call: CallMean | StateDigest) -> MeanReturned:
        if self._loop.steps != self._reported_steps:  # A report would end an open call.
            self._report(node)
        answer = node.submit(call)
        self._waiting.for_members(answer.done)
        if not node.is_running or answer.exception() is not None:  # The node has reported that.
            return _NO_RESULT
        return answer.result()

    def gather(self, node: NodeProcess, call: ShareGradient) -> GradientsGathered:
        """Send a gradient, and wait for those of the other members.

        Raises:
            ConfigError: An awaited member is online, but there is no link to it.
        """
        self._reported_steps = call.step
        answer = node.submit(call)
        links = _LinkWatch(node)
        self._waiting.for_members(lambda: answer.done() or links.check())
        if not node.is_running or answer.exception() is not None:  # The node has reported that.
            return GradientsGathered(StepKind.OWN)
        return answer.result()

    def warn_once(self, warning: str, *hints: str) -> None:
        """Print a warning, unless it was printed before."""
        if warning not in self._warnings:
            self._warnings.add(warning)
            notify(f"warning: {warning}", *hints)


class _LinkWatch:
    """Gradients are never passed on, so a wait for a member without a link would never end."""

    def __init__(self, node: NodeProcess) -> None:
        self._node = node
        self._check_at = time.monotonic() + LINK_CHECK_S
        self._checks_without_link = Counter[str]()  # By name. Links may come and go.

    def check(self) -> bool:
        """Return False, or raise `ConfigError` if a link has been missing for long."""
        now = time.monotonic()
        if now < self._check_at or (progress := self._node.read_progress()) is None:
            return False
        self._check_at = now + LINK_CHECK_S
        checks = self._checks_without_link
        checks.update(
            member.name
            for member in progress.members
            if (wait := member.wait) and wait.silent_since is None and not wait.is_linked
        )
        if names := [name for name in checks if checks[name] * LINK_CHECK_S >= UNLINKED_S_MAX]:
            raise ConfigError(
                "share_gradients=True needs a link between all members, but this one has none "
                f"to {printable(list_names(names))}",
                "open a port at one of the sites, or use a relay (`p2pnode doctor` checks that)",
                "use at most ten members, counting those that only evaluate",
                "leave out share_gradients at all sites",
                code=ErrorCode.NOT_CONNECTED,
                subject="share_gradients",
            )
        return False


def _digest(data: bytes) -> bytes:
    return sha256(data).digest()[:CALL_DIGEST_BYTES]


def apply_arrived(node: NodeProcess, waiting: Waiting) -> None:
    """Wait until the shared model has every update that the node has received."""
    waiting.until(node.submit(ApplyArrived()).done)
