"""Daemons pool their evaluations."""

from collections.abc import Callable
from contextlib import AsyncExitStack

import pytest
import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits

from p2pnode import Config, ConfigError, ErrorCode, Node, Shard, Task
from p2pnode.cli.node.status_view import evaluation_lines
from p2pnode.status.node import NodeStatus, TrainerState
from p2pnode.status.serialization import from_json, to_json
from tests.support.nodes_with_ledger import make
from tests.support.waiting import until

__all__ = ["make"]

Make = Callable[..., Node]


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
        (status.paused or status.trainer.state is TrainerState.EVALUATING)
        and status.evaluated
        and status.ledger.settled
        and (pooled := status.evaluation.pooled) is not None
        and (pooled.members, pooled.is_exact) == (len(nodes), True)
        for status in (node.status() for node in nodes)
    )


@pytest.mark.long
async def test_evaluator_pools_the_metrics_of_all_members(make: Make) -> None:
    first = make("first", make_site, mode="sparse")
    second = make("second", make_site, shard_index=1, mode="sparse")
    auditor = make("auditor", make_site, shard_index=2, mode="sparse", evaluate_only=True)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(first)
        for node in (second, auditor):
            await stack.enter_async_context(node)
            await node.join(first.addresses[0])
        await until(lambda: auditor.status().ledger.authors == 2 and second.status().steps > 200)
        for node in (first, second):
            node.pause(True)
        await until(lambda: have_settled(first, second, auditor))
        status = auditor.status()
        weights = (await auditor.weights()).to_torch()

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


def test_evaluator_must_share_its_status() -> None:
    with pytest.raises(ConfigError) as error:
        Config(evaluate_only=True, share_status=False)
    assert error.value.code is ErrorCode.CONFLICTING_SETTINGS
