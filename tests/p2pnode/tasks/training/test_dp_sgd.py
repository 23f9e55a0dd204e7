"""DP-SGD: the influence of one sample, the noise that is added, and the privacy budget."""

import math
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from p2pnode import BalancedCrossEntropy, Private, Shard, Task
from p2pnode.config.privacy import coarse
from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.privacy.budget import Budget, open_budget
from p2pnode.learning.privacy.randomness import unpredictable_generator
from p2pnode.storage import durable
from p2pnode.tasks.devices import CPU
from p2pnode.tasks.evaluation import evaluate_module
from p2pnode.tasks.loading import make
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.training.dp_sgd import DpSgdSteps
from tests.support.errors import raises
from tests.support.privacy import CLIP, by_accountant, steps_of, task_of


class Centred(nn.Module):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return inputs - inputs.mean(0) / 2


class Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(2, 4)
        self.out = nn.Linear(4, 3)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.out(self.lstm(inputs.view(-1, 2, 2).transpose(0, 1))[0][-1])


class Remembering(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("last", torch.zeros(4))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.last.data.copy_(inputs[0])
        return inputs


class Gated(nn.Module):
    """Mixes samples behind a layer that begins at zero."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(4, 3)
        self.gate = nn.Linear(3, 3)
        nn.init.zeros_(self.gate.weight)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        out = self.first(inputs)
        return out + self.gate(out - out.mean(0))


class Reusing(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 3)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.layer(inputs) + inputs @ self.layer.weight.T


class Stochastic(nn.Module):
    """Has dropout that no layer reveals, and a layer that it never calls."""

    def __init__(self) -> None:
        super().__init__()
        self.used = nn.Linear(4, 3)
        self.unused = nn.Linear(4, 3)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.used(nn.functional.dropout(inputs, 0.5, self.training))


class Flattening(nn.Module):
    """Gives its layer four rows for each sample, which Opacus would clip separately."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(1, 3)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.layer(inputs.reshape(-1, 1)).view(-1, 4, 3).sum(1)


class Padded(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(3, 3, padding_idx=0)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.tokens((inputs > 0).long()).mean(1)


def mlp(*middle: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), *middle, nn.Linear(8, 3))


@cache
def made_once() -> torch.optim.Optimizer:
    return torch.optim.SGD(mlp().parameters())


def moved_by(local: DpSgdSteps, steps: int = 1) -> torch.Tensor:
    before = nn.utils.parameters_to_vector(local.model.parameters()).detach().clone()
    assert math.isfinite(local.learn(steps, 0))
    return nn.utils.parameters_to_vector(local.model.parameters()).detach() - before


def test_steps_in_a_part_of_a_round_are_private_too() -> None:
    local = steps_of(task_of(mlp()), steps=3)
    local.advance(5, 0)
    assert local.steps == 3, "the budget ends them"


def centered_batch(samples: list[Any]) -> tuple[torch.Tensor, torch.Tensor]:
    inputs, labels = map(torch.stack, zip(*samples, strict=True))
    return inputs - inputs.mean(0) / 2, labels


# The model, and the loss for given labels.
TASKS: dict[str, tuple[Callable[[], nn.Module], Callable[[torch.Tensor], Any]]] = {
    "plain": (lambda: mlp(nn.Tanh(), nn.LayerNorm(8)), lambda labels: nn.functional.cross_entropy),
    "shares of classes": (mlp, BalancedCrossEntropy),
    "weights of classes": (mlp, lambda labels: nn.CrossEntropyLoss(torch.tensor([1, 1, 500.0]))),
    "a loss that mixes": (
        mlp,
        lambda labels: lambda out, targets: out.mean(0).square().sum() + 0 * targets.sum(),
    ),
    "a collate function that mixes": (mlp, lambda labels: nn.functional.cross_entropy),
}


@pytest.fixture
def without_noise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Budget, "noise_for", lambda budget, rate: 1e-12)


@pytest.mark.usefixtures("without_noise")
@pytest.mark.parametrize(
    "odd", [(1e4, 2), (math.nan, 0), (1.0, 77)], ids=["huge", "nan", "no such class"]
)
@pytest.mark.parametrize("kind", TASKS)
def test_one_sample_moves_a_step_by_the_clipping_norm_at_most(
    kind: str, odd: tuple[float, int]
) -> None:
    model, loss = TASKS[kind]
    moves = []
    for count in (15, 16):
        torch.manual_seed(0)
        task = task_of(model())
        inputs, labels = (part[:count].clone() for part in task.train_data)
        task = replace(task, train_data=(inputs, labels), loss=loss(labels))
        if "collate" in kind:
            task = replace(task, train_data=TensorDataset(inputs, labels), collate=centered_batch)
        local = steps_of(task)
        inputs[15:], labels[15:] = odd
        moves.append(16 * moved_by(local))
    assert moves[0].norm() > CLIP / 2, "the others count"
    assert (moves[0] - moves[1]).norm() <= CLIP * 1.001
    assert bool(local.trouble) == (
        math.isnan(odd[0]) or (odd[1] == 77 and kind != "a loss that mixes")
    )


@pytest.mark.usefixtures("without_noise")
@pytest.mark.parametrize("batch_size", [16, 5])
def test_without_clipping_a_step_follows_the_mean_gradient(batch_size: int) -> None:
    task = task_of(mlp(), batch_size=batch_size)
    inputs, labels = task.train_data
    loss = task.loss(task.model(inputs), labels)
    gradients = torch.autograd.grad(loss, list(task.model.parameters()))
    moved = moved_by(steps_of(task, clip=1e3, batch_size=16))
    assert torch.allclose(moved, -nn.utils.parameters_to_vector(gradients), atol=1e-6)


@pytest.mark.slow
def test_an_empty_batch_takes_a_noisy_step_that_counts() -> None:
    local = steps_of(task_of(mlp(), 64), steps=40, batch_size=1)
    passes = list[object]()
    local.model.register_forward_pre_hook(lambda model, inputs: passes.append(inputs))
    assert all(moved_by(local).norm() > 0 for _ in range(40))
    assert len(passes) < local.spent().steps == 40


@pytest.mark.parametrize("model", [Stochastic, Padded])
def test_the_trial_accepts_a_suitable_model_and_leaves_it_unchanged(
    model: Callable[[], nn.Module],
) -> None:
    task = task_of(model())
    before = nn.utils.parameters_to_vector(task.model.parameters())
    local = steps_of(task)
    assert nn.utils.parameters_to_vector(task.model.parameters()).equal(before)
    moved_by(local)
    assert not local.trouble
    assert not any(vars(value) for value in task.model.parameters()), "Opacus left nothing behind"


def test_a_generator_does_not_follow_from_its_seed() -> None:
    generator = unpredictable_generator(CPU)
    replayed = torch.Generator().manual_seed(generator.initial_seed())
    draws = [torch.rand(2000, generator=each) for each in (generator, replayed)]
    assert (draws[0] == draws[1]).sum() < 2
    assert float(draws[0].mean()) == pytest.approx(0.5, abs=0.04)


@pytest.mark.long
@pytest.mark.parametrize("epsilon", [0.1, 1000])
def test_noise_is_found_for_the_whole_range_of_epsilon(epsilon: float) -> None:
    budget = Budget(Private(epsilon))
    budget.history[budget.noise_for(0.01), 0.01] = 1000
    assert 0.99 * epsilon < budget.epsilon <= epsilon


def test_noise_matches_the_budget_and_ignores_seeds() -> None:
    moves = []
    for _ in range(2):
        torch.manual_seed(0)
        local = steps_of(
            task_of(nn.Linear(4, 4000), loss=lambda out, targets: 0 * out.sum()), steps=4
        )
        moves.append(moved_by(local, 4))
    [made] = local.spent().history
    assert float(moves[0].std()) == pytest.approx(made.noise * CLIP / 16 * math.sqrt(4), rel=0.03)
    assert torch.initial_seed() != 0, "dropout is not seeded either"
    assert abs(float(torch.cosine_similarity(*moves, 0))) < 0.05


@pytest.mark.long
def test_each_sample_is_drawn_independently_at_the_rate_that_is_counted() -> None:
    sizes = list[int]()
    local = steps_of(task_of(mlp(), 64), steps=300, batch_size=8)
    local.model.register_forward_pre_hook(lambda model, inputs: sizes.append(len(inputs[0])))
    local.learn(300, 0)
    drawn = torch.tensor(sizes + [0] * (300 - len(sizes))).float()
    assert local.spent().history[0].rate == 1 / 8
    assert (float(drawn.mean()), float(drawn.var())) == (
        pytest.approx(8, abs=0.8),
        pytest.approx(7, abs=3),
    )


@pytest.mark.long
def test_the_budget_holds_over_restarts_and_growing_data(tmp_path: Path) -> None:
    for count, asked, made in ((100, 20, 20), (100, 10, 10), (1000, 999, 30), (1000, 5, 0)):
        local = steps_of(task_of(mlp(), count), Budget(Private(3, 60), tmp_path / "budget"))
        local.learn(asked, 0)
        assert local.steps == made
    spent = local.spent()
    assert spent.is_over
    assert [part.rate for part in spent.history] == [16 / 128, 16 / 1024]
    assert 2.9 < spent.epsilon <= 3
    assert spent.epsilon == pytest.approx(by_accountant(spent.history))
    assert by_accountant(spent.history, "prv") < spent.epsilon
    assert (
        not steps_of(task_of(mlp()), Budget(Private(4, 70), tmp_path / "budget")).spent().is_over
    ), "it may be raised"


def test_steps_are_on_disk_when_they_end_and_an_edit_is_detected(tmp_path: Path) -> None:
    steps_of(task_of(mlp()), Budget(Private(8, 10), tmp_path / "budget")).advance(7, 0)
    assert Budget(Private(8), tmp_path / "budget").history.total() == 7
    (tmp_path / "budget").write_bytes((tmp_path / "budget").read_bytes().replace(b" 7]", b" 1]"))
    with raises(ErrorCode.DAMAGED_FILE, str(tmp_path / "budget")):
        Budget(Private(8), tmp_path / "budget")


def test_full_disk_stops_private_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError("no space left")

    local = steps_of(task_of(mlp()), Budget(Private(8, 100), tmp_path / "budget"))
    local.spent()
    monkeypatch.setattr(durable, "put", full)
    for _ in range(3):
        with raises(ErrorCode.DISK_FAILURE, str(tmp_path / "budget")):
            local.learn(5, 0)
    assert local.steps == 5


@pytest.mark.parametrize(
    ("task", "subject", "named"),
    [
        (
            lambda: task_of(mlp(nn.BatchNorm1d(8, affine=False))),
            "model",
            r"'1' \(BatchNorm1d\).* GroupNorm",
        ),
        (lambda: task_of(nn.Sequential(Remembering(), mlp())), "model", "'0.last'"),
        (lambda: task_of(mlp(Centred(), nn.Tanh())), "model", "mixes information"),
        (lambda: task_of(nn.Sequential(Centred(), mlp())), "model", "mixes information"),
        (lambda: task_of(Gated()), "model", "mixes information"),
        (lambda: task_of(Reusing()), "model", "outside of its layer"),
        (lambda: task_of(mlp(nn.ReLU(inplace=True))), "model", "inplace=True"),
        (lambda: task_of(Recurrent()), "model", "LSTM.*ModuleValidator.fix"),
        (lambda: task_of(mlp().bfloat16()), "model", "float32"),
        (
            lambda: task_of(Flattening()),
            "model",
            "first dimension",
        ),
        (lambda: task_of(mlp(), optimizer=torch.optim.LBFGS), "optimizer", "LBFGS"),
        (lambda: task_of(mlp(), optimizer=lambda _: made_once()), "optimizer", "new optimizer"),
        (
            lambda: task_of(mlp(), loss=lambda out, targets: out[1].sum()),
            "model",
            "IndexError",
        ),
    ],
)
def test_unsupported_task_is_refused_by_name(
    task: Callable[[], Task], subject: str, named: str
) -> None:
    with raises(ErrorCode.PRIVACY_UNSUPPORTED, subject) as caught:
        steps_of(task())
    caught.match(f"(?s){named}")


@pytest.mark.long
def test_directory_cannot_switch_privacy(tmp_path: Path) -> None:
    def start(directory: str, private: Private | None, mode: str = "models") -> TaskSession:
        saved = tmp_path / directory / "checkpoint"
        (tmp_path / directory / "blobs").mkdir(parents=True, exist_ok=True)
        settings = TrainerSettings(
            "digits", mode=mode, private=private, resume=saved if saved.exists() else None
        )
        learner = TaskSession(settings, tmp_path / directory / "blobs")
        learner.train(2)
        learner.checkpoint(saved, {})
        return learner

    start("plain", None)
    with raises(ErrorCode.PRIVACY_CHANGED):
        start("plain", Private(8))
    with raises(ErrorCode.PRIVACY_CHANGED):
        open_budget(Private(8), tmp_path / "killed", TrainerSettings("digits", has_run=True))
    start("private", Private(8))
    assert start("private", Private(8)).ready().spent.steps == 4
    with raises(ErrorCode.PRIVACY_CHANGED):
        open_budget(None, tmp_path / "private", TrainerSettings("digits"))
    (tmp_path / "private/privacy.txt").unlink()
    with raises(ErrorCode.PRIVACY_CHANGED):
        start("private", None)
    with raises(ErrorCode.DAMAGED_FILE):
        start("private", Private(8))
    with raises(ErrorCode.PRIVACY_UNSUPPORTED, "mode"):
        start("scalars", Private(8), "scalars")


def test_a_budget_without_steps_can_be_removed_but_not_added_again(tmp_path: Path) -> None:
    Budget(Private(8), tmp_path / "privacy.txt").save()
    assert open_budget(None, tmp_path, TrainerSettings("digits")) is None
    with raises(ErrorCode.PRIVACY_CHANGED):
        open_budget(Private(8), tmp_path, TrainerSettings("digits", has_run=True))


@pytest.mark.quality
def test_digits_are_learned_with_the_defaults() -> None:
    task = make("digits", Shard(), 0)
    samples = Samples.of(task, "train_data", CPU)
    local = DpSgdSteps(task, samples, Budget(Private(8, 300)), threading.Event(), Heartbeat())
    local.learn(300, 0)
    _, accuracy = evaluate_module(task, task.model, Samples.of(task, "test_data", CPU))
    assert accuracy is not None
    assert accuracy > 0.85


def test_numbers_of_samples_are_powers_of_two() -> None:
    assert [coarse(count) for count in (1, 2, 3, 90, 91, 1437, 60_000)] == [
        1,
        2,
        4,
        64,
        128,
        1024,
        65_536,
    ]
