"""`join(evaluate=...)`: the user's function runs inside `step`, and leaves no trace in the loop."""

from __future__ import annotations

import math
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.errors import ConfigError
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.learning.privacy.loop_budget import LoopBudget
from p2pnode.learning.scorer import Scorer
from p2pnode.loop.host.loop_host import LoopHost
from p2pnode.loop.host.model import LoopModel
from p2pnode.protocols.api.jobs import Measure
from tests.p2pnode.loop.test_swarm import ALONE, INPUTS, LABELS, network, trained
from tests.support.sparse_loop import TableLoop, reported
from tests.support.waiting import wait_for


@pytest.mark.slow
def test_a_loop_ignores_a_member_for_its_held_out_loss(tmp_path: Path) -> None:
    with ExitStack() as stack:
        ours = TableLoop(1, tmp_path, stack, evaluates=True).restore()
        culprit = TableLoop(2, tmp_path, stack, shift=1).restore()
        while (ignored := ours.round(culprit).ignored) is None:
            culprit.round(ours)
            assert ours.loop.steps < 2000
        assert ignored.figures.measure is Measure.VALIDATION_LOSS
        assert ignored.figures.own < ignored.figures.shared


@pytest.mark.slow
def test_an_evaluation_leaves_the_training_unchanged(tmp_path: Path) -> None:
    """The peer's large updates are checked, and it is ignored with or without `evaluate`."""

    class CarelessLoop(TableLoop):
        def held_out_loss(self) -> Tensor:
            self.model.eval()
            self.model.zero_grad(set_to_none=False)
            self.model(torch.randn(4, 16) * random.random() * np.random.rand()).sum().backward()
            torch.set_grad_enabled(False)
            return super().held_out_loss()

    def train(*, evaluates: bool) -> tuple[Any, ...]:
        random.seed(0)
        np.random.seed(0)
        directory = tmp_path / str(evaluates)
        with ExitStack() as stack, torch.enable_grad():
            ours = CarelessLoop(1, directory, stack, evaluates=evaluates).restore()
            culprit = TableLoop(2, directory, stack, rate=lambda step: 0.3, shift=1).restore()
            while ours.round().ignored is None:
                culprit.round(ours)
                assert ours.loop.steps < 1000
            assert bool(ours.evaluations) == evaluates
            assert torch.is_grad_enabled()
            assert all(layer.training for layer in ours.model.modules())
        draws = [random.random(), np.random.rand(), torch.rand(())]
        return ours.loop.parameters.copy(), ours.model[0].weight.grad, draws

    torch.testing.assert_close(train(evaluates=True), train(evaluates=False), rtol=0, atol=0)


@pytest.mark.slow
def test_an_evaluation_that_fails_is_reported_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    class FailingLoop(TableLoop):
        def held_out_loss(self) -> Tensor:
            raise RuntimeError("out of memory")

    with ExitStack() as stack:
        ours = FailingLoop(1, tmp_path, stack, evaluates=True).restore()
        ours.train_with(TableLoop(2, tmp_path, stack, shift=1).restore(), rounds=40)
    assert capsys.readouterr().err.count("out of memory") == 1


def test_inputs_of_an_evaluation_are_not_taken_for_training_inputs() -> None:
    model = nn.Sequential(nn.BatchNorm1d(2))
    loop = LoopModel(model, frozenset({"0.weight", "0.bias"}))
    loop.step(1.0)
    with loop.holding(loop.parameters.copy()):
        model(torch.randn(8, 2) + 5)
    assert not loop.has_inputs
    assert not model.get_buffer("0.running_mean").any()
    loop.step(1.0)
    model(torch.randn(8, 2))
    assert loop.has_inputs


@pytest.mark.realtime
def test_an_evaluation_does_not_count_as_time_for_the_exchange() -> None:
    loop = LoopModel(nn.Linear(1, 1), frozenset({"weight", "bias"}))
    work_s = 0.3

    def work() -> bool:
        started = time.thread_time()
        while time.thread_time() - started < work_s:
            pass
        return True

    def run(submit: Callable[[Callable[[], bool]], object]) -> None:
        with ThreadPoolExecutor(1) as beside:
            result = beside.submit(submit, work)

            def is_done() -> bool:
                loop.step(1.0)
                return result.done()

            wait_for(is_done, "the job")

    run(loop.jobs.run_evaluation)
    assert 0 <= loop.jobs.job_s < work_s
    run(loop.jobs.between_steps)
    assert loop.jobs.job_s >= work_s


@pytest.mark.long
def test_evaluate_may_use_the_swarm(tmp_path: Path) -> None:
    model = network()
    peer_model = network()
    peer_optimizer = torch.optim.SGD(peer_model.parameters(), 0.05)
    calls = []
    refused = []

    def evaluate() -> Tensor:
        given = nn.utils.parameters_to_vector(model.parameters())
        with swarm.shared() as metrics:
            is_same = torch.equal(nn.utils.parameters_to_vector(model.parameters()), given)
            metrics["loss"] = 1.0
        if not refused:
            with pytest.raises(ConfigError) as error:
                swarm.close()
            refused.append(error.value.subject)
        calls.append((threading.current_thread(), is_same, swarm.status().mode))
        return cross_entropy(model(INPUTS), LABELS)

    def is_evaluated() -> bool:
        trained(model, swarm, 20)
        for _ in range(20):
            loss = cross_entropy(peer_model(INPUTS), 1 - LABELS)
            loss.backward()  # type: ignore[no-untyped-call]
            peer_optimizer.step()
            peer_optimizer.zero_grad()
            peer.step()  # Without losses, the peer never stops publishing.
        return bool(calls)

    with p2pnode.join(
        model, steps=math.inf, data_dir=tmp_path / "a", config=ALONE, evaluate=evaluate
    ) as swarm:
        invitation = swarm.invite()
        with p2pnode.join(
            peer_model, steps=math.inf, invitation=invitation, data_dir=tmp_path / "b", config=ALONE
        ) as peer:
            wait_for(is_evaluated, "a check of the peer with the opposite labels")
            assert not reported(swarm)
            peer.close()
    assert set(calls) == {(threading.current_thread(), True, "sparse")}
    assert refused == ["evaluate"]


def test_only_another_bias_counts_as_an_offset(tmp_path: Path) -> None:
    """Without `evaluate`, this keeps members with other classes from being ignored."""
    with ExitStack() as stack:
        ours = TableLoop(1, tmp_path, stack).restore()
        while ours.loop.steps < 100:
            ours.round()
        learner = ours.learner
        ours.loop.end()
        evidence = learner.scorer
        local = learner.model.local_parameters()
        biased = local.clone()
        biased[-4:] += torch.tensor([3.0, 3.0, -3.0, -3.0])
        with learner.host.exclusive():
            assert evidence.differ_by_offset(local, biased)
            assert not evidence.differ_by_offset(learner.model.base, local)


@pytest.mark.parametrize(("samples", "is_significant"), [(30, False), (3000, True)])
def test_a_tiny_site_cannot_prove_harm(samples: int, is_significant: bool, tmp_path: Path) -> None:
    with ExitStack() as stack:
        ours = TableLoop(1, tmp_path, stack).restore()
        while ours.loop.steps < 100:
            ours.round()
        learner = ours.learner
        losses = iter([0.5, 1.5, 1.5, 2.0])  # Own, shared, shared after adjustment, and untrained.
        settings = TrainerSettings("custom-loop")
        budget = LoopBudget(None, ours.loop.model, settings, tmp_path, notify=print)
        host = LoopHost(ours.loop, budget, evaluate=lambda: next(losses), samples=samples)
        ours.step()
        evidence = Scorer(learner.model, host)
        with learner.host.exclusive():
            comparison = evidence.compare(learner.model.local_parameters(), learner.model.base)
    assert comparison is not None
    assert (comparison.harm > 0) == is_significant
