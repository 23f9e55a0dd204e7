"""Daemons pool their evaluations, and idle or stop together on a plateau."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits

from p2pnode import Config, ConfigError, ErrorCode, Node, Shard, Task
from p2pnode.cli.node.status_view import evaluation_lines
from p2pnode.status.node import NodeState, NodeStatus, TrainerState
from p2pnode.status.serialization import from_json, to_json
from tests.support.nodes_with_ledger import make
from tests.support.waiting import until

__all__ = ["make"]

Make = Callable[..., Node]
SPARSE: dict[str, Any] = {"mode": "sparse", "patience_steps": 100}


def site_data(index: int) -> tuple[torch.Tensor, torch.Tensor]:
    """The labels are noisy, so the loss has a floor. The rows from 200 on are test data."""
    generator = torch.Generator().manual_seed(index)
    inputs = torch.randn(200 + 40 * (index + 1), 4, generator=generator)
    noise = torch.randn(len(inputs), generator=generator)
    return inputs, (inputs.sum(1) + noise > 0).float()[:, None]


def make_site(shard: Shard) -> Task:
    inputs, labels = site_data(shard.index)
    return Task(
        model=nn.Linear(4, 1),
        train_data=(inputs[:200], labels[:200]),
        test_data=(inputs[200:], labels[200:]),
        loss=binary_cross_entropy_with_logits,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.2),
    )


def have_settled(*nodes: Node) -> bool:
    """Return True if no node is training, and each has pooled all evaluations of its model."""
    return all(
        status.trainer.state is not TrainerState.WORKING
        and status.evaluated
        and status.ledger.settled
        and (pooled := status.evaluation.pooled) is not None
        and (pooled.members, pooled.is_exact) == (len(nodes), True)
        for status in (node.status() for node in nodes)
    )


@pytest.mark.long
async def test_members_idle_together_and_resume_for_a_new_member(make: Make) -> None:
    idling = {**SPARSE, "on_plateau": "idle"}
    first = make("first", make_site, **idling)
    second = make("second", make_site, shard_index=1, **idling)
    auditor = make("auditor", make_site, shard_index=2, mode="sparse", evaluate_only=True)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(first)
        await until(lambda: have_settled(first))
        steps_alone = first.status().steps
        for node in (second, auditor):
            await stack.enter_async_context(node)
            await node.join(first.addresses[0])
        await until(lambda: have_settled(first, second, auditor))
        status = auditor.status()
        weights = (await auditor.weights()).to_torch()
        assert first.status().steps > steps_alone

    assert (status.steps, status.trainer.state, status.errors) == (0, TrainerState.EVALUATING, 0)
    assert [(member.name, member.count) for member in status.evaluation.members] == [
        ("auditor", 120),
        ("first", 40),
        ("second", 80),
    ]
    model = nn.Linear(4, 1)
    model.load_state_dict(weights)
    inputs, labels = (
        torch.cat([site_data(index)[part][200:] for index in range(3)]) for part in (0, 1)
    )
    outputs = model(inputs).detach()
    assert status.evaluation.pooled is not None
    metrics = status.evaluation.pooled.metrics
    assert metrics["loss"] == pytest.approx(
        float(binary_cross_entropy_with_logits(outputs, labels))
    )
    assert metrics["accuracy"] == pytest.approx(float(((outputs > 0) == labels).float().mean()))
    assert metrics["auc"] > 0.85
    assert from_json(NodeStatus, to_json(status)).evaluation == status.evaluation
    assert any(
        line.split()[:2] == ["pooled", "240"] for line in evaluation_lines(status.evaluation)
    )


@pytest.mark.long
async def test_by_default_idles_only_until_the_first_partner_joins(make: Make) -> None:
    async with make("first", make_site, **SPARSE, on_plateau="auto") as first:
        await until(lambda: first.status().trainer.state is TrainerState.IDLE)
        steps = first.status().steps
        async with make("second", make_site, shard_index=1, mode="sparse") as second:
            await second.join(first.addresses[0])
            await until(lambda: first.status().steps > steps + 100)
            assert first.status().trainer.state is TrainerState.WORKING


@pytest.mark.long
async def test_members_stop_on_a_plateau(make: Make) -> None:
    stopping = {**SPARSE, "on_plateau": "stop"}
    async with (
        make("first", make_site, **stopping) as first,
        make("second", make_site, shard_index=1, **stopping) as second,
    ):
        await second.join(first.addresses[0])
        await until(lambda: first.state is second.state is NodeState.STOPPED)
    for node in (first, second):
        assert len(node.status().evaluation.members) == 2


@pytest.mark.realtime
async def test_idles_when_whole_models_are_exchanged(make: Make) -> None:
    settings = {"mode": "models", "on_plateau": "idle", "patience_steps": 50}
    async with make("first", make_site, **settings) as node:
        await until(lambda: node.status().trainer.state is TrainerState.IDLE)


@pytest.mark.parametrize(
    "settings",
    [
        {"evaluate_only": True, "on_plateau": "stop"},
        {"patience_steps": 5, "on_plateau": "continue"},
        {"share_status": False, "on_plateau": "idle"},
    ],
)
def test_rejects_settings_without_effect(settings: dict[str, Any]) -> None:
    with pytest.raises(ConfigError) as error:
        Config(**settings)
    assert error.value.code is ErrorCode.CONFLICTING_SETTINGS
