"""A training step matches a hand-written loop, and rare faults in the data do not stop it."""

import copy
import math
import sys
import threading
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import Dataset

from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.files.checkpoint_file import CheckpointFile, write_checkpoint
from p2pnode.learning.forward import arguments
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Task
from p2pnode.tasks.training.local_steps import NEWCOMER_WARMUP_STEPS, LocalSteps

CPU = torch.device("cpu")


def inputs(count: int = 300, seed: int = 0) -> Tensor:
    return torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))


def sgd(parameters: Iterable[nn.Parameter], rate: float = 0.1) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, rate)


def task(**changes: Any) -> Task:
    torch.manual_seed(0)
    data = inputs(), inputs()[:, :3].argmax(1)
    return replace(Task(nn.Linear(8, 3), data, data, cross_entropy, sgd), **changes)


def steps_of(given: Task) -> LocalSteps:
    samples = Samples.of(given, "train_data", CPU)
    return LocalSteps(given, samples, np.random.default_rng(1), threading.Event(), Heartbeat())


def copy_state(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def moved_by(model: nn.Module, before: Tensor) -> float:
    """Return the distance that the parameters have moved."""
    return float(copy_state(model).dist(before))


# --- gradient processing --------------------------------------------------------------------------


def muon_and_adamw(parameters: list[nn.Parameter]) -> tuple[torch.optim.Optimizer, ...]:
    weight, bias = parameters
    return torch.optim.Muon([weight], 0.02), torch.optim.AdamW([bias], 0.01)


def test_two_optimizers_step_as_in_a_written_loop() -> None:
    given = task(optimizer=muon_and_adamw, batch_size=300, schedule=lambda age: 0.5)
    expected = copy.deepcopy(given.model)
    steps_of(given).learn(5, 0)
    optimizers = muon_and_adamw(list(expected.parameters()))
    for optimizer in optimizers:
        optimizer.param_groups[0]["lr"] *= 0.5
    for _ in range(5):
        expected.zero_grad()
        cross_entropy(expected(given.train_data[0]), given.train_data[1]).backward()
        for optimizer in optimizers:
            optimizer.step()
    # Muon computes in bfloat16, so the order of the samples shows.
    torch.testing.assert_close(copy_state(given.model), copy_state(expected), atol=1e-3, rtol=0)


def test_two_optimizers_resume_from_a_checkpoint(tmp_path: Path) -> None:
    straight, resumed = (steps_of(task(optimizer=muon_and_adamw)) for _ in range(2))
    straight.learn(3, 0)
    tensors: dict[str, Tensor] = {}
    warnings: list[str] = []
    state = straight.state_dict("model", tensors, warnings)
    write_checkpoint(tmp_path / "saved", tensors, {}, {}, lambda: None)
    resumed.model.load_state_dict(straight.model.state_dict())
    resumed.skip_to(3)
    resumed.load_state_dict(CheckpointFile(tmp_path / "saved"), state, warnings)
    for local in (straight, resumed):
        local.learn(3, 3)
    assert torch.equal(copy_state(resumed.model), copy_state(straight.model))
    assert warnings == []


def test_gradients_are_clipped_before_the_step() -> None:
    local = steps_of(task(clip_norm=0.001))
    before = copy_state(local.model)
    local.learn(1, 0)
    assert moved_by(local.model, before) == pytest.approx(0.1 * 0.001, rel=1e-3)


def test_hooks_of_the_optimizer_see_the_gradients() -> None:
    norms: list[float] = []

    def hooked(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        kept = list(parameters)
        made = torch.optim.SGD(kept, 0.1)
        made.register_step_pre_hook(
            lambda *_: norms.append(float(nn.utils.clip_grad_norm_(kept, 0.001)))
        )
        return made

    local = steps_of(task(optimizer=hooked))
    before = copy_state(local.model)
    local.learn(1, 0)
    assert norms[0] > 0.01
    assert moved_by(local.model, before) == pytest.approx(0.0001, rel=1e-3)


def test_several_batches_in_a_step_are_one_large_batch() -> None:
    few = steps_of(task(batch_size=32))
    many = steps_of(task(batch_size=8, accumulate=4))
    few.learn(3, 0)
    many.learn(3, 0)
    for parameter, other in zip(few.model.parameters(), many.model.parameters(), strict=True):
        torch.testing.assert_close(parameter, other)


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_half_precision_learns(precision: str) -> None:
    local = steps_of(task(precision=precision))
    first = local.learn(5, 0)
    later = [local.learn(50, 0) for _ in range(2)][-1]
    assert later < 0.8 * first
    assert all(value.dtype == torch.float32 for value in local.model.parameters())


# --- schedules ------------------------------------------------------------------------------------


def test_schedule_follows_model_age() -> None:
    """A node that joins an old swarm starts at the swarm's learning rate, not the initial rate."""
    local = steps_of(task(schedule=lambda age: 0.5 ** (age // 100)))
    local.learn(1, 0)
    assert local.optimizer.param_groups[0]["lr"] == 0.1
    local.learn(NEWCOMER_WARMUP_STEPS, 250)
    assert local.optimizer.param_groups[0]["lr"] == pytest.approx(0.025)


def test_a_newcomer_warms_up_to_the_swarms_rate() -> None:
    local = steps_of(task(schedule=lambda age: 1.0))
    rates = []
    for age in range(500, 530):
        local.learn(1, age)
        rates.append(local.optimizer.param_groups[0]["lr"])
    assert rates == pytest.approx([0.1 * min(1, step / 20) for step in range(1, 31)])


# --- faulty samples -------------------------------------------------------------------------------


def with_a_nan() -> tuple[Tensor, Tensor]:
    spoilt = inputs()
    spoilt[150, 3] = math.nan
    return spoilt, inputs()[:, :3].argmax(1)


def test_bad_sample_is_skipped_and_reported() -> None:
    """Running statistics that the sample has affected are repaired too."""
    model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))
    local = steps_of(task(train_data=with_a_nan(), model=model))
    losses = [local.learn(10, 0) for _ in range(6)]
    assert all(map(math.isfinite, losses))
    assert losses[-1] < losses[0]
    assert local.trouble == "sample 150 isn't used: it has a loss of nan"
    assert local.steps == 60, "the rest of its batch isn't lost"
    assert all(bool(torch.isfinite(value).all()) for value in model.state_dict().values())


def test_learns_if_the_only_batch_has_a_bad_sample() -> None:
    local = steps_of(task(train_data=with_a_nan(), batch_size=300))
    assert math.isfinite(local.learn(5, 0))
    assert local.steps == 5


def test_skipped_batches_are_reported_beside_a_bad_sample() -> None:
    local = steps_of(task(train_data=(inputs(), torch.full((300,), 77))))
    local.samples.leave_out({150: "is damaged"})
    local.learn(2, 0)
    assert "sample 150" in local.trouble
    assert "2 batches" in local.trouble


def test_widespread_missing_values_fail_no_round() -> None:
    """One row in seven has a missing value, so almost every batch is affected."""
    wanted = inputs().sum(1, keepdim=True)
    wanted[::7] = math.nan
    local = steps_of(
        task(
            train_data=(inputs(), wanted),
            model=nn.Linear(8, 1),
            loss=mse_loss,
            optimizer=lambda p: sgd(p, 0.01),
        )
    )
    assert math.isfinite(local.learn(20, 0))
    assert local.steps == 20


def test_inputs_are_detached_from_their_graph() -> None:
    """Otherwise, a second step would backpropagate through the freed graph and fail."""
    made = nn.Linear(8, 8)(inputs())
    for data in ((made, inputs()[:, :3].argmax(1)), [(row, 0) for row in made]):
        assert math.isfinite(steps_of(task(train_data=data)).learn(12, 0))


class SAM(torch.optim.SGD):
    """Sharpness-aware minimization, with its authors' original signature."""

    def step(self, closure: Callable[[], float] | None = None) -> None:  # type: ignore[override]
        assert closure is not None, "SAM requires closure, but it was not provided"
        parameters = [value for group in self.param_groups for value in group["params"]]
        with torch.no_grad():
            away = [0.05 * value.grad / value.grad.norm() for value in parameters]
            for value, by in zip(parameters, away, strict=True):
                value.add_(by)
        torch.enable_grad()(closure)()
        with torch.no_grad():
            for value, by in zip(parameters, away, strict=True):
                value.sub_(by)
        super().step()


def test_an_optimizer_gets_the_closure_that_it_asks_for_only_when_called() -> None:
    given = task(optimizer=lambda parameters: SAM(parameters, 0.1))
    local = steps_of(given)
    first = local.learn(10, 0)
    assert local.steps == 10
    assert local.learn(30, 10) < 0.9 * first


class Rows(Dataset[tuple[Tensor, int]]):
    """Rows of a table; `broken` ones raise."""

    def __init__(
        self, broken: Callable[[int], bool] = lambda index: False, length: int = 300
    ) -> None:
        self.broken = broken
        self.length = length
        self.data = inputs(600)

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        if self.broken(index):
            raise OSError("image file is truncated")
        return self.data[index], int(self.data[index, :3].argmax())


def _is_150(index: int) -> bool:
    return index == 150


def let_workers_go(local: LocalSteps) -> None:
    """Stop the workers now. Otherwise, garbage collection takes 5 s for each in another test."""
    local.feed.go_to(local.feed.position())


@pytest.mark.realtime
@pytest.mark.parametrize("workers", [0, 1])
def test_unreadable_file_is_skipped_and_reported(workers: int) -> None:
    local = steps_of(task(train_data=Rows(_is_150), workers=workers))
    assert math.isfinite(local.learn(10, 0))
    assert local.trouble.startswith("sample 150 isn't used: it can't be read: failed in ")
    assert "image file is truncated" in local.trouble
    assert local.steps == 10
    let_workers_go(local)


@pytest.mark.realtime
def test_workers_change_nothing_but_speed() -> None:
    alone = steps_of(task(train_data=Rows(_is_150)))
    helped = steps_of(task(train_data=Rows(_is_150), workers=1))
    for local in (alone, helped):
        local.learn(11, 0)  # an epoch has nine
    assert alone.feed.position() == helped.feed.position(), "what was only read ahead doesn't count"
    for parameter, other in zip(alone.model.parameters(), helped.model.parameters(), strict=True):
        assert torch.equal(parameter, other)
    let_workers_go(helped)


@pytest.mark.realtime
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, workers are spawned")
def test_workers_read_data_that_cannot_be_pickled() -> None:
    local = steps_of(task(train_data=Rows(lambda index: False), workers=1))
    assert math.isfinite(local.learn(3, 0))
    let_workers_go(local)


def test_unreadable_data_fails_the_round() -> None:
    local = steps_of(task(train_data=Rows(lambda index: True)))
    before = copy_state(local.model)
    assert math.isnan(local.learn(5, 0))
    assert moved_by(local.model, before) == 0


def test_a_data_set_that_grows_is_noticed_at_the_next_epoch() -> None:
    rows = Rows()
    local = steps_of(task(train_data=rows, batch_size=100))
    local.learn(3, 0)
    rows.length = 600
    seen = {index for _ in range(6) for index in local.feed.next()[0]}
    assert seen == set(range(600))


# --- structures -----------------------------------------------------------------------------------


class TwoInputs(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.left = nn.Linear(4, 1)
        self.right = nn.Linear(4, 1)

    def forward(self, left: Tensor, right: Tensor) -> dict[str, Tensor]:
        return {"sum": self.left(left) + self.right(right)}


@pytest.mark.parametrize("form", [tuple, dict])
def test_a_model_may_take_several_inputs_and_return_anything(form: type) -> None:
    left = inputs()[:, :4]
    right = inputs()[:, 4:]
    given = (left, right) if form is tuple else {"right": right, "left": left}
    data = given, inputs().sum(1, keepdim=True)
    local = steps_of(
        task(model=TwoInputs(), train_data=data, loss=lambda out, y: mse_loss(out["sum"], y))
    )
    first = local.learn(5, 0)
    later = [local.learn(50, 0) for _ in range(2)][-1]
    assert later < 0.1 * first


class Sentences(Dataset[tuple[Tensor, int]]):
    """Sentences of different lengths."""

    def __len__(self) -> int:
        return 60

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return torch.full((3 + index % 5,), index % 3), index % 3


def padded(samples: list[Any]) -> tuple[Tensor, Tensor]:
    words, labels = zip(*samples, strict=True)
    return nn.utils.rnn.pad_sequence(list(words), batch_first=True), torch.tensor(labels)


def test_a_collate_function_pads() -> None:
    model = nn.Sequential(nn.EmbeddingBag(3, 8), nn.Linear(8, 3))
    local = steps_of(task(model=model, train_data=Sentences(), collate=padded))
    assert math.isfinite(local.learn(10, 0))


def test_missing_collate_function_is_reported() -> None:
    local = steps_of(task(model=nn.EmbeddingBag(3, 8), train_data=Sentences()))
    assert math.isnan(local.learn(2, 0))
    assert "cannot be batched" in local.trouble


# --- common patterns in user code -----------------------------------------------------------------


def test_clipping_covers_only_the_optimizers_parameters() -> None:
    """Other parameters' gradients are never zeroed, so they would grow and dominate the norm."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))
    local = steps_of(
        task(
            model=model,
            optimizer=lambda _: torch.optim.SGD(model[2].parameters(), 0.5),
            clip_norm=1.0,
        )
    )
    first = local.learn(5, 0)
    assert [local.learn(50, 0) for _ in range(3)][-1] < 0.8 * first


def test_sparse_gradients_are_checked() -> None:
    words = torch.randint(0, 50, (300, 6), generator=torch.Generator().manual_seed(0))
    model = nn.Sequential(nn.EmbeddingBag(50, 8, sparse=True), nn.Linear(8, 3))
    local = steps_of(task(model=model, train_data=(words, inputs()[:, :3].argmax(1))))
    local.give_up_round()
    assert math.isfinite(local.learn(3, 0))


def test_schedule_handles_tensor_rates_and_added_groups() -> None:
    rate = torch.tensor(0.1)
    local = steps_of(
        task(
            optimizer=lambda p: torch.optim.Adam(p, lr=rate, foreach=False),
            schedule=lambda age: 0.5,
        )
    )
    local.learn(2, 0)
    assert float(local.optimizer.param_groups[0]["lr"]) == pytest.approx(0.05)
    local.optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(1))], "lr": 0.2})
    local.learn(1, 0)
    assert local.optimizer.param_groups[1]["lr"] == pytest.approx(0.1)


def test_a_batch_of_texts_is_one_argument() -> None:
    assert arguments(["a", "b"]) == ((["a", "b"],), {})
    assert arguments((1, 2)) == ((1, 2), {})
