"""DP-SGD: the influence of one sample, the noise that is added, and the privacy budget."""

from __future__ import annotations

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

from p2pnode import BalancedCrossEntropy, Private, Shard, Task
from p2pnode.config.privacy import coarse
from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.privacy.budget import Budget, open_budget
from p2pnode.protocols.api.jobs import (
    NOISE_UNIT,
    RATE_UNIT,
    AccountPrivacy,
    NoisySteps,
    count_steps,
)
from p2pnode.storage import durable
from p2pnode.tasks.devices import CPU
from p2pnode.tasks.evaluation import evaluate_module
from p2pnode.tasks.loading import make
from p2pnode.tasks.runner.privacy import dp_sgd
from p2pnode.tasks.runner.privacy.dp_sgd import DpSgdSteps, check_private
from p2pnode.tasks.runner.session import TrainingSession
from p2pnode.tasks.samples import Samples
from tests.support.errors import raises

CLIP = 0.1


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


class Remembering(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 3)
        self.register_buffer("last", torch.zeros(4))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.last.data.copy_(inputs[0])
        return super().forward(inputs)


class Gated(nn.Module):
    """Uses a weight twice, or mixes samples, behind a layer that begins at zero."""

    def __init__(self, mixes: bool) -> None:
        super().__init__()
        self.mixes = mixes
        self.first = nn.Linear(4, 3)
        self.gate = nn.Linear(3, 3).requires_grad_(mixes)
        nn.init.zeros_(self.gate.weight)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        out = self.first(inputs)
        return out + self.gate(out - out.mean(0) if self.mixes else inputs @ self.first.weight.T)


def mlp(*middle: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), *middle, nn.Linear(8, 3))


@cache
def made_once() -> torch.optim.Optimizer:
    return torch.optim.SGD(mlp().parameters())


def task_of(model: nn.Module, count: int = 16, **changes: Any) -> Task:
    data = (
        torch.randn(count, 4, generator=torch.Generator().manual_seed(1)),
        torch.arange(count) % 3,
    )
    return replace(
        Task(
            model,
            data,
            data,
            nn.functional.cross_entropy,
            lambda parameters: torch.optim.SGD(parameters, 1.0),
            16,
        ),
        **changes,
    )


def steps_of(task: Task, budget: Budget | None = None, **private: Any) -> DpSgdSteps:
    check_private(task)
    budget = budget or Budget(
        Private(**{"epsilon": 8, "steps": 10, "clip": CLIP, "lr_factor": 1, **private})
    )
    return DpSgdSteps(
        task,
        Samples.of(task, "train_data", torch.device("cpu")),
        budget,
        threading.Event(),
        Heartbeat(),
    )


def moved_by(local: DpSgdSteps, steps: int = 1) -> torch.Tensor:
    before = nn.utils.parameters_to_vector(local.model.parameters()).detach().clone()
    assert math.isfinite(local.learn(steps, 0))
    return nn.utils.parameters_to_vector(local.model.parameters()).detach() - before


def test_steps_in_a_part_of_a_round_are_private_too() -> None:
    local = steps_of(task_of(mlp()), steps=3)
    local.advance(5, 0)
    assert local.steps == 3, "the budget ends them"


def by_dp_accounting(*history: tuple[float, float, int], tight: bool = False) -> float:
    import dp_accounting as dp

    made = dp.pld.PLDAccountant() if tight else dp.rdp.RdpAccountant()
    for rate, noise, steps in history:
        made.compose(dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(noise)), steps)
    return float(made.get_epsilon(1e-5))


# Model, loss by labels, in batches.
TASKS: dict[str, tuple[Callable[[], nn.Module], Callable[[torch.Tensor], Any], bool]] = {
    "plain": (
        lambda: mlp(nn.Tanh(), nn.LayerNorm(8)),
        lambda labels: nn.functional.cross_entropy,
        True,
    ),
    "shares of classes": (mlp, BalancedCrossEntropy, True),
    "weights of classes": (
        mlp,
        lambda labels: nn.CrossEntropyLoss(torch.tensor([1.0, 1.0, 500.0])),
        True,
    ),
    "a loss that mixes": (
        mlp,
        lambda labels: lambda out, targets: out.mean(0).square().sum() + 0 * targets.sum(),
        True,
    ),
    "a model that mixes": (
        lambda: mlp(Centred(), nn.Tanh()),
        lambda labels: nn.functional.cross_entropy,
        False,
    ),
    "a hidden mix": (lambda: Gated(True), lambda labels: nn.functional.cross_entropy, False),
    "a hidden second use": (
        lambda: Gated(False),
        lambda labels: nn.functional.cross_entropy,
        False,
    ),
    "in place": (
        lambda: mlp(nn.ReLU(inplace=True)),
        lambda labels: nn.functional.cross_entropy,
        False,
    ),
    "time first": (Recurrent, lambda labels: nn.functional.cross_entropy, False),
}


@pytest.mark.parametrize(
    "odd", [(1e4, 2), (math.nan, 0), (1.0, 77)], ids=["huge", "nan", "no such class"]
)
@pytest.mark.parametrize("kind", TASKS)
def test_one_sample_moves_a_step_by_the_clipping_norm_at_most(
    kind: str, odd: tuple[float, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    # No noise.
    monkeypatch.setattr(
        dp_sgd, "uniform", lambda count: torch.full((count,), 0.5, dtype=torch.float64)
    )
    model, loss, in_batches = TASKS[kind]
    moves = []
    for count in (15, 16):
        torch.manual_seed(0)
        task = task_of(model())
        inputs, labels = (part[:count].clone() for part in task.train_data)
        local = steps_of(replace(task, train_data=(inputs, labels), loss=loss(labels)))
        assert local.in_batches == in_batches
        inputs[15:], labels[15:] = odd
        moves.append(16 * moved_by(local))
    assert moves[0].norm() > CLIP / 2, "the others count"
    assert (moves[0] - moves[1]).norm() <= CLIP * 1.001
    assert bool(local.trouble) == (
        math.isnan(odd[0]) or (odd[1] == 77 and kind != "a loss that mixes")
    )


def test_noise_matches_the_budget_and_ignores_seeds() -> None:
    moves = []
    for _ in range(2):
        torch.manual_seed(0)
        local = steps_of(
            task_of(nn.Linear(4, 4000), loss=lambda out, targets: 0 * out.sum()), steps=4
        )
        moves.append(moved_by(local, 4))
    [made] = local.spent().history
    assert float(moves[0].std()) == pytest.approx(
        made.noise / NOISE_UNIT * CLIP / 16 * math.sqrt(4), rel=0.03
    )
    assert torch.initial_seed() != 0, "dropout is not seeded either"
    assert abs(float(torch.cosine_similarity(*moves, 0))) < 0.05


@pytest.mark.long
def test_each_sample_is_drawn_independently_at_the_rate_that_is_counted() -> None:
    sizes = list[int]()
    local = steps_of(task_of(mlp(), 64), steps=300, batch_size=8)
    local.model.register_forward_pre_hook(lambda model, inputs: sizes.append(len(inputs[0])))
    local.learn(300, 0)
    drawn = torch.tensor(sizes + [0] * (300 - len(sizes))).float()
    assert local.spent().history[0].rate == RATE_UNIT // 8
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
    history = [
        (part.rate / RATE_UNIT, part.noise / NOISE_UNIT, part.steps) for part in spent.history
    ]
    assert spent.is_over
    assert {rate for rate, _, _ in history} == {16 / 128, 16 / 1024}
    assert 2.9 < spent.epsilon <= 3
    assert spent.epsilon == pytest.approx(by_dp_accounting(*history))
    assert by_dp_accounting(*history, tight=True) < spent.epsilon
    assert (
        not steps_of(task_of(mlp()), Budget(Private(4, 70), tmp_path / "budget")).spent().is_over
    ), "it may be raised"


def test_missed_steps_count_once_also_in_a_new_training_process(tmp_path: Path) -> None:
    missed = AccountPrivacy((NoisySteps(RATE_UNIT // 10, 2000, 50, 7),))
    for _ in range(2):
        assert Budget(Private(8), tmp_path / "budget").spent(missed).history == missed.reported
    (tmp_path / "budget").write_bytes((tmp_path / "budget").read_bytes().replace(b" 50,", b" 10,"))
    with raises(ErrorCode.UNREADABLE_PRIVACY_BUDGET, str(tmp_path / "budget")):
        Budget(Private(8), tmp_path / "budget")


def test_full_disk_stops_private_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError("no space left")

    local = steps_of(task_of(mlp()), Budget(Private(8, 100), tmp_path / "budget"))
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
        (lambda: task_of(Remembering()), "model", "'last'"),
        (lambda: task_of(mlp(), optimizer=torch.optim.LBFGS), "optimizer", "LBFGS"),
        (lambda: task_of(mlp(), optimizer=lambda _: made_once()), "optimizer", "new optimizer"),
        (
            lambda: task_of(mlp(), loss=lambda out, targets: out[1].sum()),
            "loss",
            "IndexError",
        ),
    ],
)
def test_unsupported_task_is_refused_by_name(
    task: Callable[[], Task], subject: str, named: str
) -> None:
    with raises(ErrorCode.PRIVACY_UNSUPPORTED, subject) as caught:
        steps_of(task())
    caught.match(named)


@pytest.mark.long
def test_directory_cannot_switch_privacy(tmp_path: Path) -> None:
    def start(directory: str, private: Private | None, mode: str = "models") -> TrainingSession:
        saved = tmp_path / directory / "checkpoint"
        (tmp_path / directory / "blobs").mkdir(parents=True, exist_ok=True)
        settings = TrainerSettings(
            "digits", mode=mode, private=private, resume=saved if saved.exists() else None
        )
        learner = TrainingSession(settings, tmp_path / directory / "blobs")
        learner.train(2)
        learner.checkpoint(saved, {})
        return learner

    start("plain", None)
    with raises(ErrorCode.PRIVACY_CHANGED):
        start("plain", Private(8))
    with raises(ErrorCode.PRIVACY_CHANGED):
        open_budget(Private(8), tmp_path / "killed", TrainerSettings("digits", has_run=True))
    start("private", Private(8))
    (tmp_path / "private/privacy.txt").unlink()
    with raises(ErrorCode.PRIVACY_CHANGED):
        start("private", None)
    assert count_steps(start("private", Private(8)).ready().spent.history) == 4, (
        "the checkpoint has the steps too"
    )
    with raises(ErrorCode.PRIVACY_UNSUPPORTED, "mode"):
        start("scalars", Private(8), "scalars")


@pytest.mark.long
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
