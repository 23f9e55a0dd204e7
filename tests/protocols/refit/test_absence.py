"""An open-ended run with real learners serves what an absent member has taught it."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

from p2pnode import Shard, Task
from p2pnode.learning.sparse import keeper
from p2pnode.learning.sparse.keeper import Keeper
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import SolveLayer
from p2pnode.protocols.api.refit import RefitOutcome
from p2pnode.protocols.refit.occasions import ROUNDS_MIN
from p2pnode.tasks.digits import digits
from tests.protocols.refit.swarms import are_all_fitted, served
from tests.support.core import identity
from tests.support.members import learning_swarm

pytestmark = pytest.mark.slow

EVERYONE = digits(Shard(0, 1, 0)).test_data
GOOD_ACCURACY = 0.8  # Without a third of the classes, no model gets above 0.7.


def skewed_task(number, *, foreign=0.0):
    """Each member has every third class, and the fraction `foreign` of the other samples."""
    task = digits(Shard(0, 1, 0))

    def own(images, labels):
        generator = torch.Generator().manual_seed(number)
        is_own = (labels % 3 == number) | (torch.rand(len(labels), generator=generator) < foreign)
        return images[is_own], labels[is_own]

    return replace(
        task,
        train_data=own(*task.train_data),
        test_data=own(*task.test_data),
        loss=cross_entropy,
        optimizer=partial(torch.optim.SGD, lr=0.002),
    )


def fitted_swarm(**options):
    swarm = learning_swarm(partial(skewed_task, **options), 3)
    swarm.poll_s = 0.1
    swarm.start(0, 1, 2)
    swarm.run_until(lambda: are_all_fitted(swarm), 60)
    return swarm


def worst(swarm):
    return min(node.score(EVERYONE) for node in swarm.running)


def serves_earlier(swarm):
    return all(each.refit.serves_earlier and not each.pending for each in swarm.statuses())


def watch(swarm, seconds):
    """Return the lowest accuracy that any member serves meanwhile."""
    scores = []
    for _ in range(2 * seconds):
        swarm.run(0.5)
        scores.append(worst(swarm))
    return min(scores)


@pytest.mark.parametrize("leaving", [(2,), (1, 2)], ids=["one leaves", "one stays"])
def test_the_classes_of_absent_members_stay_until_a_person_gives_them_up(leaving):
    swarm = fitted_swarm()
    swarm.stop(*leaving)
    assert watch(swarm, 15) > GOOD_ACCURACY
    assert serves_earlier(swarm)

    swarm.post(0, ev.AcceptChange())
    swarm.run_until(lambda: not any(each.refit.serves_earlier for each in swarm.statuses()), 30)
    assert worst(swarm) < GOOD_ACCURACY
    keepers = [node.model.learner.keeper for node in swarm.running]
    assert not any(each.misses_members for each in keepers)
    assert not swarm.faults


def test_a_ban_voids_the_kept_model():
    swarm = fitted_swarm()
    swarm.stop(2)
    swarm.run_until(lambda: serves_earlier(swarm), 30)
    swarm.post(0, ev.BanPeer(identity(2).peer, bytes(32)))
    swarm.run(2)
    assert not any(each.refit.serves_earlier for each in swarm.statuses())


def test_a_reunion_with_a_member_that_has_trained_alone_spoils_nothing():
    swarm = fitted_swarm()
    before = worst(swarm)
    for number in (0, 1):
        swarm.post(number, ev.Pause(True, ev.PauseReason.IDLE))
    swarm.partition([0, 1], [2])
    assert watch(swarm, 20) > before - 0.02
    swarm.heal()
    assert watch(swarm, 12) > before - 0.02
    swarm.run_until(lambda: are_all_fitted(swarm) and not serves_earlier(swarm), 60)
    assert not swarm.faults


def test_a_member_that_reboots_alone_never_serves_what_it_learns_there():
    swarm = fitted_swarm()
    before = worst(swarm)
    swarm.post(2, ev.SaveRequested())
    swarm.run(0.5)
    swarm.stop(2)
    swarm.partition([2])
    swarm.start(2)
    assert watch(swarm, 12) > before - 0.02


def test_a_member_whose_links_break_during_a_refit_soon_leads_another():
    swarm = fitted_swarm()
    leaders = []

    def cut_off_a_follower(number, job):
        if isinstance(job, SolveLayer):
            leaders.append(number)
            if len(leaders) == 1:
                swarm.partition([(number + 1) % 3])
        return job

    for node in swarm.running:
        node.change_job = partial(cut_off_a_follower, node.number)
    swarm.run_until(lambda: leaders, 30)
    swarm.heal()
    rounds = swarm[0].rounds
    swarm.run_until(lambda: (leaders[0] + 1) % 3 in leaders, 30)
    assert swarm[0].rounds - rounds < ROUNDS_MIN / 2


def test_the_others_samples_stand_in_for_an_absent_members_classes(monkeypatch):
    monkeypatch.setattr(Keeper, "may_keep", False)  # As for a huge model in a planned run.
    swarm = fitted_swarm(foreign=0.15)
    before = worst(swarm)
    first = served(swarm[0])
    swarm.stop(2)

    def is_refit_by_two():
        assert worst(swarm) > before - 0.05  # Without the refit, it loses over 0.3.
        return is_refit_by(swarm, 2)

    swarm.run_until(is_refit_by_two, 20)
    assert served(swarm[0]) == served(swarm[1]) != first


def swarm_with_a_fourth(task):
    swarm = learning_swarm(
        lambda number: skewed_task(number, foreign=0.15) if number < 3 else task(), 4
    )
    swarm.poll_s = 0.1
    return swarm


def is_refit_by(swarm, members):
    reports = [each.refit.report for each in swarm.statuses()]
    expected = (RefitOutcome.KEPT, members)
    are_kept = all(each and (each.outcome, each.members) == expected for each in reports)
    return are_kept and are_all_fitted(swarm)


def test_a_newcomer_with_other_inputs_gets_into_the_served_model():
    def transposed_task():
        task = skewed_task(3, foreign=1.0)
        train, test = (
            (images.reshape(-1, 8, 8).mT.reshape(images.shape), labels)
            for images, labels in (task.train_data, task.test_data)
        )
        return replace(task, train_data=train, test_data=test)

    swarm = swarm_with_a_fourth(transposed_task)
    swarm.start(0, 1, 2)
    swarm.run_until(lambda: are_all_fitted(swarm), 60)
    swarm.start(3)
    swarm.run_until(lambda: is_refit_by(swarm, 4), 20)
    assert swarm[0].score(swarm[3].task.test_data) > 0.6


def test_the_model_goes_on_improving_without_a_member_that_has_all_classes():
    swarm = swarm_with_a_fourth(partial(skewed_task, 3, foreign=1.0))
    swarm.start(0, 1, 2, 3)
    swarm.run_until(lambda: are_all_fitted(swarm), 60)
    swarm.stop(3)
    swarm.run_until(lambda: is_refit_by(swarm, 3), 30)


def wave(low, high, count):
    inputs = torch.linspace(low, high, count)[torch.randperm(count), None]
    return inputs, torch.sin(2 * inputs)


def regression_task(number):
    """Each member has a third of the inputs' range."""
    model = nn.Sequential(
        nn.Linear(1, 32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 1)
    )
    low = 2 * number - 3
    optimizer = partial(torch.optim.Adam, lr=0.005)
    return Task(model, wave(low, low + 2, 256), wave(low, low + 2, 64), mse_loss, optimizer)


def test_a_regression_model_keeps_the_range_of_an_absent_member():
    everyone = wave(-3, 3, 300)
    swarm = learning_swarm(regression_task, 3)
    swarm.start(0, 1, 2)
    swarm.run(15)
    before = swarm[0].score(everyone)
    swarm.stop(1)
    swarm.run(15)
    assert serves_earlier(swarm)
    assert max(node.score(everyone) for node in swarm.running) < before + 0.02


def test_what_is_left_of_a_crowd_serves_the_winner_of_its_last_comparison(monkeypatch):
    monkeypatch.setattr(keeper, "CROWD_MEMBERS_MIN", 3)
    swarm = learning_swarm(regression_task, 3)
    swarm.start(0, 1, 2)
    swarm.run(15)
    kept = swarm[0].model.learner.keeper
    earlier = kept.weights
    swarm.run_until(lambda: kept.weights is not earlier, 30)
    winner = kept.weights
    swarm.stop(1, 2)
    swarm.run_until(lambda: serves_earlier(swarm), 10)
    assert swarm[0].model.learner.shared_weights() is winner


def test_a_member_that_loses_its_power_just_after_a_refit_serves_the_fitted_model():
    swarm = fitted_swarm()
    swarm.run(0.5)
    before = served(swarm[2])
    swarm.stop(2)
    swarm.partition([2])
    swarm.start(2)
    swarm.run(1)
    assert served(swarm[2]) == before
