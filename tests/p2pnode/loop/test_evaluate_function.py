"""`join(evaluate=...)`: the user's function runs inside `step`, and leaves no trace in the loop."""

import math
import random
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.errors import ConfigError
from p2pnode.ipc.messages import EvaluateModel
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.sessions import session
from tests.support.sites import INPUTS, LABELS, Captured, Site, network, train_until, weights_of
from tests.support.sparse_loop import TableLoop, reported


@pytest.fixture(autouse=True)
def evaluation_is_always_due(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "EVALUATION_INTERVAL_S", 0.0)
    monkeypatch.setattr(session, "EVALUATION_SHARE_MAX", math.inf)


def train_and_evaluate(ours: TableLoop, peer: TableLoop) -> None:
    for _ in range(5):
        ours.train_with(peer, rounds=1)
        ours.session.evaluate_if_due()


def test_a_loop_reports_the_held_out_loss_of_the_shared_model(
    tmp_path: Path, stack: ExitStack
) -> None:
    ours = TableLoop(1, tmp_path, stack, evaluates=True).restore()
    train_and_evaluate(ours, TableLoop(2, tmp_path, stack, shift=1).restore())
    with ours.loop.holding(ours.session.shared_weights()):
        shared_loss = float(ours.held_out_loss())
    assert ours.ask(EvaluateModel()).test_loss == shared_loss > ours.held_out_loss()


@pytest.mark.slow
def test_an_evaluation_leaves_the_training_unchanged(tmp_path: Path) -> None:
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
            train_and_evaluate(ours, TableLoop(2, directory, stack).restore())
            assert bool(ours.evaluations) == evaluates
            assert torch.is_grad_enabled()
            assert all(layer.training for layer in ours.model.modules())
        draws = [random.random(), np.random.rand(), torch.rand(())]
        return ours.loop.parameters.copy(), ours.model[0].weight.grad, draws

    torch.testing.assert_close(train(evaluates=True), train(evaluates=False), rtol=0, atol=0)


@pytest.mark.slow
def test_an_evaluation_that_fails_is_reported_once(
    tmp_path: Path, stack: ExitStack, capsys: Captured
) -> None:
    class FailingLoop(TableLoop):
        def held_out_loss(self) -> Tensor:
            raise RuntimeError("out of memory")

    ours = FailingLoop(1, tmp_path, stack, evaluates=True).restore()
    train_and_evaluate(ours, TableLoop(2, tmp_path, stack).restore())
    assert capsys.readouterr().err.count("out of memory") == 1


def test_inputs_of_an_evaluation_are_not_taken_for_training_inputs() -> None:
    model = nn.Sequential(nn.BatchNorm1d(2))
    loop = LoopModel(model, frozenset({"0.weight", "0.bias"}))
    loop.step(1.0)
    with loop.holding(loop.parameters.copy()):
        model(torch.randn(8, 2) + 5)
    assert loop.copy_forward() is None
    assert not model.get_buffer("0.running_mean").any()
    loop.step(1.0)
    model(torch.randn(8, 2))
    assert loop.copy_forward() is not None


@pytest.mark.long
def test_evaluate_may_use_the_swarm(ann: Site, bob: Site) -> None:
    model = network()
    calls = []
    refused = []

    def evaluate() -> Tensor:
        given = weights_of(model)
        with swarm.shared() as metrics:
            is_same = torch.equal(weights_of(model), given)
            metrics["loss"] = 1.0
        if not refused:
            with pytest.raises(ConfigError) as error:
                swarm.close()
            refused.append(error.value.subject)
        calls.append((threading.current_thread(), is_same, swarm.status().mode))
        return cross_entropy(model(INPUTS), LABELS)

    with ann.join(math.inf, model, evaluate=evaluate) as swarm, bob.join(math.inf):
        train_until((ann, bob), lambda: calls and swarm.status().merges, "the shared model's score")
        assert not reported(swarm)
    assert set(calls) == {(threading.current_thread(), True, "sparse")}
    assert refused == ["evaluate"]
