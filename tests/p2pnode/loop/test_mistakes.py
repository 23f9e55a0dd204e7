"""A member's mistakes are caught at that member. All keep one model."""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pnode import AlertCode, Config, Node, Shard, Task
from p2pnode.errors import ErrorCode
from p2pnode.node.daemon import run_daemon
from p2pnode.node.startup import trainer_setup
from p2pnode.node.trainers.supervisor import TrainerSupervisor
from p2pnode.status.node import NodeState
from p2pnode.storage.directory import SAMPLES_FILE
from tests.support.errors import raises
from tests.support.sensors import feed, readings, sensor_task
from tests.support.sites import (
    ALONE,
    INPUTS,
    LABELS,
    LOSS_MAX,
    PLAN,
    Captured,
    Site,
    at_once,
    meet,
    network,
    one_outcome,
    take_step,
)
from tests.support.threaded_trainer import ThreadedTrainer
from tests.support.waiting import COME_S, until, wait_for

pytestmark = pytest.mark.long


NO_PROGRESS = "not clearly better"


def train(
    site: Site,
    steps: int = PLAN,
    *,
    rate: float = 0.1,
    scale: float = 1.0,
    batch_size: int = 32,
    warm_up: Callable[[int], float] = lambda step: 1.0,
) -> None:
    model = site.swarm.model
    optimizer = torch.optim.SGD(model.parameters(), rate)
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = rate * warm_up(step)
        batch = torch.randint(len(INPUTS), (batch_size,))
        loss = cross_entropy(model(scale * INPUTS[batch]), LABELS[batch])
        take_step(site.swarm, optimizer, loss)


def finish(site: Site, steps: int = PLAN, **options: Any) -> None:
    train(site, steps, **options)
    site.swarm.close()


def has_alert(member: Any, code: AlertCode) -> bool:
    return any(alert.code is code for alert in member.status().alerts)


@pytest.mark.parametrize(
    "mistake",
    [pytest.param({"rate": 3.0}, marks=pytest.mark.smoke), {"scale": 80.0, "batch_size": 8}],
)
def test_a_refused_script_publishes_nothing_and_returns_repaired(
    ann: Site, bob: Site, mistake: dict[str, Any], capfd: Captured
) -> None:
    def fail_and_return() -> None:
        with raises(ErrorCode.SETUP_MISMATCH, "sparse.check_setup"):
            finish(bob, **mistake)
        wait_for(lambda: has_alert(ann.swarm, AlertCode.MEMBER_REFUSED), "Ann's alert")
        assert not ann.swarm.status().contributors
        bob.join(min_members=2)
        assert bob.swarm.steps == 0
        bob.finish()

    meet({ann: PLAN, bob: PLAN})
    at_once(ann.finish, fail_and_return)
    assert [member.steps for member in one_outcome(ann, bob).members] == [PLAN, PLAN]
    assert ann.loss < LOSS_MAX
    assert AlertCode.MEMBER_REFUSED in capfd.readouterr().err


def test_a_refused_member_does_not_keep_a_slower_one_in_join(
    ann: Site, bob: Site, cat: Site
) -> None:
    meet({ann: math.inf, bob: math.inf})
    ann.train(3)
    with raises(ErrorCode.SETUP_MISMATCH):
        wait_for(partial(train, bob, 3, rate=3.0), "the refusal")
    cat.join(math.inf, min_members=3)
    assert has_alert(cat.swarm, AlertCode.MEMBER_REFUSED)
    at_once(ann.swarm.close, cat.swarm.close)


def test_a_crash_in_the_first_steps_does_not_bypass_the_check(ann: Site, bob: Site) -> None:
    meet({ann: math.inf, bob: math.inf})
    ann.train(3)
    with suppress(KeyboardInterrupt), bob.swarm:
        train(bob, 1, rate=3.0)
        raise KeyboardInterrupt
    bob.join(math.inf)
    with raises(ErrorCode.SETUP_MISMATCH):
        wait_for(partial(train, bob, 3, rate=3.0), "the refusal")
    ann.swarm.close()


def test_the_override_that_the_error_names_admits_a_script(ann: Site, bob: Site) -> None:
    ann.join(math.inf)
    ann.train(3)
    bob.join(math.inf)
    with raises(ErrorCode.SETUP_MISMATCH) as caught:
        wait_for(partial(train, bob, 3, rate=0.001), "the refusal")
    bob.join(math.inf, config={caught.value.subject: False})
    finish(bob, rate=0.001)
    wait_for(lambda: ann.swarm.status().contributors, "Bob's updates")
    ann.swarm.close()


def test_all_start_over_if_the_starter_was_wrong(ann: Site, bob: Site) -> None:
    meet({ann: math.inf, bob: math.inf})
    train(ann, 3, rate=3.0)
    with raises(ErrorCode.SETUP_MISMATCH):
        wait_for(partial(train, bob, 3), "the refusal")
    ann.swarm.suspend()
    meet({ann: PLAN, bob: PLAN}, run="second")
    at_once(ann.finish, bob.finish)
    one_outcome(ann, bob)


def test_a_hand_written_warm_up_over_unequal_plans_is_no_mistake(ann: Site, bob: Site) -> None:
    def script(site: Site, plan: int) -> None:
        finish(site, plan, warm_up=lambda step: min(1.0, 10 * (step + 1) / plan))

    plans = {ann: 1500, bob: 50}
    meet(plans)
    at_once(*(partial(script, site, plan) for site, plan in plans.items()))
    assert not any(member.dropped_steps for member in one_outcome(ann, bob).members)


def test_the_record_does_not_credit_a_dropped_round(ann: Site, bob: Site, capfd: Captured) -> None:
    def spoil() -> None:
        bob.train(PLAN * 9 // 10, step_s=0.03)
        nn.init.normal_(bob.swarm.model[0].weight, std=3.0)
        bob.finish()

    meet({ann: PLAN, bob: PLAN})
    capfd.readouterr()
    at_once(ann.finish, spoil)
    of_ann, of_bob = one_outcome(ann, bob).members
    assert of_bob.steps < of_bob.taken_steps == of_ann.steps == PLAN
    assert ann.loss < LOSS_MAX
    assert "warning" not in capfd.readouterr().err


def test_members_see_each_others_scores_and_a_lack_of_progress(
    ann: Site, bob: Site, capfd: Captured
) -> None:
    def has_figures() -> bool:
        ann.train(10)
        bob.train(10)
        members = ann.swarm.status().members
        return (
            sum(bool(each.train_loss and each.stride and each.test_loss) for each in members) == 2
        )

    ann.join(math.inf, evaluate=lambda: ann.loss)
    bob.join(math.inf, evaluate=lambda: cross_entropy(bob.swarm.model(INPUTS), 1 - LABELS))
    wait_for(has_figures, "both members' figures")
    of_ann, of_bob = ann.swarm.status().members
    assert of_ann.test_loss < of_bob.test_loss
    ann.swarm.close()
    assert NO_PROGRESS not in capfd.readouterr().err
    bob.swarm.close()
    assert NO_PROGRESS in capfd.readouterr().err


def flipped_task(shard: Shard) -> Task:
    data = (INPUTS, 1 - LABELS)
    return Task(network(), data, data, cross_entropy, partial(torch.optim.SGD, lr=0.1))


def make_task(shard: Shard, rate: float = 0.1, scale: float = 1.0, is_odd: bool = False) -> Task:
    optimizer = partial(torch.optim.SGD, lr=rate)
    inputs = scale * INPUTS
    test_labels = 1 - LABELS if is_odd else LABELS
    return Task(network(), (inputs, LABELS), (inputs, test_labels), cross_entropy, optimizer)


def config_of(directory: Path, inviter: Node | None = None, **settings: Any) -> Config:
    invitations = (inviter.admission.invite(),) if inviter else ()
    local = ALONE | {"listen": tuple(ALONE["listen"])}
    return Config(data_dir=directory, join=invitations, threads=1, **local, **settings)


@pytest.mark.parametrize(
    ("mistake", "trainer"), [("rate=0.001", TrainerSupervisor), ("scale=0.01", ThreadedTrainer)]
)
async def test_a_refused_daemon_exits_unless_it_overrides(
    tmp_path: Path, mistake: str, trainer: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trainer_setup, "TrainerSupervisor", trainer)
    task = f"{__name__}:make_task({mistake})"
    async with Node(config_of(tmp_path / "ann"), make_task, trainer=ThreadedTrainer) as ann:
        for _ in range(2):  # A restart alone does not help.
            with raises(ErrorCode.SETUP_MISMATCH):
                async with asyncio.timeout(COME_S):
                    await run_daemon(config_of(tmp_path / "bob", ann, task=task))
        await until(lambda: has_alert(ann, AlertCode.MEMBER_REFUSED))
        assert not ann.status().contributors
        async with Node(
            config_of(tmp_path / "bob", ann, task=task, check_setup=False), trainer=ThreadedTrainer
        ):
            await until(lambda: ann.status().contributors)
            await until(lambda: not has_alert(ann, AlertCode.MEMBER_REFUSED))


async def test_two_daemons_with_conflicting_labels_stop(tmp_path: Path) -> None:
    plan = {"steps": 2000, "min_members": 2}
    ann = Node(config_of(tmp_path / "ann", **plan), make_task, trainer=ThreadedTrainer)
    with raises(ErrorCode.SETUP_MISMATCH, "labels"):
        async with ann:
            config = config_of(tmp_path / "bob", ann, task=f"{__name__}:flipped_task", **plan)
            with raises(ErrorCode.SETUP_MISMATCH, "labels"):
                async with asyncio.timeout(COME_S):
                    await run_daemon(config)
            await until(lambda: ann.state is NodeState.STOPPED)


async def test_a_device_is_refused_once_it_has_samples(tmp_path: Path) -> None:
    async with Node(config_of(tmp_path / "ann"), sensor_task, trainer=ThreadedTrainer) as ann:
        feed(ann, 32)
        await until(lambda: ann.status().steps)
        with raises(ErrorCode.SETUP_MISMATCH):
            async with Node(
                config_of(tmp_path / "bob", ann), sensor_task, trainer=ThreadedTrainer
            ) as bob:
                for inputs, label in zip(*readings(32, seed=1), strict=True):
                    bob.add_sample(100 * inputs, label)
                await until(lambda: bob.add_sample(100 * inputs, label))
        assert not ann.status().contributors
        (tmp_path / "bob" / SAMPLES_FILE).unlink()
        async with Node(
            config_of(tmp_path / "bob", ann), sensor_task, trainer=ThreadedTrainer
        ) as bob:
            feed(bob, 32)
            await until(lambda: ann.status().contributors)


@pytest.mark.parametrize("is_odd", [False, True])
async def test_a_daemon_reports_a_lack_of_progress(
    tmp_path: Path, is_odd: bool, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trainer_setup, "TrainerSupervisor", ThreadedTrainer)
    caplog.set_level(logging.INFO, "p2pnode")
    task = f"{__name__}:make_task(is_odd={is_odd})"
    await run_daemon(config_of(tmp_path / "ann", task=task, steps=50))
    assert (NO_PROGRESS in caplog.text) == is_odd


@pytest.mark.parametrize("setting", ["one optimizer", "two optimizers", "another model's loss"])
def test_warns_of_trained_tensors_outside_the_model(
    ann: Site, setting: str, capsys: Captured
) -> None:
    model = ann.join(math.inf).model
    head = nn.Linear(2, 2)
    groups = [list(model.parameters()), list(head.parameters())]
    if setting == "one optimizer":
        groups = [groups[0] + groups[1]]
    optimizers = [torch.optim.SGD(group, 0.1) for group in groups]
    for _ in range(5):
        outputs = model(INPUTS)
        loss = cross_entropy(
            outputs if setting == "another model's loss" else head(outputs), LABELS
        )
        loss.backward()
        for optimizer in optimizers:
            optimizer.step()
        ann.swarm.step(loss)
    ann.swarm.close()
    assert capsys.readouterr().err.count("outside the model") == (setting != "another model's loss")
