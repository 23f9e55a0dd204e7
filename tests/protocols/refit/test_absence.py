"""An open-ended run with real learners serves what an absent member has taught it."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

from p2pnode import Shard, Task
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.refit import RefitOutcome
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

    for node in swarm.running:
        swarm.post(node.number, ev.AcceptChange())
    swarm.run(1)
    assert worst(swarm) < GOOD_ACCURACY
    assert not any(each.refit.serves_earlier for each in swarm.statuses())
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


def test_the_others_samples_stand_in_for_an_absent_members_classes():
    swarm = fitted_swarm(foreign=0.15)
    before = worst(swarm)
    first = served(swarm[0])
    swarm.stop(2)

    def is_refit_by_two():
        assert worst(swarm) > before - 0.02
        reports = [each.refit.report for each in swarm.statuses()]
        return all((each.outcome, each.members) == (RefitOutcome.KEPT, 2) for each in reports)

    swarm.run_until(lambda: is_refit_by_two() and are_all_fitted(swarm), 60)
    assert served(swarm[0]) == served(swarm[1]) != first
    assert worst(swarm) > before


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
