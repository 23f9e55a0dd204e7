"""`Task(reward=…)`: `check` and `run` take it without a flag, whatever the reward's unit."""

import json
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from p2pnode import ConfigError, ScalarsConfig, Shard, Task
from p2pnode.errors import ErrorCode
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.protocols.api.jobs import StepsTaken, TakeSteps
from p2pnode.simulations.training.zeroth_order import ZerothOrderModel
from p2pnode.tasks.evaluation import evaluate_module
from p2pnode.tasks.loading import make
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.training.batch_losses import spsa_model
from p2pnode.tasks.training.step_sizes import calibrate_task
from p2pnode.tasks.training.trial import try_task
from tests.support.commands import command
from tests.support.daemons import Daemon
from tests.support.daemons import start_daemon as start_daemon
from tests.support.errors import raises
from tests.support.forked_daemons import ForkedDaemon
from tests.support.rewards import linear, plus_50, right, times_1000

LINEAR = "tests.support.rewards:linear"
GIVEN = ScalarsConfig(lr=1e-2, epsilon=0.1, scale=1.0)
CPU = torch.device("cpu")


def changed(**fields: Any) -> Task:
    return make(lambda shard: replace(linear(shard), **fields), Shard(), 0)


def learn(task: Task, count: int) -> StepsTaken:
    samples = Samples.of(task, "train_data", CPU)
    task.scalars = task.scalars or calibrate_task(task, samples)
    model = spsa_model(task, task.model, "task", bytes(32), bytes(32))
    node = ZerothOrderModel(model, samples, np.random.default_rng(0), task, is_poisoner=False)
    made = node.train(TakeSteps(0, count))
    assert sum(model.counts.values()) == len(made.codes), "each entry in the sum is reported"
    return made


def test_check_takes_a_reward() -> None:
    result = command("check", LINEAR, "--json")
    assert result.returncode == 0, result.stderr
    found = json.loads(result.stdout)
    assert found["metric_name"] == "reward"
    assert 0 <= found["metric"] < 0.3


@pytest.mark.parametrize(
    ("fields", "sentence"),
    [
        ({"loss": cross_entropy}, "pass either a reward, or a loss"),
        (
            {"optimizer": torch.optim.Adam},
            "pass either a reward, or a loss",
        ),
        ({"reward": None}, "loss is NoneType.* a reward"),
        (
            {"reward": lambda *_: 1 / 0},
            r"reward failed in .*test_reward.py, line \d+: ZeroDivisionError.*return one finite",
        ),
        ({"reward": lambda *_: None}, "reward failed .*NoneType.*return one finite number"),
        ({"reward": lambda outputs, _: outputs}, "reward failed .*return one finite number"),
        ({"reward": lambda *_: math.nan}, "reward is nan.*return one finite number"),
    ],
)
def test_invalid_reward_is_refused(fields: dict[str, Any], sentence: str) -> None:
    with pytest.raises(ConfigError, match=f"(?s)^task '[^']*': {sentence}"):
        changed(**fields)


def test_reward_is_refused_in_gradient_modes() -> None:
    task = changed()
    samples = Samples.of(task, "train_data", CPU)
    with raises(ErrorCode.UNSUITABLE_MODE, "reward"):
        try_task("task", task, Shard(), samples, samples, Heartbeat())


@pytest.mark.quality
def test_the_unit_of_a_reward_changes_nothing() -> None:
    tasks = [make(function, Shard(), 0) for function in (linear, times_1000, plus_50)]
    assert len({learn(task, 1000).codes for task in tasks}) == 1
    assert (
        evaluate_module(tasks[0], tasks[0].model, Samples.of(tasks[0], "test_data", CPU))[1] or 0
    ) > 0.2, "twice the chance level; six seeds gave 0.28 to 0.45"


def test_a_model_of_zeros_learns() -> None:
    model = torch.nn.Linear(64, 10)
    torch.nn.utils.vector_to_parameters(torch.zeros(650), model.parameters())
    assert any(learn(changed(model=model), 20).codes)


def test_reports_a_reward_that_fails_later() -> None:
    calls = iter(range(30))
    made = learn(changed(reward=lambda *batch: right(*batch) + 0 * next(calls), scalars=GIVEN), 100)
    assert made.codes
    assert "StopIteration" in made.trouble


def test_reports_a_reward_that_never_changes() -> None:
    assert "seldom changes" in learn(changed(reward=lambda *_: 1, scalars=GIVEN), 100).trouble
    with raises(ErrorCode.UNSUITABLE_MODE, "scalars"):
        learn(changed(reward=lambda *_: 1), 1)


@pytest.mark.quality
def test_two_daemons_with_different_data_learn_from_a_reward(
    start_daemon: Callable[..., Daemon],
) -> None:
    start = partial(start_daemon, kind=ForkedDaemon, task=LINEAR, mode="auto", alpha=1.0)
    creator = start("creator")
    friend = start("friend", join=[creator.wait_ready()], shard_index=1)
    friend.wait_ready()
    for daemon in (creator, friend):
        status = daemon.until(
            lambda now: now["ledger"]["authors"] == 2 and (now["test_metric"] or 0) > 0.5, 90
        )
        assert (status["mode"], status["metric"]) == ("scalars", "reward")
