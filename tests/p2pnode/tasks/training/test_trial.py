"""A task gets a trial run before a node relies on it, and is unchanged afterward."""

import math
import random
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.errors import ErrorCode
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.tasks.evaluation import evaluate_module
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Metric, Shard, Task
from p2pnode.tasks.training.trial import Trial, try_task
from tests.support.errors import raises

CPU = torch.device("cpu")


class Odd(nn.Module):
    """A classifier with dropout, normalization and two changing buffers.

    One buffer is learned, and the other has the size of the batch.
    """

    codebook: Tensor
    last: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Linear(8, 4)
        self.norm = nn.BatchNorm1d(4)
        self.drop = nn.Dropout()
        self.head = nn.Linear(4, 3)
        self.register_buffer("codebook", torch.zeros(4))
        self.register_buffer("last", torch.zeros(1, 4))
        self.register_buffer("mask", torch.ones(4))

    def forward(self, inputs: Tensor) -> Tensor:
        hidden = self.drop(self.norm(self.body(inputs)))
        if self.training:
            self.codebook.lerp_(hidden.detach().mean(0), 0.1)
            self.last = hidden.detach()
        outputs: Tensor = self.head(hidden * self.mask)
        return outputs


def task(**changes: Any) -> Task:
    torch.manual_seed(0)
    inputs = torch.randn(100, 8)
    data = inputs, inputs[:, :3].argmax(1)
    return replace(
        Task(Odd(), data, data, cross_entropy, lambda p: torch.optim.SGD(p, 0.1)), **changes
    )


def tried(given: Task) -> Trial:
    train, test = (Samples.of(given, field, CPU) for field in ("train_data", "test_data"))
    return try_task("mine", given, Shard(), train, test, Heartbeat())


def test_trial_leaves_model_and_generators_unchanged() -> None:
    given = task()
    before = {
        name: (value, value.clone())
        for name, value in given.model.state_dict(keep_vars=True).items()
    }
    drawn = torch.get_rng_state(), random.getstate(), np.random.get_state()[1].copy()  # type: ignore[union-attr, index]
    tried(given)
    for name, value in given.model.state_dict(keep_vars=True).items():
        was, had = before[name]
        assert value is was, f"{name} is another tensor"
        assert torch.equal(value, had), name
        assert value.grad is None, name
    assert torch.equal(drawn[0], torch.get_rng_state())
    assert drawn[1] == random.getstate()
    assert np.array_equal(drawn[2], np.random.get_state()[1])  # type: ignore[index]


def test_buffers_that_training_changes_are_learned() -> None:
    """This excludes normalization buffers, and buffers whose shape depends on the batch."""
    assert tried(task()).learned == {"codebook"}


def test_the_perplexity_of_a_model_that_diverged_is_infinite() -> None:
    """`math.exp` of such a loss raises an OverflowError."""
    odd_task = task(
        metric=Metric(
            lambda outputs, targets: 1000.0, "perplexity", lower_is_better=True, of_mean=math.exp
        )
    )
    assert tried(odd_task).metric == math.inf
    assert (
        evaluate_module(odd_task, odd_task.model, Samples.of(odd_task, "test_data", CPU))[1]
        == math.inf
    )


class Handwritten(torch.optim.Optimizer):
    def __init__(self, parameters: Iterable[nn.Parameter]) -> None:
        self.defaults = {}
        self.param_groups = [{"params": list(parameters), "lr": 0.05}]
        self.state = defaultdict(dict)

    def zero_grad(self, set_to_none: bool = True) -> None:
        for parameter in self.param_groups[0]["params"]:
            parameter.grad = None

    def step(self, closure: Any = None) -> Any:
        loss = None if closure is None else closure()
        for parameter in self.param_groups[0]["params"]:
            parameter.data.sub_(parameter.grad, alpha=self.param_groups[0]["lr"])
        return loss


def test_accepts_an_optimizer_that_skips_torchs_init() -> None:
    """Many custom optimizers do this, and therefore have no hooks."""
    assert tried(task(optimizer=Handwritten)).loss > 0


class Broken(torch.optim.SGD):
    def step(self, *_: object) -> None:  # type: ignore[override]
        raise RuntimeError("my own bug")


def broken(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return Broken(parameters, 0.1)


def metric(outputs: Tensor, targets: Tensor) -> float:
    raise RuntimeError("my own bug")


class Force(Odd):
    """Outputs a gradient with respect to its input, as atomistic models do."""

    def forward(self, inputs: Tensor) -> Tensor:
        place = inputs.requires_grad_()
        return torch.autograd.grad(super().forward(place).sum(), place, create_graph=True)[0][:, :3]


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        (
            {"optimizer": broken},
            r"'mine'.*first step.*test_trial.py, line \d+: RuntimeError: my own bug",
        ),
        (
            {"metric": metric},
            r"'mine'.*metric.*test_trial.py, line \d+: RuntimeError: my own bug",
        ),
        (
            {"metric": lambda outputs, targets: targets},
            r"metric returns a tensor of shape \(100,\)\n.*return one number",
        ),
        (
            {"metric": lambda outputs, targets: {"f1": 0.5}},
            "metric returns dict\n.*return one number",
        ),
        ({"model": Force()}, "torch.enable_grad"),
        (
            {"train_data": (torch.full((9, 8), torch.nan), torch.ones(9, dtype=torch.int64))},
            "the loss is nan",
        ),
        (
            {"train_data": (torch.ones(9, 8), torch.full((9,), -100))},
            "the loss is nan",
        ),
        (
            {"train_data": (torch.ones(1, 8), torch.ones(1, dtype=torch.int64))},
            "Expected more than 1 value per channel",
        ),
        (
            {"model": nn.Linear(8, 2)},
            "Target 2 is out of bounds",
        ),
    ],
)
def test_failed_trial_names_the_cause(changes: dict[str, Any], says: str) -> None:
    with raises(ErrorCode.TRIAL_FAILED) as caught:
        tried(task(**changes))
    caught.match(says)
