"""Members of an open-ended run, with real learners, refit their last layer whoever fails."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from torch.nn.functional import cross_entropy

from p2pnode import Shard
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import SolveLayer
from p2pnode.protocols.api.refit import FittedLayer, RefitObstacle, RefitOutcome, RefitReport
from p2pnode.protocols.refit.messages import FitPiece, FitPoll, Payload, ResultNotice
from p2pnode.protocols.refit.result import Result, ResultBody
from p2pnode.protocols.sparse import sync_interval
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation
from p2pnode.tasks.digits import digits
from tests.protocols.refit.swarms import are_all_fitted, rest, served
from tests.support.core import ledger_mode
from tests.support.members import learning_swarm

pytestmark = pytest.mark.slow

GOOD_ACCURACY = 0.8  # With the trained layer, these runs stay below 0.7.


def task_of(number, *, groups):
    """Members have disjoint classes, and a rate that leaves the last layer much to gain."""
    task = digits(Shard(0, 1, 0))
    images, labels = task.train_data
    is_own = labels % groups == number % groups
    return replace(
        task,
        train_data=(images[is_own], labels[is_own]),
        loss=cross_entropy,
        optimizer=partial(torch.optim.SGD, lr=0.001),
    )


def trained_swarm(size=3, *, groups=3, started=None, seconds=3.0, **options):
    swarm = learning_swarm(partial(task_of, groups=groups), size, **options)
    swarm.poll_s = 0.1
    swarm.start(*range(size) if started is None else started)
    swarm.run(seconds)
    return swarm


def assert_one_good_model(swarm):
    assert len({served(node) for node in swarm.running}) == 1
    assert swarm.running[0].score() > GOOD_ACCURACY
    assert not swarm.faults


def test_all_serve_one_fitted_model_at_rest_and_the_sum_is_untouched():
    swarm = trained_swarm()
    rest(swarm)
    swarm.run(0.9)
    assert swarm[0].score() < 0.7
    sums = swarm[0].model.learner.model.digest
    swarm.settle()
    assert_one_good_model(swarm)
    assert swarm[0].status.refit.report.members == 3
    assert swarm[0].model.learner.model.digest == sums


def test_all_serve_the_same_fitted_model_while_they_train():
    swarm = trained_swarm()
    swarm.run_until(lambda: are_all_fitted(swarm), 120)
    assert_one_good_model(swarm)
    first = served(swarm[0])
    for _ in range(60):
        swarm.run(0.5)
        assert min(node.score() for node in swarm.running) > GOOD_ACCURACY
    assert served(swarm[0]) != first


def test_a_member_that_rests_alone_keeps_the_fitted_model():
    swarm = trained_swarm()
    swarm.run_until(lambda: are_all_fitted(swarm), 120)
    swarm.stop(1, 2)
    rest(swarm)
    swarm.run(120)
    assert_one_good_model(swarm)


def test_a_member_that_returns_gets_the_layer():
    swarm = trained_swarm(10)
    swarm.stop(5)
    rest(swarm)
    swarm.settle()
    assert_one_good_model(swarm)
    swarm.start(5)
    rest(swarm)
    swarm.run_until(lambda: are_all_fitted(swarm), 60)
    swarm.settle()
    assert_one_good_model(swarm)


@pytest.mark.parametrize("groups", [2, 3])
def test_the_trained_layer_stays_until_a_member_is_back(groups):
    swarm = trained_swarm(groups=groups)
    rest(swarm)
    swarm.run(0.9)
    swarm.partition([0, 1], [2])
    swarm.run(30)
    refit = swarm[0].status.refit
    assert (refit.report.outcome, refit.report.members) == (RefitOutcome.LACKS_MEMBERS, 2)
    assert not refit.is_used
    swarm.heal()
    swarm.run_until(lambda: are_all_fitted(swarm), 60)
    swarm.settle()
    assert_one_good_model(swarm)


def test_a_member_that_has_left_long_ago_is_not_needed():
    swarm = trained_swarm(4)
    swarm.stop(3)
    swarm.run_until(lambda: are_all_fitted(swarm), 60)
    assert_one_good_model(swarm)


@pytest.mark.parametrize("exchange", [1, 5])
@pytest.mark.parametrize("victim", ["leader", "follower"])
def test_a_death_during_the_refit_blocks_nobody(victim, exchange):
    swarm = trained_swarm(10)
    leaders = []

    def count_steps(number, job):
        if isinstance(job, SolveLayer):
            leaders.append(number)
        return job

    for node in swarm.running:
        node.change_job = partial(count_steps, node.number)
    rest(swarm)
    swarm.poll_s = 0.01
    swarm.run_until(lambda: len(leaders) >= exchange, 60)
    swarm.stop((leaders[-1] + (victim == "follower")) % 10)
    swarm.poll_s = 0.1
    swarm.settle(60)
    assert len({served(node) for node in swarm.running}) == 1
    assert not swarm.faults
    if victim == "leader":
        assert_one_good_model(swarm)


def test_a_slow_refit_succeeds_although_the_overlay_rotates():
    swarm = trained_swarm(10, limits=replace(LAPTOP, swap_s=2.0, active_view_max=3), seconds=4)
    for node in swarm.running:
        node.jobs.seconds = lambda job: 0.3 if isinstance(job, SolveLayer) else 0.01
    rest(swarm)
    swarm.settle(60)
    assert_one_good_model(swarm)


def test_a_member_under_a_data_cap_sends_no_sums_but_gets_the_layer():
    swarm = trained_swarm(10)
    swarm.post(5, ev.BulkAllowed(False))
    rest(swarm)
    swarm.settle()
    assert_one_good_model(swarm)
    refit = swarm[5].status.refit
    assert (refit.report.members, refit.obstacle) == (9, RefitObstacle.OFF)


def test_the_sums_of_a_fleet_are_added_up_on_their_way():
    limits = replace(LAPTOP, aggregation_members_min=4, active_view_max=3)
    swarm = trained_swarm(12, limits=limits, seconds=8)
    swarm.run_until(lambda: are_all_fitted(swarm), 120)
    assert swarm[0].status.aggregation is not None
    assert swarm[0].status.refit.report.members == 12
    assert_one_good_model(swarm)


@pytest.mark.parametrize(
    "layer",
    [
        FittedLayer("2.weight", "2.bias", bytes(4 * 650)),
        FittedLayer("2.weight", "2.bias", bytes(8)),
        FittedLayer("2.weight", "2.weight", bytes(4 * 1280)),
        FittedLayer("other", "", bytes(4 * 640)),
    ],
    ids=["useless", "short", "twice", "unknown"],
)
def test_a_members_bad_layer_is_not_served(layer):
    swarm = trained_swarm(seconds=8)
    for number in range(3):
        swarm.post(number, ev.Pause(True))
    swarm.run_until(lambda: all(status.settled for status in swarm.statuses()), 60)
    signer = ledger_mode(swarm[1].core).refit
    body = ResultBody(
        signer._context.identity.peer, 1000, signer._model, RefitReport(RefitOutcome.KEPT), layer
    )
    result = Result.sign(body, signer._context)
    swarm.inject(1, 0, ResultNotice(body.model, True, body.number, result.id, False))
    swarm.inject(1, 0, FitPiece(result.id, Payload.RESULT, 0, 0, result.window(0)), delay_s=0.001)
    swarm.run(5)
    assert ledger_mode(swarm[0].core).refit.results.latest.id == result.id
    assert swarm[0].model.learner.refitter.weights is None


def test_a_leader_that_falls_silent_holds_the_others_up_only_for_a_while():
    swarm = trained_swarm()
    rest(swarm)
    swarm.run(0.9)
    model = ledger_mode(swarm[0].core).refit._model
    swarm.inject(1, 0, FitPoll(1000, bytes(8), model, 0, (), bytes(8), 1000))
    swarm.run(1)
    swarm.settle(30)
    assert_one_good_model(swarm)


@pytest.mark.long
def test_a_plan_waits_less_for_slow_links_once_a_refit_has_worked(monkeypatch):
    def seconds():
        scenario = Scenario(
            nodes=3,
            split="classes",
            node_classes=4,
            hidden=(1024, 16),
            lr=0.05,
            steps=(250,),
            step_s=0.005,
            bandwidth_mbit=0.2,
            seconds=600,
            evaluate_s=1e6,
        )
        result = Simulation(scenario).run()
        assert not result.failures
        return result.virtual_seconds

    shortened = seconds()
    monkeypatch.setattr(sync_interval, "REFIT_ROUNDS_MIN", sync_interval.PLANNED_ROUNDS_MIN)
    assert shortened < seconds()
