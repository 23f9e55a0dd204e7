"""Training loops evaluate the shared model across sites."""

import math
import time
from functools import partial

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss

from p2pnode import ConfigError, Swarm
from p2pnode.ipc.messages import Evaluation
from p2pnode.loop.methods.evaluation import LocalEvaluation
from p2pnode.loop.sessions.session import LoopSession
from tests.support.sites import Site, at_once, train_until
from tests.support.sparse_loop import reported
from tests.support.waiting import wait_for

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
def test_members_and_an_auditor_pool_their_evaluations_of_one_model(
    ann: Site, bob: Site, cat: Site
) -> None:
    scripts = []
    for index, site in enumerate((ann, bob, cat)):
        swarm = site.join(STEPS, nn.Linear(4, 1), config={"evaluate_only": site is cat})
        scripts.append(partial(train_and_evaluate, swarm, index, trains=site is not cat))
    [squared_error] = set(at_once(*scripts))

    def is_complete() -> bool:
        pooled = ann.swarm.status().evaluation.pooled
        return pooled is not None and pooled.members == 3 and pooled.is_exact

    wait_for(is_complete, "three evaluations of one model")
    pooled = ann.swarm.status().evaluation.pooled
    assert pooled is not None
    assert pooled.metrics["rmse"] == pytest.approx(math.sqrt(squared_error), rel=1e-4)
    assert pooled.metrics["rmse"] < 0.5


def test_a_loss_alone_needs_its_count() -> None:
    assert LocalEvaluation.of(None, None, loss=torch.tensor(2.0), count=8).metrics == {"loss": 2.0}
    with pytest.raises(ConfigError) as error:
        LocalEvaluation.of(None, None, loss=2.0, count=None)
    assert error.value.subject == "count"


@pytest.mark.long
def test_metrics_of_a_few_samples_stay_out_of_the_shared_status(ann: Site) -> None:
    with ann.join(math.inf, nn.Linear(4, 2)) as swarm:
        for count in (4, 5):
            with swarm.shared():
                metrics = swarm.report_evaluation(torch.ones(count), torch.ones(count).long())
            assert metrics["accuracy"] == 1
            assert bool(reported(swarm)) == (count == 5)
        swarm.close()


@pytest.mark.realtime
def test_the_latest_report_stays_although_an_older_answer_arrives_later(
    ann: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = ann.join(math.inf)
    swarm.report_evaluation(loss=2.0, count=8)
    evaluate = LoopSession.evaluate
    answers = []

    def evaluate_slowly(session: LoopSession) -> Evaluation:
        answers.append(evaluate(session))
        time.sleep(1)  # simulates a thread that has lost the CPU
        return answers[-1]

    monkeypatch.setattr(LoopSession, "evaluate", evaluate_slowly)
    train_until([ann], lambda: answers, "a periodic evaluation")
    swarm.report_evaluation(loss=1.0, count=8)
    time.sleep(2)  # in virtual time, until that answer has arrived
    [own] = swarm.status().evaluation.members
    assert own.metrics == {"loss": 1.0}
