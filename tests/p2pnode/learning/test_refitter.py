"""A member takes part in a refit as long as its loss is known."""

import pytest
import torch
from torch import nn

from p2pnode import Task
from p2pnode.protocols.api.jobs import MeasureLayer
from p2pnode.protocols.api.refit import ModelCut, RefitObstacle
from tests.support.members import learning_swarm

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("weights", "takes_part"), [(None, True), (torch.tensor([1.0, 3]), False)])
def test_a_model_that_has_become_sure_of_all_samples_needs_no_new_evidence(weights, takes_part):
    labels = torch.arange(200) % 2
    data = (torch.eye(2)[labels] + 0.01 * torch.randn(200, 2), labels)
    loss = nn.CrossEntropyLoss(weights)

    def task(number):
        return Task(nn.Linear(2, 2), data, data, loss, lambda each: torch.optim.SGD(each, 0.001))

    swarm = learning_swarm(task, 1)
    swarm.poll_s = 0.1
    swarm.start(0)
    learner = swarm[0].model.learner
    swarm.run_until(lambda: learner.authors.published_steps, 120)
    job = MeasureLayer(cut=ModelCut(position=0))
    assert learner.answer(job).obstacle is RefitObstacle.NONE

    learner.model.base.copy_(torch.tensor([50.0, -50, -50, 50, 0, 0]))
    assert (learner.answer(job).obstacle is RefitObstacle.NONE) == takes_part
