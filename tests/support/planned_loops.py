"""Nodes for `Swarm` in a planned run, with training loops that only count their steps."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import PrivacySpent, Terms
from p2pnode.protocols.api.model_state import OPEN_ENDED, Pace
from p2pnode.protocols.api.phases import Phase
from p2pnode.protocols.api.saved_state import EMPTY_SAVED_STATE, SavedState
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.rounds.planned.mode import ProgressSettings
from p2pnode.protocols.rounds.planned.status import MemberProgress, ProgressStatus
from p2pnode.protocols.sparse.sync_interval import earliest_step, latest_step
from p2pnode.protocols.wire.messages import RunKind
from tests.support.core import roster_of
from tests.support.fake_ledgers import TINY, LedgerNode
from tests.support.swarm import Swarm

POLL_S = 1 / 32
JOIN_S = 0.5
PLAN = 100
PATIENCE_S = 20.0
SPENT = PrivacySpent(history=(), epsilon=1.0, epsilon_max=1.0, delta=1e-5, is_over=True)


@dataclass(kw_only=True, eq=False)
class Loop(LedgerNode):
    """A member's script, and what has happened to it. It is named after its number.

    Attributes:
        total: The number of steps that it takes, if that differs from its plan.
        calls: Returns the calls of `mean` that follow a step.
        hangs_at: It takes no further step after this many, while its node keeps running.
        budget: Its privacy budget is spent after this many steps.
        published: The steps that its updates cover.
        counted: The steps that it has taken after the run's position.
        results: The step and the result of each call.
    """

    plan: int = PLAN
    step_s: float = 1 / 8
    total: int | None = None
    calls: Callable[[int], Iterable[ev.MeanCalled | ev.DigestStated]] = lambda step: ()
    hangs_at: float = math.inf
    budget: float = math.inf
    trains: bool = True
    is_daemon: bool = False

    steps: int = 0
    published: int = 0
    has_finished: bool = False
    counted: list[int] = field(default_factory=list)
    pace: Pace = OPEN_ENDED
    results: list[tuple[int, fx.MeanReturned]] = field(default_factory=list)
    over_at: float = math.inf

    ticks_at_once_max = 3

    def __post_init__(self) -> None:
        super().__init__()
        self._saved = EMPTY_SAVED_STATE
        self._running_script = self._script()

    @property
    def position(self) -> float:
        return self.steps / self.plan

    def owes_update(self, terms: Terms) -> bool:
        last_step = max(self.published, terms.first_step)
        is_due = self.steps >= latest_step(last_step, plan=terms.plan, fragments=1)
        return is_due and terms.count > 0 and not self.has_finished

    def may_publish(self, terms: Terms) -> bool:
        last_step = max(self.published, terms.first_step)
        step = earliest_step(
            last_step, plan=terms.plan, longest_plan=terms.longest_plan, fragments=1
        )
        has_computed = (self.steps - last_step) * self.step_s >= terms.compute_s
        return terms.count > 0 and self.steps >= step and has_computed

    @property
    def view(self) -> dict[int, MemberProgress]:
        """What it knows about all members."""
        status = self.core.status(self.swarm.now).of(ProgressStatus)
        return {int(member.name): member for member in status.members}

    @property
    def awaited(self) -> set[int]:
        return {other for other, member in self.view.items() if member.wait is not None}

    @property
    def lacked(self) -> set[int]:
        return {other for other, member in self.view.items() if not member.has_same_ledger}

    def run_to_step(self, steps: int) -> None:
        self.swarm.run_until(lambda: self.steps >= steps, step_s=POLL_S)

    def save(self) -> None:
        """Write a checkpoint of the run's progress."""
        self._saved = SavedState(progress=self.core.saved_state(self.swarm.now).progress)

    def resume(self, *, steps: int = 0, skips: bool = False, **saved: Any) -> None:
        """Restart from the disk, with a loop that starts at `steps`, or skips."""
        self.swarm.start(self.number, steps=steps, memory=replace(self._saved, **saved))
        self.steps = steps
        self.has_finished = False
        self.pace = OPEN_ENDED
        self.over_at = math.inf
        self.post(ev.LoopAdvanced(steps, self.published))
        self._running_script = self._resumed_script(skips=skips)

    def poll(self) -> None:
        if self.plan and self.is_running and self.number not in self.swarm.frozen:
            self.publish_if_due()
            next(self._running_script, None)

    def make_core(
        self,
        *,
        min_members: int,
        patience_s: float = PATIENCE_S,
        is_closed: bool = False,
        other_modes: Iterable[object] = (),
        **options: Any,
    ) -> Core:
        """With `is_closed`, the swarm has a roster, so that members can be banned."""
        is_planned = any(member.plan for member in self.swarm.members)
        progress = ProgressSettings(
            name=str(self.number),
            kind=RunKind.PLANNED if is_planned else RunKind.UNKNOWN,
            plan=self.plan,
            patience_s=patience_s,
            min_members=min_members,
            trains=self.trains,
            is_loop=not self.is_daemon,
        )
        return super().make_core(
            other_modes=(progress, *other_modes),
            roster=roster_of(*range(1, len(self.swarm.members))) if is_closed else None,
            is_loop=bool(self.plan) and not self.is_daemon,
            **options,
        )

    def carry_out(self, effect: fx.Effect) -> None:
        super().carry_out(effect)
        match effect:
            case fx.PaceChanged(pace):
                self.pace = pace
                self.over_at = (
                    min(self.over_at, self.swarm.now) if pace.phase is Phase.OVER else math.inf
                )
            case fx.MeanReturned():
                self.results.append((self.steps, effect))

    def _resumed_script(self, *, skips: bool) -> Iterator[None]:
        joined_at = self.swarm.now + JOIN_S
        while self.swarm.now < joined_at or (skips and not self.pace.has_quorum):
            yield
        if skips:
            self.steps = self.pace.resume_step
            self.post(ev.LoopAdvanced(self.steps))
        yield from self._script()

    def _script(self) -> Iterator[None]:
        """Yield whenever the loop waits."""
        while self.steps < (self.plan if self.total is None else self.total):
            while self.steps >= min(self.hangs_at, self.pace.steps_max):
                if self.pace.has_run_ended and self.steps < self.hangs_at:
                    break
                yield
            if self.pace.has_run_ended:
                break
            done_at = self.swarm.now + self.step_s
            while self.swarm.now < done_at:
                yield
            self.steps += 1
            if self.steps > self.pace.first_step and not self.pace.has_run_ended:
                self.counted.append(self.steps)
            self.post(ev.LoopAdvanced(self.steps))
            self.publish_if_due()
            while self.owes_update(self.trainer.terms):
                yield
            for call in self.calls(self.steps):
                answered = len(self.results)
                self.post(call)
                while len(self.results) == answered:
                    yield
        self.post(ev.Finish())

    def publish_if_due(self) -> None:
        """Stands in for `LocalRounds.step`."""
        terms = self.trainer.terms
        if self.has_finished or not self.trainer.has_current_terms:
            return
        is_last = terms.is_finishing or self.steps >= self.budget
        if is_last or self.owes_update(terms) or self.may_publish(terms):
            result = self.make_entries(terms)
            self.has_finished = is_last and not result.codes
            self.post(replace(result, is_last=self.has_finished))

    def make_entries(self, terms: Terms) -> ev.StepsTaken:
        has_progress = self.trains and self.steps > max(self.published, terms.first_step)
        result = super().make_entries(terms if has_progress else replace(terms, count=0))
        if result.codes:
            self.published = self.steps
        spent = SPENT if self.steps >= self.budget else None
        return replace(result, steps=self.steps, published_steps=self.published, spent=spent)


def planned_swarm(
    loops: Sequence[Loop],
    *,
    late: Sequence[int] = (),
    neighbors: Callable[[int], Iterable[int] | None] = lambda number: None,
    **options: Any,
) -> Swarm:
    """Return a started swarm. By default, its quorum is all members that train from the start.

    Args:
        loops: The members.
        late: The members that don't run until `Loop.resume`.
        neighbors: Returns a member's fixed neighbors. By default, all join member 0.
        options: For `Loop.make_core`.
    """
    quorum = sum(loop.trains for loop in loops) - len(late)
    options = {"sparse": TINY, "cycle_s": 2.0, "min_members": quorum} | options
    for number, loop in enumerate(loops):
        loop.options = options | {"neighbors": neighbors(number)}
    swarm = Swarm.started(loops)
    swarm.stop(*late)
    for loop in loops:
        swarm.every(POLL_S, loop.poll)
    return swarm


def run_to_end(swarm: Swarm, *numbers: int, seconds: float = 300) -> float:
    """Run until the run is over for these members, or for all that are up. Return the time."""
    loops = swarm.select(numbers)
    swarm.run_until(lambda: all(loop.pace.phase is Phase.OVER for loop in loops), seconds)
    swarm.run(0.5)  # The last entries are applied.
    return max(loop.over_at for loop in loops)


def count_sums(swarm: Swarm, *numbers: int) -> int:
    """Return the number of distinct sums of these members, or of all that are up."""
    return len({loop.trainer.state for loop in swarm.select(numbers)})


def steps_of(swarm: Swarm) -> list[int]:
    return [loop.steps for loop in swarm.members]
