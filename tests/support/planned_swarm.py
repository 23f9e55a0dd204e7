"""Cores in a planned run, with training loops that only count their steps."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import PrivacySpent, Terms
from p2pnode.protocols.api.model_state import OPEN_ENDED, Pace
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.rounds.planned.mode import ProgressSettings
from p2pnode.protocols.rounds.planned.status import MemberProgress, ProgressStatus
from p2pnode.protocols.sparse.sync_interval import earliest_step, latest_step
from tests.support.core import address, roster_of
from tests.support.ledger_swarm import TINY, LedgerSwarm, ledger_core

POLL_S = 1 / 32
JOIN_S = 0.5
PLAN = 100
PATIENCE_S = 20.0
SPENT = PrivacySpent(history=(), epsilon=1.0, epsilon_max=1.0, delta=1e-5, is_over=True)
TICKS_AT_ONCE_MAX = 3  # The modes react to each other's changes.


@dataclass(kw_only=True)
class Loop:
    """A member's script, and what has happened to it.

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
    calls: Callable[[int], Iterable[ev.MeanCalled]] = lambda step: ()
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

    @property
    def position(self) -> float:
        return self.steps / self.plan

    @property
    def gets_terms(self) -> bool:
        return bool(self.plan) and not self.is_daemon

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


class PlannedSwarm(LedgerSwarm):
    """Runs one `Loop` on each core. Members are named after their numbers.

    Args:
        min_members: The quorum. By default, all members that train from the start.
        late: The members that are not started until `resume`.
        neighbors: Returns a member's fixed neighbors. By default, all join member 0.
        is_closed: Whether the swarm has a roster, so that members can be banned.
        options: For `ledger_core`.

    Attributes:
        widest_gap: The largest distance so far between the positions of two running loops.
    """

    def __init__(
        self,
        loops: Sequence[Loop],
        *,
        patience_s: float = PATIENCE_S,
        min_members: int = 0,
        late: Sequence[int] = (),
        neighbors: Callable[[int], Iterable[int]] | None = None,
        is_closed: bool = False,
        **options: Any,
    ) -> None:
        self.loops = loops
        self.widest_gap = 0.0
        self._patience_s = patience_s
        self._min_members = min_members or sum(loop.trains for loop in loops) - len(late)
        self._is_closed = is_closed
        self._saved: dict[int, bytes] = {}
        options = {"sparse": TINY, "cycle_s": 2.0} | options
        cores = {
            number: ledger_core(
                number,
                progress=self._settings(number),
                neighbors=neighbors(number) if neighbors else None,
                roster=self._roster(),
                is_loop=loops[number].gets_terms,
                **options,
            )
            for number in range(len(loops))
        }
        super().__init__(cores, sparse=options["sparse"])
        self.options = options
        self.stopped.update(late)
        self.frozen.update(late)
        self._scripts = {number: self._script(number) for number in cores if loops[number].plan}
        for number in () if neighbors else range(1, len(loops)):
            self.at(0.0, number, ev.Join((address(0),)))

    def save(self, *numbers: int) -> None:
        """Write a checkpoint for each of these members."""
        for number in numbers:
            self._saved[number] = self.cores[number].saved_state(self.now).progress

    def resume(self, number: int, *, steps: int = 0, skips: bool = False, **options: Any) -> None:
        """Start a stopped member from its disk, with a loop that starts at `steps`, or skips."""
        saved = self._saved.get(number, b"")
        settings = self._settings(number)
        options = {"roster": self._roster(), "is_loop": self.loops[number].gets_terms} | options
        self.restart(number, progress=settings, steps=steps, saved_progress=saved, **options)
        loop = self.loops[number]
        loop.steps = steps
        loop.has_finished = False
        loop.pace = OPEN_ENDED
        loop.over_at = math.inf
        self.at(self.now, number, ev.LoopAdvanced(steps, loop.published))
        self._scripts[number] = self._resumed_script(number, skips=skips)

    def proceed(self, number: int) -> None:
        """Decide on one member not to wait any longer."""
        self.at(self.now, number, ev.Proceed())

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            super().run(POLL_S)
            running = [number for number in self._scripts if number not in self.frozen]
            for number in running:
                self._publish_if_due(number)
                next(self._scripts[number], None)
            positions = [self.loops[number].position for number in running] or [0.0]
            self.widest_gap = max(self.widest_gap, max(positions) - min(positions))

    def run_to_step(self, number: int, steps: int) -> None:
        self.run_until(lambda: self.loops[number].steps >= steps, 300, step_s=POLL_S)

    def run_to_end(self, *numbers: int, seconds: float = 300) -> float:
        """Run until the run is over for these members, or for all that are up. Return the time."""
        loops = [self.loops[number] for number in numbers or self.cores.keys() - self.stopped]
        self.run_until(lambda: all(loop.pace.is_over for loop in loops), seconds)
        self.run(0.5)  # The last entries are applied.
        return max(loop.over_at for loop in loops)

    def view(self, number: int) -> dict[int, MemberProgress]:
        """Return what a member knows about all members."""
        status = self.cores[number].status(self.now).of(ProgressStatus)
        assert status is not None
        return {int(member.name): member for member in status.members}

    def awaited_by(self, number: int) -> set[int]:
        members = self.view(number).items()
        return {other for other, member in members if member.wait is not None}

    def lacked_by(self, number: int) -> set[int]:
        return {other for other, member in self.view(number).items() if not member.has_same_ledger}

    def count_sums(self, *numbers: int) -> int:
        """Return the number of distinct sums of these members, or of all that are up."""
        chosen = numbers or self.cores.keys() - self.stopped
        return len({self.trainers[number].state for number in chosen})

    @property
    def steps(self) -> list[int]:
        return [loop.steps for loop in self.loops]

    @property
    def faults(self) -> list[fx.Report]:
        return self.reports(fx.ReportKind.PEER_FAULT)

    def _roster(self) -> Roster | None:
        return roster_of(*range(1, len(self.loops))) if self._is_closed else None

    def _settings(self, number: int) -> ProgressSettings:
        return ProgressSettings(
            name=str(number),
            plan=self.loops[number].plan,
            patience_s=self._patience_s,
            min_members=self._min_members,
            trains=self.loops[number].trains,
            is_loop=not self.loops[number].is_daemon,
        )

    def _resumed_script(self, number: int, *, skips: bool) -> Iterator[None]:
        loop = self.loops[number]
        joined_at = self.now + JOIN_S
        while self.now < joined_at or (skips and not loop.pace.has_quorum):
            yield
        if skips:
            loop.steps = loop.pace.resume_step
            self.at(self.now, number, ev.LoopAdvanced(loop.steps))
        yield from self._script(number)

    def _script(self, number: int) -> Iterator[None]:
        """Yield whenever the loop waits."""
        loop = self.loops[number]
        while loop.steps < (loop.plan if loop.total is None else loop.total):
            while loop.steps >= min(loop.hangs_at, loop.pace.steps_max):
                if loop.pace.has_run_ended and loop.steps < loop.hangs_at:
                    break
                yield
            if loop.pace.has_run_ended:
                break
            done_at = self.now + loop.step_s
            while self.now < done_at:
                yield
            loop.steps += 1
            if loop.steps > loop.pace.first_step and not loop.pace.has_run_ended:
                loop.counted.append(loop.steps)
            self.at(self.now, number, ev.LoopAdvanced(loop.steps))
            self._publish_if_due(number)
            while loop.owes_update(self.trainers[number].terms):
                yield
            for call in loop.calls(loop.steps):
                answered = len(loop.results)
                self.at(self.now, number, call)
                while len(loop.results) == answered:
                    yield
        self.at(self.now, number, ev.Finish())

    def _handle(self, core: Core, event: ev.Event) -> list[fx.Effect]:
        effects = core.handle(event, self.now)
        for _ in range(TICKS_AT_ONCE_MAX):
            if core.deadline <= self.now:
                effects += core.handle(ev.Tick(), self.now)
        return effects

    def _carry_out(self, number: int, effect: fx.Effect) -> None:
        loop = self.loops[number]
        match effect:
            case fx.PaceChanged(pace):
                loop.pace = pace
                loop.over_at = min(loop.over_at, self.now) if pace.is_over else math.inf
            case fx.MeanReturned():
                loop.results.append((loop.steps, effect))
            case _:
                super()._carry_out(number, effect)

    def _publish_if_due(self, number: int) -> None:
        """Stands in for `LocalRounds.step`."""
        loop = self.loops[number]
        terms = self.trainers[number].terms
        if loop.has_finished or not self.trainers[number].has_current_terms:
            return
        is_last = terms.is_finishing or loop.steps >= loop.budget
        if is_last or loop.owes_update(terms) or loop.may_publish(terms):
            result = self._make_entries(number, terms)
            loop.has_finished = is_last and not result.codes
            self.at(self.now, number, replace(result, is_last=loop.has_finished))

    def _make_entries(self, number: int, terms: Terms) -> ev.StepsTaken:
        loop = self.loops[number]
        has_progress = loop.trains and loop.steps > max(loop.published, terms.first_step)
        result = super()._make_entries(number, terms if has_progress else replace(terms, count=0))
        if result.codes:
            loop.published = loop.steps
        spent = SPENT if loop.steps >= loop.budget else None
        return replace(result, steps=loop.steps, published_steps=loop.published, spent=spent)
