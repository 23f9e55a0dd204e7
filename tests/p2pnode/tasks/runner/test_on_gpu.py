"""Training sessions on a GPU: merges, tasks written for a CPU, and the choice of the device.

The GPU is real if this machine has one. Otherwise it is emulated, and has no float64.
"""

import json
import math
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import SaveModel, TrainerSettings
from p2pnode.protocols.api.jobs import TakeSteps
from p2pnode.protocols.encoding import ENCODINGS, PLAIN, tensors
from p2pnode.protocols.encoding.streamed import copy_to_cpu
from p2pnode.protocols.encoding.tensors import State, state_of
from p2pnode.protocols.merging import RULES
from p2pnode.tasks.devices import resolve_device
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.task import Shard, SubspaceAdapter, Task
from tests.support.commands import command
from tests.support.errors import raises
from tests.support.gpu import GpuProcess, gpu_process
from tests.support.learners import merge_blobs
from tests.support.tasks import adamw, make_task

pytestmark = pytest.mark.long  # Starting the process takes seconds.


@pytest.fixture(scope="module")
def gpu() -> Iterator[GpuProcess]:
    with gpu_process(has_float64=False) as process:
        yield process


def start(directory: Path, task: Callable[[Shard], Task] | str, **settings: Any) -> TaskSession:
    blobs = Path(tempfile.mkdtemp(dir=directory)) / "blobs"
    blobs.mkdir()
    defaults = {"init_seed": 1, "swarm": bytes(16), "author": bytes(32), "merge_momentum": 0.4}
    return TaskSession(TrainerSettings(task, **defaults | settings), blobs)  # type: ignore[arg-type]


def constant_bias(shard: Shard) -> Task:
    """`VarianceCorrected` handles a constant tensor separately.

    The last weight exceeds a CPU's block. The hidden layers are narrow, so aligning them is cheap.
    """
    task = make_task(shard)
    layers = (nn.Linear(2, 8), nn.Linear(8, 8), nn.Linear(8, 8200))
    task.model = nn.Sequential(layers[0], nn.ReLU(), layers[1], nn.ReLU(), layers[2])
    torch.nn.init.constant_(task.model.get_parameter("0.bias"), 0.1)
    return task


def merge_on_both_devices(directory: Path, rule: str, encoding: str, device_block: int) -> None:
    session = partial(start, directory, constant_bias, merge=rule, encoding=encoding)
    offers = [session(device="cpu", init_seed=seed).offered for seed in (2, 3, 4)]
    inputs = [
        (offer.tree.digest, offer.directory / offer.tree.digest.hex(), 1.0) for offer in offers
    ]
    results: list[State] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tensors, "DEVICE_BLOCK", device_block)
        for device in ("cuda", "cpu"):
            node = session(device=device)
            for _ in range(2):  # The second merge has momentum.
                merged = merge_blobs(node, 1.0, inputs, validate=False)
                assert merged.kept
                assert not merged.faults
            assert {value.device.type for value in node.local.model.parameters()} == {device}
            results.append(copy_to_cpu(state_of(node.local.model)))
            assert math.isfinite(node.train(1).loss)
    torch.testing.assert_close(*results, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(
    ("rule", "encoding"),
    [(rule, PLAIN) for rule in RULES] + [("Adaptive", name) for name in ENCODINGS if name != PLAIN],
)
def test_merges_a_large_tensor_like_the_cpu(
    gpu: GpuProcess, tmp_path: Path, rule: str, encoding: str
) -> None:
    gpu.run(merge_on_both_devices, tmp_path, rule, encoding, tensors.DEVICE_BLOCK)


def test_merges_a_tensor_of_several_device_blocks(gpu: GpuProcess, tmp_path: Path) -> None:
    gpu.run(merge_on_both_devices, tmp_path, "Mean", "int8", 30_000)


def mixed_precision(shard: Shard) -> Task:
    return replace(adamw(shard), precision="bf16", clip_norm=1.0)


def resume_on_both_devices(directory: Path, mode: str) -> None:
    task = f"{__name__}:mixed_precision"  # A checkpoint stores the name.
    session = partial(start, directory, task, mode=mode)
    node = session(evaluate_alone=True)
    if mode == "models":
        node.train(3)
    else:
        node.train_locally(TakeSteps(0, 1))
    assert math.isfinite(node.evaluate().test_loss)
    node.save(directory / "model.safetensors", {})
    assert not node.checkpoint(directory / "checkpoint", {}).warnings
    for device in ("cuda", "cpu"):
        resumed = session(device=device, evaluate_alone=True, resume=directory / "checkpoint")
        assert not resumed.warnings
        assert resumed.local.steps == node.local.steps > 0
        assert math.isfinite(resumed.local.learn(1, 0))


@pytest.mark.parametrize("mode", ["models", "sparse"])
def test_resumes_batch_norm_and_adam_on_either_device(
    gpu: GpuProcess, tmp_path: Path, mode: str
) -> None:
    gpu.run(resume_on_both_devices, tmp_path, mode)


def numpy_reward(shard: Shard) -> Task:
    def reward(outputs: Tensor, targets: Tensor) -> float:
        return float((outputs.numpy().argmax(1) == targets.numpy()).mean())

    task = make_task(shard)
    return Task(task.model, task.train_data, task.test_data, reward=reward)


def weighted_loss(shard: Shard) -> Task:
    return replace(make_task(shard), loss=partial(cross_entropy, weight=torch.ones(2)))


def loss_with_hidden_tensor(shard: Shard) -> Task:
    weight = torch.ones(2)
    return replace(
        make_task(shard), loss=lambda outputs, targets: cross_entropy(outputs, targets, weight)
    )


def train_and_evaluate(directory: Path, task: Callable[[Shard], Task], **settings: Any) -> str:
    node = start(directory, task, **settings)
    assert node.train_locally(TakeSteps(0, 2)).codes
    evaluation = node.evaluate()
    assert math.isfinite(evaluation.test_loss)
    assert evaluation.test_metric is not None
    return node.ready().device


@pytest.mark.parametrize("task", [numpy_reward, weighted_loss])
def test_auto_runs_a_task_written_for_the_cpu(
    gpu: GpuProcess, tmp_path: Path, task: Callable[[Shard], Task]
) -> None:
    assert gpu.run(train_and_evaluate, tmp_path, task, mode="auto", is_invited=True) == "cuda"


def adapted(shard: Shard) -> Task:
    task = make_task(shard)
    width = task.train_data[0].shape[1]
    layers = (nn.Unflatten(1, (1, width)), nn.Conv1d(1, 2, 3, padding=1), nn.Flatten())
    model = nn.Sequential(*layers, nn.Linear(2 * width, 2))
    return replace(task, model=model, scalars=None, adapter=SubspaceAdapter())


def export_adapter(directory: Path) -> None:
    node = start(directory, adapted, mode="scalars", is_invited=True)
    node.train_locally(TakeSteps(0, 50))
    node.answer(SaveModel(directory / "out", {}))
    original = adapted(Shard())
    original.model.load_state_dict(load_file(directory / "out"))
    inputs, labels = original.test_data
    loss = cross_entropy(original.model(inputs), labels).item()
    assert loss == pytest.approx(node.evaluate().test_loss, rel=1e-3)


def test_trains_and_exports_an_adapter(gpu: GpuProcess, tmp_path: Path) -> None:
    gpu.run(export_adapter, tmp_path)


def follow_the_hint(directory: Path, mode: str) -> None:
    with raises(ErrorCode.TRIAL_FAILED, "device") as caught:
        start(directory, loss_with_hidden_tensor, mode=mode)
    assert "device=cpu" in str(caught.value)
    assert train_and_evaluate(directory, loss_with_hidden_tensor, mode=mode, device="cpu") == "cpu"


@pytest.mark.parametrize("mode", ["sparse", "scalars"])
def test_suggests_the_cpu_for_a_task_that_needs_it(
    gpu: GpuProcess, tmp_path: Path, mode: str
) -> None:
    gpu.run(follow_the_hint, tmp_path, mode)


def choose_devices(directory: Path) -> None:
    last = f"cuda:{torch.cuda.device_count() - 1}"
    assert train_and_evaluate(directory, make_task, mode="sparse", device=last) == last
    for name in (f"cuda:{torch.cuda.device_count()}", "mps", "xpu:0", "meta"):
        with raises(ErrorCode.DEVICE_UNAVAILABLE, "device") as caught:
            resolve_device(name)
        assert last in str(caught.value)
    for name in ("gpu", "cuda:-1", "cuda:256", "cuda:", "0"):
        with raises(ErrorCode.UNKNOWN_NAME, "device"):
            resolve_device(name)


def test_accepts_present_devices_and_rejects_others(gpu: GpuProcess, tmp_path: Path) -> None:
    gpu.run(choose_devices, tmp_path)


def test_check_names_the_device(gpu: GpuProcess) -> None:
    task = "tests.support.tasks:make_task"
    assert json.loads(gpu.run(command, "check", task, "--json").stdout)["device"] == "cuda"
    lines = gpu.run(command, "check", task, "--device", "cuda:0").stdout.splitlines()
    assert ["device", "cuda:0"] in [line.split() for line in lines]
