"""A device that gets another architecture never answers worse for it."""

import logging
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn

from p2pnode import AlertCode, BackgroundNode, Config
from p2pnode.status.node import TrainerState
from tests.support.sensors import feed, network, readings, sensor_task
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

INPUTS, LABELS = readings(500, seed=99)
GOOD_ACCURACY = 0.93


def wider_task(shard, *, rate=0.02, names_previous=False):
    task = sensor_task(shard)
    model = nn.Sequential(nn.Linear(4, 48), nn.ReLU(), nn.Linear(48, 2))
    optimizer = partial(task.optimizer, lr=rate)
    previous = network() if names_previous else None
    return replace(task, model=model, optimizer=optimizer, previous=previous)


def edited_task(shard, *, marker, **options):
    """One function whose code changes between two versions of an application."""
    return wider_task(shard, **options) if marker.exists() else sensor_task(shard)


def task_with_more_classes(shard):
    loss = nn.CrossEntropyLoss(weight=torch.ones(3))
    return replace(sensor_task(shard), model=nn.Linear(4, 3), loss=loss)


def start(directory, task, run=""):
    listen = ["/ip4/127.0.0.1/tcp/0"]
    config = Config(data_dir=directory / "node", run=run, listen=listen, mdns=False, upnp=False)
    return BackgroundNode(config, task)


def accuracy(node):
    return (node.predict(INPUTS).argmax(1) == LABELS.numpy()).mean()


def alerts(node):
    return {alert.code for alert in node.status().alerts}


def train_first_version(directory, task):
    with start(directory, task) as node:
        assert not node.is_trained
        node.predict(INPUTS)
        assert AlertCode.MODEL_UNTRAINED in alerts(node)
        feed(node, 200)
        wait_for(lambda: node.status().trainer.state is TrainerState.IDLE, "the plateau")
        assert node.is_trained
        assert AlertCode.MODEL_UNTRAINED not in alerts(node)
        assert accuracy(node) > GOOD_ACCURACY


def test_the_old_model_answers_over_restarts_until_the_new_one_is_better(tmp_path):
    train_first_version(tmp_path, sensor_task)
    for _ in range(2):
        with start(tmp_path, partial(wider_task, rate=1e-7), "v2") as node:
            assert node.is_trained
            assert accuracy(node) > GOOD_ACCURACY
            assert node.status().buffered_samples == 200
            wait_for(lambda: node.status().trainer.state is TrainerState.IDLE, "the plateau")
            assert accuracy(node) > GOOD_ACCURACY
            assert AlertCode.PREVIOUS_MODEL in alerts(node)

    with start(tmp_path, wider_task, "v3") as node:
        assert accuracy(node) > GOOD_ACCURACY
        feed(node, 200, seed=1, is_flipped=True)  # On which the old model is useless.
        wait_for(lambda: not node.status().previous_run, "the new model")
        wait_for(lambda: accuracy(node) < 0.1, "its answers")
    with start(tmp_path, wider_task, "v3") as node:
        assert not node.status().previous_run


def test_a_model_with_other_outputs_does_not_stand_in(tmp_path, caplog):
    train_first_version(tmp_path, sensor_task)
    with caplog.at_level(logging.WARNING), start(tmp_path, task_with_more_classes, "v2") as node:
        assert "other inputs or outputs" in caplog.text
        wait_for(lambda: node.status().test_loss is not None, "an evaluation")
        assert node.predict(INPUTS).shape == (len(INPUTS), 3)


def test_an_edited_task_function_must_name_the_old_layers(tmp_path, caplog):
    marker = tmp_path / "edited"
    train_first_version(tmp_path, partial(edited_task, marker=marker))
    marker.touch()
    task = partial(edited_task, marker=marker, rate=1e-7)
    with caplog.at_level(logging.WARNING), start(tmp_path, task, "v2"):
        assert "Task(previous=...)" in caplog.text

    with start(tmp_path, partial(task, names_previous=True), "v2") as node:
        assert accuracy(node) > GOOD_ACCURACY
