"""Members that run real rounds, in parts, end with a better model than one of them alone."""

from collections.abc import Sequence

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from p2pnode.protocols.api.jobs import Apply, StepsTaken, TakeSteps
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS, UPDATES_MIN
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import author_of
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Task
from tests.support.core import log_of
from tests.support.inline_learners import STEP_S
from tests.support.learners import flat_parameters, move


def table(rows: int, seed: int) -> tuple[Tensor, Tensor]:
    """Return rows of 16 measurements and their classes, which follow one rule everywhere."""
    rule = torch.randn(2, 16, 4, generator=torch.Generator().manual_seed(99))
    inputs = torch.randn(rows, 16, generator=torch.Generator().manual_seed(seed))
    return inputs, (inputs @ rule[0] + inputs.abs() @ (rule[1] - rule[1].mean(0)) / 2).argmax(1)


def make_members(*sizes: int) -> list[SparseLedgerModel]:
    members = []
    for number, size in enumerate(sizes):
        torch.manual_seed(0)
        task = Task(
            model=nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4)),
            train_data=table(size, number),
            test_data=table(200, 50 + number),
            optimizer=lambda parameters: torch.optim.Adam(parameters, 0.003),
            batch_size=32,
            loss=nn.functional.cross_entropy,
        )
        samples = Samples(task.train_data, torch.device("cpu"))
        rng = np.random.default_rng(number)
        members.append(SparseLedgerModel(task, log_of(number), samples, rng, STEP_S))
    return members


def run_job(
    member: SparseLedgerModel, members: Sequence[SparseLedgerModel], *, is_finishing: bool = False
) -> StepsTaken:
    """Run one job, and deliver its entries."""
    others = [other for other in members if other is not member]
    first = member.learner.model.counts.get(member.learner.model.log, 0)
    peers = tuple(author_of(other.learner.model.log) for other in others)
    result = member.train(
        TakeSteps(first, 1, authors=len(members), peers=peers, is_finishing=is_finishing)
    )
    for other in others if result.codes else ():
        other.learner.answer(Apply((EntryRange(member.learner.model.log, first, result.codes),)))
    return result


def held_out_loss(member: SparseLedgerModel) -> float:
    inputs, labels = table(5000, 100)
    with torch.no_grad():
        return float(nn.functional.cross_entropy(member.task.model(inputs), labels))


def loss_after(members: Sequence[SparseLedgerModel], steps: int) -> float:
    while members[0].local.steps < steps:
        for member in members:
            run_job(member, members)
    with members[0].host.holding(members[0].learner.shared_weights()):
        return held_out_loss(members[0])


@pytest.fixture(scope="module")
def alone() -> float:
    return loss_after(make_members(20_000), 500)


@pytest.mark.quality
def test_more_members_learn_faster(alone: float) -> None:
    two = loss_after(make_members(20_000, 20_000), 500)
    four = loss_after(make_members(*4 * [20_000]), 500)
    assert four < two < alone
    assert four < 0.9 * alone


@pytest.mark.quality
@pytest.mark.xfail(strict=True, reason="see The outer step in docs/design/learning.md")
def test_two_members_gain_much_over_one_in_a_few_long_rounds(alone: float) -> None:
    assert loss_after(make_members(20_000, 20_000), 500) < 0.9 * alone


@pytest.mark.quality
@pytest.mark.xfail(strict=True, reason="see The outer step in docs/design/learning.md")
def test_four_members_gain_much_over_two_in_a_few_long_rounds() -> None:
    two = loss_after(make_members(20_000, 20_000), 500)
    assert loss_after(make_members(*4 * [20_000]), 500) < 0.9 * two


@pytest.mark.quality
def test_a_tiny_site_does_not_harm_a_large_one(alone: float) -> None:
    assert loss_after(make_members(20_000, 60), 500) < 1.03 * alone


def test_divergence_in_a_part_ends_the_round() -> None:
    members = make_members(1000, 1000)
    assert run_job(members[0], members).is_partial
    move(members[0].learner, torch.inf, where=0)
    result = run_job(members[0], members)
    assert not result.is_partial
    assert not result.codes
    assert flat_parameters(members[0].learner).isfinite().all()


def finish(member: SparseLedgerModel, members: Sequence[SparseLedgerModel]) -> int:
    """Publish the last updates, and return their number."""
    for updates in range(100):
        if run_job(member, members, is_finishing=True).is_last:
            return updates
    raise AssertionError("the member does not finish")


@pytest.mark.parametrize(("rounds", "updates"), [(0, 0), (2, UPDATES_MIN - 2), (UPDATES_MIN, 1)])
def test_only_a_short_run_has_several_last_updates(rounds: int, updates: int) -> None:
    first, _ = members = make_members(1000, 1000)
    loss_after(members, rounds * ROUND_STEPS)
    assert finish(first, members) == updates
    assert not run_job(first, members).codes
    assert first.local.steps == rounds * ROUND_STEPS


def test_the_last_updates_of_a_short_run_leave_a_small_remainder() -> None:
    first, _ = members = make_members(1000, 1000)
    loss_after(members, 50)
    finish(first, members)
    model = first.learner.model
    assert model.local_progress().norm() < 0.1 * model.local_parameters().dist(model.base)


def test_last_updates_continue_while_values_are_clipped() -> None:
    [member] = members = make_members(1000)
    loss_after(members, UPDATES_MIN * ROUND_STEPS)
    member.learner.rounds.limit.factor = torch.inf
    move(member.learner, 1000.0, where=0)
    assert finish(member, members) > 1
    assert float(member.learner.model.shared_parameters()[0]) == pytest.approx(1000, rel=0.1)


def test_a_very_short_run_ends_no_worse_than_its_local_models() -> None:
    members = make_members(20_000, 20_000)
    loss_after(members, 20)
    local_loss = max(map(held_out_loss, members))
    for member in members:
        finish(member, members)
    assert loss_after(members, 20) < 1.01 * local_loss
