"""The creator calibrates the step sizes of `scalars` mode, and the run carries them."""

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import p2pnode
from p2pnode import ErrorCode, ScalarsConfig, Shard, Task
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.protocols.api.jobs import TakeSteps
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, METADATA_FILE
from p2pnode.tasks.digits import digits
from p2pnode.tasks.loading import make
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.training.step_sizes import calibrate_task
from tests.support.errors import raises

VALID = {"lr": 1e-3, "epsilon": 1e-2, "scale": 1.0}


def untuned(shard: Shard) -> Task:
    task = replace(digits(shard), scalars=None)
    next(task.model.parameters()).data[0, 0] = -0.0  # MiniLM has one, which calibration once lost.
    return task


def start(directory: Path, task: str = f"{__name__}:untuned", **changes: Any) -> TaskSession:
    (directory / "blobs").mkdir(parents=True, exist_ok=True)
    settings = TrainerSettings(
        task, mode="scalars", is_invited=True, init_seed=7, shard_count=2, author=bytes(32)
    )
    return TaskSession(replace(settings, **changes), directory / "blobs")


def calibrated(task: Task) -> ScalarsConfig:
    return calibrate_task(task, Samples.of(task, "train_data", torch.device("cpu")))


def test_long_calibration_shows_its_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("p2pnode.tasks.training.step_sizes.PROGRESS_INTERVAL_S", 0.0)
    start(tmp_path)
    done, total = map(int, re.findall(r" (\d+) ", capsys.readouterr().err.splitlines()[-1]))
    assert total / 4 < done <= total


def test_a_guest_and_a_restart_adopt_the_creators_values(tmp_path: Path) -> None:
    creator = start(tmp_path / "a").ready()
    other_data: dict[str, Any] = {"shard_index": 1, "alpha": 0.1}
    assert start(tmp_path / "other", **other_data).ready().step_sizes != creator.step_sizes
    assert start(tmp_path / "a", **other_data).ready().schema_digest == creator.schema_digest

    with raises(ErrorCode.JOIN_TIMED_OUT):
        start(tmp_path / "b", is_guest=True, **other_data)
    weights = (tmp_path / "a" / INITIAL_WEIGHTS_FILE).read_bytes()
    header = weights[: 8 + int.from_bytes(weights[:8], "little")]
    (tmp_path / "b" / METADATA_FILE).write_bytes(header)
    guest = start(tmp_path / "b", is_guest=True, **other_data).ready()
    assert guest.schema_digest == creator.schema_digest
    assert len({(tmp_path / name / INITIAL_WEIGHTS_FILE).read_bytes() for name in "ab"}) == 1


def test_refuses_a_task_that_contradicts_the_run(tmp_path: Path) -> None:
    start(tmp_path)
    with raises(ErrorCode.UNSUITABLE_MODE, "scalars"):
        start(tmp_path, "digits")


@pytest.mark.parametrize(
    "values", [[], {}, VALID | {"lr": 10**400}, VALID | {"code": [1]}, VALID | {"other": 1}]
)
def test_refuses_a_malformed_header(tmp_path: Path, values: object) -> None:
    save_file({"a": torch.ones(1)}, tmp_path / METADATA_FILE, {"scalars": json.dumps(values)})
    with raises(ErrorCode.UNSUITABLE_MODE, "scalars"):
        start(tmp_path)


def test_counts_steps_across_a_restart(tmp_path: Path) -> None:
    session = start(tmp_path)
    assert session.train_locally(TakeSteps(0, 8)).steps == 8
    session.checkpoint(tmp_path / "saved.safetensors", {})
    assert start(tmp_path, resume=tmp_path / "saved.safetensors").ready().steps == 8


def test_calibration_leaves_the_model_unchanged() -> None:
    task = make(untuned, Shard(), 0)
    calibrated(task)
    expected = make(untuned, Shard(), 0).model.state_dict()
    torch.testing.assert_close(task.model.state_dict(), expected, rtol=0, atol=0)


@pytest.mark.parametrize("factor", [0.02, 1000.0])
def test_steps_follow_the_unit_of_the_inputs(factor: float) -> None:
    inputs, labels = digits(Shard()).train_data[:]
    model = nn.Linear(64, 10, bias=False)
    nn.init.zeros_(model.weight)
    plain, scaled = (
        calibrated(Task(model, (each, labels), (each, labels), nn.CrossEntropyLoss()))
        for each in (inputs, factor * inputs)
    )
    assert factor * scaled.lr * scaled.scale == pytest.approx(plain.lr * plain.scale, rel=0.35)


@pytest.mark.quality
@pytest.mark.usefixtures("check_invariants")
def test_a_swarm_learns_without_any_step_size() -> None:
    result = p2pnode.simulate(untuned, mode="scalars", nodes=4, step_s=0.025, seconds=25)
    assert result.summary[0]["mean"] > 0.75


def line(shard: Shard) -> Task:
    inputs = torch.tensor(shard.rng.normal(size=(200, 3)), dtype=torch.float32)
    data = inputs, inputs.sum(1, keepdim=True)
    return Task(nn.Linear(3, 1), data, data, nn.MSELoss(), torch.optim.Adam)


@pytest.mark.quality
@pytest.mark.usefixtures("check_invariants")
def test_members_that_correct_the_same_error_do_not_overshoot() -> None:
    """Each member alone would fit the line within one batch of entries."""
    result = p2pnode.simulate(line, mode="scalars", nodes=4, step_s=0.025, seconds=40, start_s=0)
    assert result.summary[0]["mean"] < 0.1  # From about 3.


@pytest.mark.slow
def test_sampling_noise_is_not_taken_for_a_signal() -> None:
    def sampled(outputs: torch.Tensor, labels: torch.Tensor) -> float:
        return float((outputs.softmax(1).multinomial(1)[:, 0] == labels).float().mean())

    def with_reward(reward: Any, seed: int) -> Task:
        plain = make(untuned, Shard(), seed)
        task = Task(plain.model, plain.train_data, plain.test_data, reward=reward)
        return make(lambda shard: task, Shard(), seed)

    assert all(calibrated(with_reward(sampled, seed)).epsilon > 0.01 for seed in range(6))
    rng = Shard().rng
    with raises(ErrorCode.UNSUITABLE_MODE, "scalars"):
        calibrated(with_reward(lambda *_: rng.random(), 0))


def test_the_sum_has_room_for_distant_targets() -> None:
    task = line(Shard())
    task.train_data[1].add_(200)
    assert 2 ** (31 - calibrated(task).shift) > 1000
