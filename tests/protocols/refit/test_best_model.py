"""Tasks in an open-ended run serve their best model, and not their last."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

from p2pnode import Task
from p2pnode.learning.refit.comparison import Comparison, Quality, is_earlier_better
from p2pnode.learning.refit.solver import Quorum
from p2pnode.learning.score import Score
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import MeasureLayer
from p2pnode.protocols.api.refit import RefitOutcome
from p2pnode.protocols.refit.sums import Sums
from tests.protocols.refit.swarms import served
from tests.support import members
from tests.support.members import learning_swarm

FEATURES = 16
SAMPLES = 40


def draw(count, seed, *, is_classifier):
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, FEATURES, generator=generator)
    targets = inputs[:, :2].sum(1) + torch.randn(count, generator=generator)
    return inputs, (targets > 0).long() if is_classifier else targets[:, None]


def noisy_task(number, *, is_classifier):
    outputs = 2 if is_classifier else 1
    return Task(
        model=nn.Sequential(nn.Linear(FEATURES, 64), nn.ReLU(), nn.Linear(64, outputs)),
        train_data=draw(SAMPLES, number, is_classifier=is_classifier),
        test_data=draw(100, 10 + number, is_classifier=is_classifier),
        loss=cross_entropy if is_classifier else mse_loss,
        optimizer=partial(torch.optim.Adam, lr=0.002, fused=True),
        batch_size=16,
    )


def overfit_swarm(*, is_classifier=False):
    swarm = learning_swarm(partial(noisy_task, is_classifier=is_classifier), 3)
    swarm.poll_s = 0.1
    swarm.start(0, 1, 2)
    swarm.run_until(lambda: swarm[0].model.local.steps > 600, 200)
    return swarm


def losses(node, data):
    """Return those of the served model, and of the sum."""
    learner = node.model.learner
    result = []
    for weights in (learner.shared_weights(), learner.model.view(learner.model.shared_parameters)):
        with node.model.host.holding(weights), torch.no_grad():
            result.append(float(node.task.loss(node.task.model(data[0]), data[1])))
    return result


@pytest.mark.slow
@pytest.mark.parametrize("is_classifier", [False, True])
def test_a_resting_swarm_serves_the_model_from_before_it_overfit(is_classifier):
    swarm = overfit_swarm(is_classifier=is_classifier)
    for node in swarm.running:
        node.post(ev.Pause(True, ev.PauseReason.WAITING))
    swarm.run(5)
    best, last = losses(swarm[0], draw(2000, 99, is_classifier=is_classifier))
    assert best < 0.85 * last
    assert len({served(node) for node in swarm.running}) == 1
    assert not swarm.faults


@pytest.mark.slow
def test_the_kept_model_gives_way_once_the_data_have_changed():
    swarm = overfit_swarm()
    assert all(each.refit.serves_earlier for each in swarm.statuses())
    for node in swarm.running:
        for _, targets in (node.task.train_data, node.task.test_data):
            targets += 1.5
        node.model.host.redraw()
    inputs, targets = draw(2000, 99, is_classifier=False)
    before, _ = losses(swarm[0], (inputs, targets + 1.5))
    swarm.run_until(lambda: losses(swarm[0], (inputs, targets + 1.5))[0] < 0.8 * before, 30)


@pytest.mark.slow
def test_a_paused_member_does_not_take_each_gap_between_updates_for_a_rest(monkeypatch):
    monkeypatch.setattr(members, "CYCLE_S", 3.0)
    monkeypatch.setattr(members, "JOB_S", 0.2)
    swarm = learning_swarm(partial(noisy_task, is_classifier=True), 2)
    swarm.start(0, 1)
    swarm.run(10)
    leads = []

    def count_leads(job):
        if isinstance(job, MeasureLayer) and not job.layer:
            leads.append(job)
        return job

    swarm[1].change_job = count_leads
    swarm.post(1, ev.Pause(True))
    swarm.run(45)
    assert len(leads) <= 3


@pytest.mark.parametrize(
    ("earlier", "is_better"),
    [((0.5, 0.79), True), ((0.5, 0.7), False), ((0.95, 0.79), False), ((0.995, 0.9), False)],
)
def test_a_lower_loss_excuses_only_a_small_loss_of_accuracy(earlier, is_better):
    assert is_earlier_better(Quality(*earlier), Quality(1.0, 0.8)) == is_better


@pytest.mark.parametrize(
    ("scores", "is_waiting", "members", "outcome"),
    [
        ([Score(loss=float("nan")), Score(loss=1.0)], False, 2, RefitOutcome.EARLIER_IS_BETTER),
        (None, False, 2, RefitOutcome.LATEST_IS_BEST),
        ([Score(loss=0.1), Score(loss=9.0)], True, 2, RefitOutcome.UNCOMPARED),
        ([Score(loss=0.1), Score(loss=9.0)], False, 3, RefitOutcome.UNCOMPARED),
    ],
    ids=["diverged", "newcomer", "absent member", "no quorum"],
)
def test_a_comparison_needs_all_members(scores, is_waiting, members, outcome):
    first = Comparison.of_member([Score(loss=2.0), Score(loss=1.0)], samples=10, is_waiting=False)
    second = Comparison.of_member(scores, samples=10, is_waiting=is_waiting)
    totals = Sums.unpack(first.pack()) + Sums.unpack(second.pack())
    assert Comparison.unpack(totals.pack()).decide(Quorum(members)) is outcome
