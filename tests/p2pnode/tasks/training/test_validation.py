"""Comparing the shared and local models, with any loss and metric."""

import dataclasses
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.learning.files.model_files import load_state
from p2pnode.learning.score import Score
from p2pnode.learning.scoring.scorer import regression
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Metric, Shard, Task
from p2pnode.tasks.training.validation import TaskValidation
from tests.support.processes import environment
from tests.support.tasks import make_task
from tests.support.waiting import COME_S


class Scaled:
    """A stateful loss that keeps a running mean of itself."""

    def __init__(self) -> None:
        self.mean = torch.ones(())

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        loss = cross_entropy(outputs, targets)
        self.mean = 0.9 * self.mean + 0.1 * loss.detach()
        return loss / self.mean


def penalised(outputs: Tensor, targets: Tensor) -> Tensor:
    """With a gradient penalty in training."""
    loss = cross_entropy(outputs, targets)
    if torch.is_grad_enabled():
        [slope] = torch.autograd.grad(loss, outputs, create_graph=True)
        loss = loss + slope.square().sum()
    return loss


def wrong(outputs: Tensor, targets: Tensor) -> Tensor:
    """Count errors."""
    return (outputs.argmax(1) != targets).float().mean()


def one_class(model: nn.Module, bias: float) -> Model:
    """Return weights that predict the same class for every input."""
    return deepcopy(model.state_dict()) | {"2.bias": torch.tensor([-bias, bias])}


def other_class(model: nn.Module) -> Model:
    """Return weights that predict the other class for every input."""
    weights = deepcopy(model.state_dict())
    return weights | {name: -weights[name] for name in ("2.weight", "2.bias")}


def compare(task: Task, test: Samples, untrained: Model, shared: Model) -> list[Score]:
    """Score the task's model, `shared` and `untrained`."""
    own = deepcopy(task.model.state_dict())

    @contextmanager
    def holding(weights: Model | None) -> Iterator[None]:
        load_state(task.model, weights or own)
        yield
        load_state(task.model, own)

    validation = TaskValidation(task, test, np.random.default_rng(0), holding, lambda: None)
    scores = validation.score([own, shared, untrained])
    assert scores is not None
    return scores


def trained(**changes: Any) -> tuple[Task, Samples]:
    """A task whose model has learned, and its test data."""
    task = dataclasses.replace(make_task(Shard(0, 1)), **changes)
    return task, Samples.of(task, "test_data", torch.device("cpu"))


SCORING_SCRIPT = """
import sys
from copy import deepcopy
from tests.p2pnode.tasks.training.test_validation import one_class, compare, trained

task, test = trained()
assert compare(task, test, deepcopy(task.model.state_dict()), one_class(task.model, 5))[1].parts
assert "sympy" not in sys.modules
"""


@pytest.mark.long
def test_scoring_leaves_out_the_imports_that_a_small_device_has_no_memory_for() -> None:
    command = [sys.executable, "-c", SCORING_SCRIPT]
    subprocess.run(command, env=environment(), check=True, timeout=COME_S)


@pytest.mark.parametrize(
    "loss", [nn.CrossEntropyLoss(), nn.CrossEntropyLoss(torch.tensor([1.0, 3.0]))]
)
def test_loss_modules_score_each_sample_like_the_function(loss: nn.Module) -> None:
    comparisons = []
    for each in (loss, cross_entropy):
        torch.manual_seed(0)
        task, test = trained(loss=each)
        found = compare(task, test, deepcopy(task.model.state_dict()), other_class(task.model))
        comparisons.append([part.loss for part in found[1].parts])
    assert comparisons[0] == pytest.approx(comparisons[1], rel=1e-5)
    assert np.std(comparisons[0]) > 1e-3


@pytest.mark.parametrize("loss", [Scaled(), penalised])
def test_custom_loss_is_called_as_in_evaluation(loss: Any) -> None:
    task, test = trained(loss=loss)
    untrained = deepcopy(task.model.state_dict())
    found = compare(task, test, untrained, one_class(task.model, 50.0))
    assert np.isfinite([score.loss for score in found]).all()
    inputs, targets = task.train_data  # type: ignore[misc]
    loss(task.model(inputs), targets).backward()


@pytest.mark.parametrize(
    "metric", [None, Metric(wrong, "errors", lower_is_better=True, percent=True)]
)
def test_wrong_classes_are_a_regression_with_any_metric(
    metric: Metric | None,
) -> None:
    task, test = trained(**({} if metric is None else {"metric": metric}))
    untrained = deepcopy(task.model.state_dict())
    optimizer = torch.optim.SGD(task.model.parameters(), 0.5)
    inputs, targets = task.train_data  # type: ignore[misc]
    for _ in range(200):
        optimizer.zero_grad()
        cross_entropy(task.model(inputs), targets).backward()
        optimizer.step()
    assert regression(*compare(task, test, untrained, other_class(task.model))) > 0.5


def allocate_too_much() -> None:
    torch.empty(2**60, dtype=torch.uint8)


def fail_like_mps() -> None:
    raise RuntimeError("MPS backend out of memory (MPS allocated: 17.9 GB)")


@pytest.mark.parametrize("fail", [allocate_too_much, fail_like_mps])
def test_lack_of_memory_does_not_count_against_a_peers_model(fail: Callable[[], None]) -> None:
    task, test = trained()
    shared = one_class(task.model, 5)

    def fail_for_shared(model: nn.Module, inputs: object) -> None:
        if torch.equal(model.state_dict()["2.bias"], shared["2.bias"]):
            fail()

    task.model.register_forward_pre_hook(fail_for_shared)
    with pytest.raises(RuntimeError, match="memory"):
        compare(task, test, deepcopy(task.model.state_dict()), shared)
