"""A `SubspaceAdapter` learns from forward passes, and exports the user's original model."""

import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load, load_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode import BalancedCrossEntropy, ErrorCode, Private, Shard, SubspaceAdapter, Task, simulate
from p2pnode.ipc.messages import ReadWeights, SaveModel, TrainerSettings
from p2pnode.learning.adapter.merging import merged_state
from p2pnode.protocols.api.jobs import TakeSteps
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, METADATA_FILE
from p2pnode.tasks.adapter import adapt, bases_of, choose_bases
from p2pnode.tasks.evaluation import trained_parameters
from p2pnode.tasks.loading import make
from p2pnode.tasks.runner.session import TaskSession
from tests.support.errors import raises


class Reader(nn.Module):
    """Classifies the first position of a sequence, like BERT, and has a pooler that is unused."""

    def __init__(self) -> None:
        super().__init__()
        self.block = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
        self.head = nn.Linear(8, 2)
        self.pooler = nn.Linear(8, 8)

    def forward(self, inputs: Tensor) -> Tensor:
        states = self.block(inputs)
        self.pooler(states)
        logits: Tensor = self.head(states)[:, 0]
        return logits


def convolutions(kind: Any, **options: Any) -> nn.Module:
    first = kind(2, 4, 3, **options)
    return nn.Sequential(first, nn.ReLU(inplace=True), kind(4, 2, 1, bias=False), Pool())


class Pool(nn.Module):
    def forward(self, inputs: Tensor) -> Tensor:
        return inputs.flatten(2).mean(2)


def gpt() -> nn.Module:
    layer = pytest.importorskip("transformers.pytorch_utils").Conv1D
    return nn.Sequential(layer(6, 6), nn.Tanh(), layer(2, 6))


def reused() -> nn.Module:
    layer = nn.Linear(6, 6)
    return nn.Sequential(layer, nn.Tanh(), layer, nn.Linear(6, 2))


MODELS: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...]]] = {
    "linear": (partial(nn.Linear, 6, 2), (6,)),
    "reused": (reused, (6,)),
    "reader": (Reader, (5, 8)),
    "conv1d": (partial(convolutions, nn.Conv1d, padding="same", dilation=2), (2, 9)),
    "conv2d": (partial(convolutions, nn.Conv2d, padding=1, padding_mode="reflect"), (2, 7, 6)),
    "conv3d": (partial(convolutions, nn.Conv3d, stride=2), (2, 5, 6, 7)),
    "gpt": (gpt, (6,)),
}


def task_of(shard: Shard, name: str = "linear", dtype: str = "float32", **options: Any) -> Task:
    """The inputs have a large mean, which hides the feature that decides the class."""
    build, shape = MODELS[name]
    inputs = torch.randn(300, *shape, generator=torch.Generator().manual_seed(shard.index))
    labels = (inputs.flatten(1)[:, 0] > 0).long()
    data = ((inputs + 3).to(getattr(torch, dtype)), labels)
    torch.manual_seed(0)
    return Task(
        build().to(getattr(torch, dtype)),
        data,
        data,
        loss=lambda outputs, targets: cross_entropy(outputs.float(), targets),
        optimizer=partial(torch.optim.SGD, lr=0.1),
        adapter=SubspaceAdapter(**options),
    )


def session(directory: Path, arguments: str = "", **changes: Any) -> TaskSession:
    (directory / "blobs").mkdir(parents=True, exist_ok=True)
    settings = TrainerSettings(
        f"{__name__}:task_of({arguments})",
        mode="scalars",
        is_invited=True,
        shard_count=2,
        author=bytes(32),
        swarm=bytes(16),
    )
    return TaskSession(replace(settings, **changes), directory / "blobs")


def guest_of(creator: Path, directory: Path, arguments: str = "") -> TaskSession:
    directory.mkdir()
    shutil.copyfile(creator / INITIAL_WEIGHTS_FILE, directory / METADATA_FILE)
    return session(directory, arguments, shard_index=1, is_guest=True)


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float64"])
def test_merged_weights_give_the_original_model_the_same_outputs(name: str, dtype: str) -> None:
    task = task_of(Shard(), name, dtype)
    original = task_of(Shard(), name, dtype).model.eval()
    inputs = task.test_data[0]
    adaptation = adapt(task, choose_bases(task, is_private=False))
    tolerance = 0.05 if dtype == "bfloat16" else 1e-5
    with torch.no_grad():
        before = original(inputs)
        torch.testing.assert_close(task.model.eval()(inputs), before, rtol=0, atol=tolerance)
        for parameter in trained_parameters(task.model):
            parameter.normal_(std=0.3)
        adapted = task.model(inputs)
        original.load_state_dict(dict(merged_state(task.model, adaptation)))
        scale = float(adapted.abs().max())
        assert (adapted - before).abs().max() > 2 * tolerance * scale
        torch.testing.assert_close(original(inputs), adapted, rtol=0, atol=tolerance * scale)


def test_bases_whiten_the_positions_that_affect_the_loss() -> None:
    task = task_of(Shard(), "reader", layers=["head"])
    task.train_data[0][:, 1:] *= 20  # No other position reaches the loss through the head.
    adapt(task, choose_bases(task, is_private=False))
    seen: list[Tensor] = []
    branch = task.model.get_submodule("head.adapter.coefficients")
    branch.register_forward_pre_hook(lambda _, args: seen.append(args[0][:, 0]))
    task.model(task.train_data[0])
    spread = torch.linalg.svdvals(seen[0].detach())
    assert spread[0] < 1.5 * spread[5]


def test_the_default_skips_layers_without_effect(capsys: pytest.CaptureFixture[str]) -> None:
    bases = choose_bases(task_of(Shard(), "reader"), is_private=False)
    assert list(bases) == ["block.linear1", "block.linear2", "head"]
    assert "'pooler' (it has no effect on the loss)" in capsys.readouterr().err


def test_layers_that_cannot_be_adapted_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    assert len(choose_bases(task_of(Shard(), "reader", layers=["block"]), is_private=False)) == 2
    assert "'block.self_attn.out_proj' (the model doesn't call it)" in capsys.readouterr().err
    for layers in (["block.self_attn"], ["head", "tail"]):
        with raises(ErrorCode.INVALID_TASK, "adapter"):
            choose_bases(task_of(Shard(), "reader", layers=layers), is_private=False)


class TiedAutoencoder(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Linear(6, 3)
        self.head = nn.Linear(6, 2)

    def forward(self, inputs: Tensor) -> Tensor:
        logits: Tensor = self.head(self.encoder(inputs) @ self.encoder.weight)
        return logits


def test_a_weight_that_is_also_used_directly_is_not_adapted() -> None:
    task = replace(task_of(Shard()), model=TiedAutoencoder())
    assert list(choose_bases(task, is_private=False)) == ["head"]


@pytest.mark.parametrize("keys", [{"mode": "scalars"}, {"mode": "sparse"}, {"baseline": "fedavg"}])
def test_a_simulation_returns_the_original_models_weights(keys: dict[str, Any]) -> None:
    result = simulate(partial(task_of, name="reused"), nodes=2, seconds=3.0, **keys)
    [[run]] = result.runs.values()
    task = task_of(Shard(), "reused")
    task.model.load_state_dict(result.weights())
    inputs, labels = task.test_data
    loss = task.loss(task.model(inputs), labels).item()
    assert loss == pytest.approx(run.series[-1].nodes[0].score.loss, rel=1e-4)


@pytest.mark.parametrize("damage", [b"", b"x" * 12, b"\xff" * 11, "text"])
def test_a_peers_invalid_basis_is_refused(damage: Any) -> None:
    for name in ("", "missing"):
        with raises(ErrorCode.MODEL_MISMATCH, "adapter"):
            adapt(task_of(Shard()), {name: damage})


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_a_node_learns_and_exports_the_original_model(tmp_path: Path, dtype: str) -> None:
    node = session(tmp_path, f"dtype='{dtype}'")
    node.answer(TakeSteps(0, 300))
    accuracy = node.evaluate().test_metric
    assert accuracy is not None
    assert accuracy > 0.9
    node.answer(SaveModel(tmp_path / "out", {}))
    weights = load_file(tmp_path / "out")
    original = task_of(Shard(), dtype=dtype)
    original.model.load_state_dict(weights)
    inputs, labels = original.test_data
    hits = original.model(inputs).argmax(1) == labels
    assert float(hits.float().mean()) == pytest.approx(accuracy, abs=0.03)
    in_memory = load(node.answer(ReadWeights()))
    torch.testing.assert_close(in_memory, weights, rtol=0, atol=0, check_dtype=False)


def test_a_guest_builds_the_creators_initial_weights_from_their_header(tmp_path: Path) -> None:
    creator = session(tmp_path / "ann")
    guest = guest_of(tmp_path / "ann", tmp_path / "bob")
    assert bases_of(guest.data.task) == bases_of(creator.data.task)
    files = [(tmp_path / name / INITIAL_WEIGHTS_FILE).read_bytes() for name in ("ann", "bob")]
    assert files[0] == files[1], "so it downloads no zeros"
    stranger = session(tmp_path / "eve", shard_index=1)
    assert stranger.ready().schema_digest != creator.ready().schema_digest
    with raises(ErrorCode.METADATA_MISMATCH):
        guest_of(tmp_path / "ann", tmp_path / "cat", "rank=2")


def rewarded(shard: Shard, is_differentiable: bool = True) -> Task:
    task = task_of(shard)
    if not is_differentiable:
        task.model = nn.Sequential(task.model)
        task.model.register_forward_hook(lambda _, args, output: torch.tensor(output.numpy()))

    def accuracy(outputs: Tensor, labels: Tensor) -> float:
        return float((outputs.argmax(1) == labels).float().mean())

    return replace(task, loss=None, optimizer=None, reward=accuracy)  # type: ignore[arg-type]


@pytest.mark.parametrize("is_differentiable", [True, False])
def test_learns_from_a_reward(tmp_path: Path, is_differentiable: bool) -> None:
    node = session(tmp_path, task=f"{__name__}:rewarded(is_differentiable={is_differentiable})")
    node.answer(TakeSteps(0, 400))
    assert (node.evaluate().test_metric or 0) > 0.85


def with_public_data(shard: Shard) -> Task:
    public = task_of(Shard(1, 2)).train_data
    return replace(task_of(shard), adapter=SubspaceAdapter(public_data=public))


@pytest.mark.third_party
def test_a_privacy_budget_requires_public_data(tmp_path: Path) -> None:
    pytest.importorskip("opacus")
    private = {"mode": "sparse", "private": Private(epsilon=8, steps=20)}
    with raises(ErrorCode.PRIVACY_UNSUPPORTED, "adapter"):
        session(tmp_path / "refused", **private)
    node = session(tmp_path / "ann", task=f"{__name__}:with_public_data", **private)
    public = make(task_of, Shard(1, 2), 0)
    public.loss = BalancedCrossEntropy([0] * 99 + [1])  # It must not count.
    public.adapter = SubspaceAdapter(public_data=public.train_data)
    assert bases_of(node.data.task) == choose_bases(public, is_private=True)
    assert node.answer(TakeSteps(0, 1)).steps


def test_an_open_swarm_is_refused(tmp_path: Path) -> None:
    with raises(ErrorCode.INVALID_TASK, "adapter"):
        session(tmp_path, is_invited=False)


def skewed(shard: Shard, is_balanced: bool) -> Task:
    task = task_of(shard)
    inputs, labels = task.train_data
    is_kept = (labels == 0) | (torch.arange(len(labels)) % 12 == 0)
    loss = BalancedCrossEntropy(labels[is_kept]) if is_balanced else cross_entropy
    return replace(
        task,
        train_data=(inputs[is_kept], labels[is_kept]),
        loss=lambda outputs, targets: loss(outputs, targets),
    )


def test_balanced_cross_entropy_works_in_forward_passes(tmp_path: Path) -> None:
    accuracies = []
    for is_balanced in (False, True):
        node = session(tmp_path / str(is_balanced), task=f"{__name__}:skewed({is_balanced=})")
        node.answer(TakeSteps(0, 900))  # The first 200 only warm up.
        accuracies.append(node.evaluate().test_metric or 0)
    assert accuracies[1] > accuracies[0] + 0.05


def with_swapped_labels(shard: Shard) -> Task:
    task = task_of(shard)
    inputs, labels = task.train_data
    task.model.load_state_dict({"weight": torch.eye(2, 6).flip(0), "bias": torch.zeros(2)})
    task.model.weight.data[0] = 0
    task.model.bias.data[1] = -3
    return replace(task, train_data=(inputs, 1 - labels))


def test_a_model_that_stays_worse_than_its_start_is_reported(tmp_path: Path) -> None:
    node = session(tmp_path, task=f"{__name__}:with_swapped_labels")
    node.answer(TakeSteps(0, 200))
    assert [bool(node.evaluate().worse_than_start) for _ in range(3)] == [False, False, True]
