"""Ordinary oddities of a task's data cost no training, or get an error that names their cause."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pnode import Task, join
from p2pnode.config.toml import read_toml
from p2pnode.errors import ErrorCode
from p2pnode.formats import CONFIG
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation, run
from p2pnode.tasks.validation import validate
from tests.support.errors import raises

GENERATOR = torch.Generator().manual_seed(0)
LABELS = torch.arange(600) % 4
INPUTS = 2 * torch.eye(4)[LABELS] + torch.randn(600, 4, generator=GENERATOR)
ADAM = partial(torch.optim.Adam, lr=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("period", [15, 3])
def test_masked_samples_cost_an_accumulating_task_no_step(period):
    def task(shard):
        labels = LABELS[:400].clone()
        labels[::period] = -100
        data, test = (INPUTS[:400], labels), (INPUTS[400:], LABELS[400:])
        return Task(nn.Linear(4, 4), data, test, cross_entropy, ADAM, batch_size=1, accumulate=16)

    simulation = Simulation(Scenario(task=task, nodes=2, steps=(30,), seconds=60.0, evaluate_s=1e6))
    assert simulation.run().series[-1].accuracy_min > 0.75
    assert [node.steps_done for node in simulation.swarm.alive] == [30, 30]


@pytest.mark.slow
def test_a_simulated_site_that_batch_norm_cannot_train_is_refused():
    def task(shard):
        count = 1 if shard.index else 100
        model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 4))
        return Task(model, (INPUTS[:count], LABELS[:count]), (INPUTS, LABELS), cross_entropy, ADAM)

    with raises(ErrorCode.TRIAL_FAILED):
        run(Scenario(task=task, nodes=2, steps=(30,)))


def test_a_plan_without_steps_is_refused(tmp_path):
    with raises(ErrorCode.INVALID_VALUE, "steps"):
        join(nn.Linear(4, 4), steps=0, data_dir=tmp_path)


def test_inputs_of_different_lengths_are_named():
    data = (torch.zeros(30, 4), torch.zeros(2, 90)), LABELS[:30]
    with raises(ErrorCode.INVALID_TASK) as caught:
        validate("graph", Task(nn.Linear(4, 4), data, data, cross_entropy, ADAM), True)
    caught.match("30, 2")


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("a = False", "lowercase"),
        ("a = 1\na = 2", "remove"),
        ("a = 1,5", "point"),
        ("a = b", "quotes"),
    ],
)
def test_the_hint_fits_the_mistake_in_a_config_file(text, word, tmp_path):
    (tmp_path / "a.toml").write_text(text)
    with raises(ErrorCode.UNREADABLE_FILE) as caught:
        read_toml(tmp_path / "a.toml", CONFIG)
    caught.match(word)
