"""Training loops evaluate the shared model across sites."""

from __future__ import annotations

import math
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss

import p2pnode
from p2pnode import ConfigError, Swarm
from p2pnode.loop.evaluation import LocalEvaluation
from tests.support.sparse_loop import reported
from tests.support.threads import in_thread
from tests.support.waiting import COME_S, wait_for

LOOPBACK = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}
STEPS = 200


def site_data(index: int) -> tuple[Tensor, Tensor]:
    inputs = torch.randn(40, 4, generator=torch.Generator().manual_seed(index))
    return inputs, inputs.sum(1, keepdim=True) + index / 10


def train_and_evaluate(swarm: Swarm, index: int, *, trains: bool) -> float:
    """Return the squared error of the agreed model on the data of all sites."""
    optimizer = torch.optim.SGD(swarm.model.parameters(), lr=0.05)
    inputs, targets = site_data(index)
    for _ in range(STEPS):
        if trains:
            optimizer.zero_grad()
            mse_loss(swarm.model(inputs), targets).backward()
            optimizer.step()
        swarm.step()
        time.sleep(0.005)  # simulates the duration of a step
    with swarm.shared(wait=True), torch.no_grad():
        outputs = swarm.model(inputs)
        swarm.report_evaluation(outputs, targets, loss=mse_loss(outputs, targets))
        inputs, targets = map(torch.cat, zip(*map(site_data, range(3)), strict=True))
        return mse_loss(swarm.model(inputs), targets).item()


@pytest.mark.long
def test_members_and_an_auditor_pool_their_evaluations_of_one_model(tmp_path: Path) -> None:
    with ExitStack() as stack:

        def join(name: str, invitation: str | None, **settings: object) -> Swarm:
            swarm = p2pnode.join(
                nn.Linear(4, 1),
                steps=STEPS,
                invitation=invitation,
                data_dir=tmp_path / name,
                config={**LOOPBACK, "name": name, **settings},
            )
            stack.callback(swarm.close, wait=False)
            return swarm

        first = join("first", None)
        second = join("second", first.invite())
        auditor = join("auditor", first.invite(), evaluate_only=True)
        runs = [
            in_thread(partial(train_and_evaluate, swarm, index, trains=swarm is not auditor))
            for index, swarm in enumerate((first, second, auditor))
        ]
        [squared_error] = {run.result(COME_S) for run in runs}

        def is_complete() -> bool:
            pooled = first.status().evaluation.pooled
            return pooled is not None and pooled.members == 3 and pooled.is_exact

        wait_for(is_complete, "three evaluations of one model")
        pooled = first.status().evaluation.pooled

    assert pooled is not None
    assert pooled.metrics["rmse"] == pytest.approx(math.sqrt(squared_error), rel=1e-4)
    assert pooled.metrics["rmse"] < 0.5


def test_a_loss_alone_needs_its_count() -> None:
    assert LocalEvaluation.of(None, None, loss=torch.tensor(2.0), count=8).metrics == {"loss": 2.0}
    with pytest.raises(ConfigError) as error:
        LocalEvaluation.of(None, None, loss=2.0, count=None)
    assert error.value.subject == "count"


@pytest.mark.long
def test_metrics_of_a_few_samples_stay_out_of_the_shared_status(tmp_path: Path) -> None:
    with p2pnode.join(nn.Linear(4, 2), steps=math.inf, data_dir=tmp_path, config=LOOPBACK) as swarm:
        for count in (4, 5):
            with swarm.shared():
                metrics = swarm.report_evaluation(torch.ones(count), torch.ones(count).long())
            assert metrics["accuracy"] == 1
            assert bool(reported(swarm)) == (count == 5)
        swarm.close()
