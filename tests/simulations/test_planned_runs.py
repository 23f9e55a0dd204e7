"""Planned runs with real learners end with one model, through each kind of disruption.

Every run also checks that no member waits forever, and that no ledger changes after the end.
"""

import math
from typing import Any

import pytest

from p2pnode.protocols.rounds.planned.status import Contribution, ProgressStatus
from p2pnode.simulations.faults.plan import FaultPlan
from p2pnode.simulations.result import Result
from p2pnode.status.progress import contributions
from tests.fuzzer.chaos import build_with_chaos
from tests.fuzzer.checked import CheckedSimulation

PLAN = 40
STEP_S = 0.25
RUN_S = PLAN * STEP_S
PATIENCE_S = 15.0
SLACK_S = 6.0  # For connecting, and for the last updates.
SWARM: dict[str, Any] = {
    "nodes": 3,
    "hidden": [4],
    "lr": 0.1,
    "batch_size": 16,
    "test_samples": 100,
    "steps": [PLAN],
    "step_s": STEP_S,
    "cycle_s": 0.0,
    "start_s": 0.5,
    "patience_s": PATIENCE_S,
    "seconds": 200.0,
    "evaluate_s": 1000.0,
}

pytestmark = pytest.mark.long


class Run:
    """A finished simulation."""

    def __init__(self, **changes: Any) -> None:
        self.simulation = CheckedSimulation(build_with_chaos(SWARM | changes))
        self.result: Result = self.simulation.run()
        assert self.result.ok, self.result.failures
        assert not self.result.faults
        assert self.result.ledger is not None
        self.sums = self.result.ledger.states
        self.seconds = self.simulation.world.now
        self.steps = [self.simulation.swarm.steps(node) for node in self.simulation.swarm.alive]

    def record(self, index: int) -> tuple[Contribution, ...]:
        status = self.simulation.nodes[index].core.status(self.seconds).of(ProgressStatus)
        assert status is not None
        return contributions(status.members)

    def missing(self, index: int) -> list[int]:
        return [number for number, member in enumerate(self.record(index)) if member.is_missing]

    def partial(self, index: int) -> list[int]:
        return [number for number, member in enumerate(self.record(index)) if member.is_partial]


def test_unequal_members_end_with_one_model_and_one_record() -> None:
    run = Run(steps=[120, 60, 30], slowness=[0.25, 2.0, 1.0], alpha=0.3)
    assert (run.steps, run.sums) == ([120, 60, 30], 1)
    assert run.seconds < 1.1 * 60 * 2 * STEP_S + SLACK_S
    assert run.record(0) == run.record(1) == run.record(2)
    assert run.missing(0) == run.partial(0) == []


@pytest.mark.quality
def test_30_members_on_a_sparse_overlay_end_with_one_model_without_a_penalty() -> None:
    run = Run(nodes=30, steps=[6, 4], slowness=[1.0] * 29 + [2.0], step_s=1.0, hidden=[2])
    assert (run.steps, run.sums) == ([6, 4] * 15, 1)
    assert max(map(run.simulation.swarm.links, range(30))) < 29


@pytest.mark.quality
@pytest.mark.parametrize("patience_s", [0.0, PATIENCE_S])
def test_a_crash_costs_the_patience_once(patience_s: float) -> None:
    run = Run(min_members=2, patience_s=patience_s, faults=lambda plan: plan.crash(2, at=5))
    assert (run.steps, run.sums) == ([PLAN, PLAN], 1)
    assert RUN_S + patience_s - 2 < run.seconds < RUN_S + patience_s + 2 + SLACK_S
    assert run.missing(0) == run.missing(1) == run.partial(0) == [2]


@pytest.mark.quality
@pytest.mark.parametrize(("patience_s", "until"), [(PATIENCE_S, 12.0), (math.inf, 100.0)])
def test_a_restart_within_the_patience_completes_its_plan(patience_s: float, until: float) -> None:
    run = Run(patience_s=patience_s, faults=lambda plan: plan.crash(2, at=5, until=until))
    assert (run.steps, run.sums) == ([PLAN] * 3, 1)
    assert run.missing(0) == run.partial(0) == []


def test_the_others_wait_beyond_the_patience_for_their_quorum() -> None:
    run = Run(faults=lambda plan: plan.crash(2, at=5, until=5 + 3 * PATIENCE_S))
    assert [member.steps for member in run.record(0)] == [PLAN] * 3
    assert run.sums == 1


def test_a_member_that_restarts_after_its_last_step_gets_the_final_model() -> None:
    def restart(plan: FaultPlan) -> None:
        plan.crash(1, at=6, until=7)
        plan.partition([1], at=6, until=8)  # It takes a moment to connect.

    run = Run(nodes=2, steps=[2], step_s=1.0, slowness=[4.0, 0.1], faults=restart)
    assert (run.steps, run.sums) == ([2, 2], 1)


@pytest.mark.quality
@pytest.mark.parametrize("nodes", [2, 3])
def test_a_member_that_returns_late_ends_with_the_others(nodes: int) -> None:
    run = Run(
        nodes=nodes,
        min_members=nodes - 1,
        patience_s=0.0,
        faults=lambda plan: plan.crash(1, at=2, until=9),
    )
    assert run.sums == 1
    assert run.steps[0] == PLAN
    # A member that is left alone withholds its updates, so the run's position stays behind.
    assert 8 < run.record(0)[1].steps < (0.75 * PLAN if nodes > 2 else PLAN)
    assert (run.partial(0), run.missing(0)) == ([1], [])


@pytest.mark.quality
def test_a_member_that_joins_late_ends_with_the_others() -> None:
    run = Run(flash_crowd=1, flash_s=6.0)
    assert (run.steps[:3], run.sums) == ([PLAN] * 3, 1)
    assert 0 < run.record(0)[3].steps < 0.75 * PLAN
    assert run.seconds < RUN_S + SLACK_S


@pytest.mark.quality
def test_each_side_of_a_lasting_partition_ends_and_names_the_other() -> None:
    def split(plan: FaultPlan) -> None:
        plan.partition([0, 1], at=5)

    run = Run(nodes=4, min_members=2, faults=split)
    assert run.sums == 2
    assert [run.record(index)[index].taken_steps for index in range(4)] == [PLAN] * 4
    assert [run.missing(index) for index in range(4)] == [[2, 3], [2, 3], [0, 1], [0, 1]]


def test_a_partition_within_the_patience_loses_nothing() -> None:
    run = Run(patience_s=60.0, faults=lambda plan: plan.partition([2], at=5, until=15))
    assert (run.steps, run.sums) == ([PLAN] * 3, 1)


@pytest.mark.quality
def test_a_very_slow_member_is_waited_for() -> None:
    run = Run(steps=[12], slowness=[1.0, 1.0, 30.0])
    assert (run.steps, run.sums) == ([12] * 3, 1)


@pytest.mark.third_party
def test_a_spent_privacy_budget_is_an_early_stop() -> None:
    private = {"epsilon": 8.0, "steps": 20}
    run = Run(steps=[PLAN, 20, 10], patience_s=math.inf, private=private)
    assert run.sums == 1
    assert run.steps[0] == 20
    assert run.steps[1:] == [20, 10]
    assert run.partial(1) == [0]


@pytest.mark.quality
def test_members_with_batch_norm_freeze_it_and_end_with_the_same_buffers() -> None:
    def reboot(plan: FaultPlan) -> None:
        plan.crash(2, at=20, until=22)

    task = "tests.simulations.tasks:normalised"
    run = Run(task=task, hidden=[], steps=[100], faults=reboot, checkpoint_every_s=2.0)
    models = [node.ledger_jobs.model for node in run.simulation.swarm.alive if node.ledger_jobs]
    assert [model.host.statistics.pooled.is_frozen for model in models] == [True] * 3
    first, *others = (model.state() for model in models)
    for other in others:
        assert all(first[name].equal(other[name]) for name in first)
