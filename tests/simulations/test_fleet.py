"""Training models as a batch equals training each separately."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.simulations.training.data import (
    Pairs,
    concatenate_shards,
    consolidate,
    require_tensors,
)
from p2pnode.simulations.training.fleet import Fleet, batches
from p2pnode.simulations.training.networks import multilayer_perceptron
from p2pnode.simulations.training.optimizers import NotBatchable
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.samples import Batch
from p2pnode.tasks.task import Task

Loss = Callable[[Tensor, Tensor], Tensor]

ROWS = 5
CLASSES = 3
BATCH = 8
SIZES = (40, 23, 8, 5, 40)  # two shards no larger than a batch
Optimizer = Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer]


def momentum(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.9, weight_decay=1e-2)


def nesterov(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.8, nesterov=True)


def plain(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.1)


def adam(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.Adam(parameters, lr=0.01, weight_decay=0.1, amsgrad=True)


def adamw(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=0.01, betas=(0.8, 0.95), weight_decay=0.1)


def rmsprop(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.RMSprop(parameters, lr=0.003, momentum=0.5, centered=True, weight_decay=0.1)


def groups(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    first, *rest = parameters
    return torch.optim.SGD(
        [
            {"params": [first], "lr": 0.01, "momentum": 0.5},
            {"params": rest, "lr": 0.1, "weight_decay": 0.1},
        ]
    )


def perceptron() -> nn.Module:
    return multilayer_perceptron(6, (7, 5), CLASSES)


def convolutions() -> nn.Module:
    return nn.Sequential(
        *(nn.Unflatten(1, (1, 2, 3)), nn.Conv2d(1, 4, 2, bias=False), nn.BatchNorm2d(4), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(8, CLASSES)),
    )


def frozen_start() -> nn.Module:
    model = perceptron()
    next(model.parameters()).requires_grad_(False)
    return model


class Tied(nn.Module):
    """Two layers with a tied weight, and a scalar parameter."""

    def __init__(self) -> None:
        super().__init__()
        self.one = nn.Linear(6, 6)
        self.other = nn.Linear(6, 6)
        self.head = nn.Linear(6, CLASSES)
        self.other.weight = self.one.weight
        self.scale = nn.Parameter(torch.tensor(0.5))

    def forward(self, x: Tensor) -> Tensor:
        return self.head(torch.tanh(self.other(self.one(x))) * self.scale)  # type: ignore[no-any-return]


class World:
    """A fleet, and separate copies of the same models."""

    def __init__(
        self,
        make: Callable[[], nn.Module] = perceptron,
        optimizer: Optimizer = momentum,
        loss_for: Callable[[Tensor], Loss] = lambda labels: cross_entropy,
        **more: Any,
    ) -> None:
        torch.manual_seed(3)
        self.data: list[Pairs] = [
            (torch.randn(size, 6), torch.randint(CLASSES, (size,))) for size in SIZES
        ]
        self.models = [make() for _ in SIZES]
        self.losses = [loss_for(labels) for _, labels in self.data]
        tasks = [
            Task(copy.deepcopy(model), pairs, pairs, loss, optimizer, BATCH, **more)
            for model, pairs, loss in zip(self.models, self.data, self.losses, strict=True)
        ]
        self.fleet = Fleet(tasks, self.data, [self._rng(row) for row in range(ROWS)])
        self.clip_norm = more.get("clip_norm")
        self.optimizers = [
            optimizer([p for p in model.parameters() if p.requires_grad]) for model in self.models
        ]
        self.orders = [
            batches(len(pairs[0]), BATCH, self._rng(row)) for row, pairs in enumerate(self.data)
        ]

    def _rng(self, row: int) -> np.random.Generator:
        return np.random.default_rng([row, 9])

    def train_alone(self, row: int, steps: int) -> float:
        model = self.models[row]
        optimizer = self.optimizers[row]
        (inputs, targets) = self.data[row]
        model.train()
        losses = []
        for _ in range(steps):
            at = torch.from_numpy(next(self.orders[row]))
            loss = self.losses[row](model(inputs[at]), targets[at])
            optimizer.zero_grad()
            loss.backward()
            if self.clip_norm is not None:
                nn.utils.clip_grad_norm_(model.parameters(), self.clip_norm)
            optimizer.step()
            losses.append(float(loss.detach()))
        return sum(losses) / steps

    def assert_same(self) -> None:
        for row, model in enumerate(self.models):
            state = model.state_dict()
            for name, value in self.fleet.row(row).items():
                torch.testing.assert_close(
                    value, state[name], rtol=2e-4, atol=2e-5, msg=f"row {row}, {name}"
                )


@pytest.mark.parametrize(
    ("make", "optimizer"),
    [
        *(
            (perceptron, optimizer)
            for optimizer in (plain, momentum, nesterov, groups, adam, adamw, rmsprop)
        ),
        *(
            (make, optimizer)
            for make in (convolutions, frozen_start, Tied)
            for optimizer in (groups, adam)
        ),
    ],
)
def test_batched_training_equals_separate_training(
    make: Callable[[], nn.Module], optimizer: Optimizer
) -> None:
    world = World(make, optimizer)
    for _ in range(3):
        for row in range(ROWS):
            world.fleet.enqueue(row, 4)
        for row in range(ROWS):
            assert world.fleet.trained(row) == pytest.approx(world.train_alone(row, 4), rel=1e-4)
    world.assert_same()


def weighted(labels: Tensor) -> Loss:
    weights = torch.bincount(labels, minlength=CLASSES) + 1.0
    return lambda outputs, targets: cross_entropy(outputs, targets, weights)


@pytest.mark.parametrize("loss_for", [BalancedCrossEntropy, weighted])
def test_each_row_uses_its_own_balanced_loss(loss_for: Callable[[Tensor], Loss]) -> None:
    world = World(loss_for=loss_for)
    for row in (0, 2, 3):
        world.fleet.enqueue(row, 4)
    for row in (0, 2, 3):
        assert world.fleet.trained(row) == pytest.approx(world.train_alone(row, 4), rel=1e-4)
    world.assert_same()


@pytest.mark.parametrize("optimizer", [momentum, adam])
def test_batch_composition_does_not_affect_results(optimizer: Optimizer) -> None:
    """This holds although the models have different step counts, and each is clipped separately."""
    world = World(optimizer=optimizer, clip_norm=0.3)
    ask = world.fleet.enqueue
    trained = world.fleet.trained
    ask(0, 3)
    assert trained(0) == pytest.approx(world.train_alone(0, 3), rel=1e-4)
    for row, steps in ((1, 3), (0, 2), (4, 3)):  # two lengths wait together
        ask(row, steps)
    assert trained(4) == pytest.approx(world.train_alone(4, 3), rel=1e-4)
    ask(4, 5)
    ask(2, 5)
    for row, steps in ((4, 5), (1, 3), (2, 5), (0, 2)):
        assert trained(row) == pytest.approx(world.train_alone(row, steps), rel=1e-4)
    world.assert_same()  # row 3 never trained and is unchanged


def test_put_keeps_momentum_until_optimizer_is_reset() -> None:
    kept = World()
    calmed = World()
    for world in (kept, calmed):
        world.fleet.enqueue(0, 3)
        world.fleet.trained(0)
        world.train_alone(0, 3)
        start = {name: value.clone() for name, value in world.models[1].state_dict().items()}
        world.fleet.put(0, start)
        world.models[0].load_state_dict(start)
    calmed.fleet.reset_optimizer(0)
    calmed.optimizers[0] = momentum(calmed.models[0].parameters())
    for world in (kept, calmed):
        world.fleet.enqueue(0, 1)
        world.fleet.trained(0)
        world.train_alone(0, 1)
        world.assert_same()
    weight = "1.weight"
    assert not torch.allclose(kept.fleet.row(0)[weight], calmed.fleet.row(0)[weight])


def test_diverged_model_reports_nan_and_affects_no_other() -> None:
    world = World()
    world.fleet.put(2, {name: value * math.inf for name, value in world.fleet.row(2).items()})
    for row in range(ROWS):
        world.fleet.enqueue(row, 2)
    assert math.isnan(world.fleet.trained(2))
    for row in (0, 1, 3, 4):
        assert world.fleet.trained(row) == pytest.approx(world.train_alone(row, 2), rel=1e-4)


def test_cancelled_row_is_not_trained() -> None:
    world = World()
    world.fleet.enqueue(0, 2)
    world.fleet.enqueue(1, 2)
    world.fleet.cancel(0)
    before = {name: value.clone() for name, value in world.fleet.row(0).items()}
    world.fleet.trained(1)
    assert all(torch.equal(world.fleet.row(0)[name], value) for name, value in before.items())


@pytest.mark.parametrize("make", [convolutions, perceptron])
def test_outputs_and_losses_match_each_model(make: Callable[[], nn.Module]) -> None:
    world = World(make)
    inputs, targets = world.data[0]
    states = [world.fleet.row(row) for row in (3, 1)]
    outputs = list(world.fleet.outputs(states, inputs))
    for row, found in zip((3, 1), outputs, strict=True):
        model = world.models[row].eval()
        torch.testing.assert_close(found, model(inputs).detach())
        expected = float(cross_entropy(model(inputs), targets).detach())
        loss = world.fleet.loss_of(row, world.fleet.row(row), Batch(inputs, targets, len(targets)))
        assert loss == pytest.approx(expected, rel=1e-5)


def test_schedule_follows_each_models_age() -> None:
    world = World(optimizer=adamw, schedule=lambda age: 0.5 if age < 12 else 0.0)
    before = {name: value.clone() for name, value in world.fleet.row(1).items()}
    world.fleet.enqueue(0, 2, age=0)
    world.fleet.enqueue(1, 2, age=12)
    for row in (0, 1):
        world.fleet.trained(row)
    for group in world.optimizers[0].param_groups:
        group["lr"] *= 0.5
    world.train_alone(0, 2)
    assert all(torch.equal(world.fleet.row(1)[name], value) for name, value in before.items()), (
        "it stands still"
    )
    for name, value in world.models[0].state_dict().items():
        torch.testing.assert_close(world.fleet.row(0)[name], value, rtol=2e-4, atol=2e-5)


@pytest.mark.parametrize(
    ("optimizer", "text"),
    [
        (lambda parameters: torch.optim.Adagrad(parameters), "Adagrad"),
        (
            lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.9, dampening=0.5),
            "dampening",
        ),
        (lambda parameters: torch.optim.SGD(parameters, lr=0.1, maximize=True), "maximize"),
        (
            lambda parameters: scheduled(torch.optim.SGD(parameters, lr=0.1)),
            "scheduler",
        ),
    ],
)
def test_unsupported_optimizers_are_not_batchable(optimizer: Optimizer, text: str) -> None:
    with pytest.raises(NotBatchable, match=text):
        World(optimizer=optimizer)


def scheduled(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    torch.optim.lr_scheduler.StepLR(optimizer, 10)
    return optimizer


def test_samples_are_stored_once() -> None:
    inputs = torch.randn(12, 3)
    targets = torch.arange(12)
    slices = [(inputs[at : at + 4], targets[at : at + 4]) for at in (0, 4, 8)]
    assert concatenate_shards(slices)[0].data_ptr() == inputs.data_ptr()

    copies = {node: (x.clone(), other.clone()) for node, (x, other) in enumerate(slices)}
    pieces = consolidate(copies)
    assert all(
        torch.equal(pieces[node][0], x) and torch.equal(pieces[node][1], other)
        for node, (x, other) in copies.items()
    )
    joined, _, first = concatenate_shards(
        [require_tensors(pieces[node], "") for node in (0, 1, 2, 1)]
    )
    assert joined.data_ptr() == concatenate_shards([require_tensors(pieces[0], "")])[0].data_ptr()
    assert first == [0, 4, 8, 4]


def test_batches_are_full_and_cover_all_samples() -> None:
    def drawn(count: int, size: int, rounds: int) -> list[list[int]]:
        order = batches(count, size, np.random.default_rng(1))
        return [next(order).tolist() for _ in range(rounds)]

    epoch = drawn(20, 6, 3)
    assert all(len(batch) == 6 for batch in epoch)
    assert len({index for batch in epoch for index in batch}) == 18
    for batch in drawn(5, 8, 4):
        assert len(batch) == 8
        assert set(batch) == set(range(5))


def test_perceptron_matches_the_paper() -> None:
    torch.manual_seed(0)
    model = multilayer_perceptron(784, (256, 128, 64), 10)
    linears = [layer for layer in model if isinstance(layer, nn.Linear)]
    assert sum(parameter.numel() for parameter in model.parameters()) == 242_762
    for layer in linears:
        bound = math.sqrt(6 / (layer.in_features + layer.out_features))
        assert float(layer.weight.detach().abs().max()) <= bound
        assert float(layer.weight.detach().var()) == pytest.approx(bound**2 / 3, rel=0.1)
        assert not layer.bias.any()
