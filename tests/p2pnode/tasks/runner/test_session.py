"""A training session that exchanges whole models: merges, validation, export and resuming."""

import math
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import TensorDataset

from p2pnode.errors import ConfigError
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.merging.permutation import chain_of, is_permutation_invariant, reordered
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.storage.safetensors import extract
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.task import Shard, Task
from p2pnode.tasks.training import signals
from tests.support.learners import blob, make_session, merge_blobs
from tests.support.schemas import plain_bytes

ADAM = partial(torch.optim.Adam, lr=0.01)


def with_buffers(shard: Shard) -> Task:
    """A model with batch normalization, dropout and tied weights. Its targets are not classes."""
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.1), nn.Linear(4, 4))
    model[3].weight = model[0].weight
    inputs = torch.from_numpy(shard.rng.normal(size=(33, 4))).float()
    data = (inputs, inputs.flip(1))
    return Task(model, data, data, mse_loss, ADAM, batch_size=16)


def explosive(shard: Shard) -> Task:
    inputs = torch.randn(20, 3)
    data = (inputs, torch.arange(20) % 3)
    return Task(
        nn.Linear(3, 3),
        data,
        data,
        cross_entropy,
        lambda parameters: torch.optim.SGD(parameters, 1e38, momentum=0.9),
    )


def with_lbfgs(shard: Shard) -> Task:
    inputs = torch.randn(20, 3)
    data = (inputs, inputs @ torch.tensor([[1.0], [2.0], [3.0]]))
    return Task(
        nn.Linear(3, 1),
        data,
        data,
        mse_loss,
        torch.optim.LBFGS,
        batch_size=20,
        metric=lambda o, t: (o - t).abs().max(),
    )


def with_chances(shard: Shard) -> Task:
    inputs = torch.from_numpy(shard.rng.normal(size=(64, 4))).float()
    data = (inputs, (inputs.sum(1, keepdim=True) > 0).float())
    model = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 8), nn.Linear(8, 1), nn.Sigmoid())
    return Task(model, data, data, nn.BCELoss(), ADAM)


class Spectral(nn.Module):
    """A layer of a Fourier neural operator: its weights are complex."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(3, 3, dtype=torch.cfloat) * 0.1)
        self.out = nn.Linear(4, 4)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.out(torch.fft.irfft(torch.fft.rfft(inputs) @ self.weight, n=4))  # type: ignore[no-any-return]


def spectral(shard: Shard) -> Task:
    inputs = torch.from_numpy(shard.rng.normal(size=(64, 4))).float()
    data = (inputs, inputs.flip(1))
    return Task(Spectral(), data, data, mse_loss, ADAM)


def make_members(
    directory: Path, task: str = "digits", *, count: int, **settings: Any
) -> Iterator[TaskSession]:
    for i in range(count):
        yield make_session(directory / str(i), task, shard_index=i, shard_count=count, **settings)


def task_name(function: object) -> str:
    return f"{__name__}:{function.__name__}"  # type: ignore[attr-defined]


def write_peer_blob(directory: Path, content: bytes) -> tuple[Digest, Path]:
    digest = Tree.of(content).digest
    path = directory / digest.hex()
    path.write_bytes(content)
    return digest, path


def altered(node: TaskSession, change: object) -> bytes:
    """The node's model with `change` applied to a copy of every floating-point tensor."""
    state = {
        name: value.clone()
        for name, value in tensors.state_of(
            node.local.model, {spec.name for spec in node.offered.schema.tensors}
        ).items()
    }
    return plain_bytes(
        node.offered.schema,
        {n: change(v) if v.is_floating_point() else v for n, v in state.items()},
    )  # type: ignore[operator]


def state(node: TaskSession) -> dict[str, torch.Tensor]:
    return {name: value.clone() for name, value in node.local.model.state_dict().items()}


def same(a: dict[str, torch.Tensor], b: dict[str, torch.Tensor]) -> bool:
    return a.keys() == b.keys() and all(torch.equal(a[name], b[name]) for name in a)


def test_a_merge_is_the_weighted_mean(tmp_path: Path) -> None:
    first, second = make_members(tmp_path, count=2, merge="Mean")
    first.train(10), second.train(10)
    before = state(first)
    other = state(second)
    result = merge_blobs(first, 3.0, [(*blob(second), 1.0)])
    assert result.kept
    assert result.digest == Tree.of(blob(first)[1].read_bytes()).digest
    for name, value in state(first).items():
        assert torch.allclose(value, 0.75 * before[name] + 0.25 * other[name], atol=1e-6)


def test_merge_sends_heartbeats(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, matching the units of unrelated models looks like a hang and ends the process."""
    beats: list[int] = []
    monkeypatch.setattr(Heartbeat, "beat", lambda heartbeat: beats.append(1))
    first, second = (
        make_session(tmp_path / str(i), init_seed=i, merge="Adaptive") for i in range(2)
    )
    beats.clear()
    merge_blobs(first, 1.0, [(*blob(second), 1.0)])
    assert len(beats) > 2 * len(first.offered.schema.tensors)


def test_faulty_models_are_named_and_the_others_merged(tmp_path: Path) -> None:
    first, second = make_members(tmp_path, count=2, merge="Mean")
    first.train(5), second.train(5)
    before = state(first)
    other = state(second)
    good = blob(second)
    whole = good[1].read_bytes()
    bad = [
        write_peer_blob(tmp_path, whole[:-1]),
        write_peer_blob(tmp_path, whole + b"\0"),
        write_peer_blob(tmp_path, b""),
        write_peer_blob(tmp_path, altered(second, lambda v: v * math.nan)),
        write_peer_blob(tmp_path, altered(second, lambda v: v + math.inf)),
    ]
    missing = (Digest(bytes(32)), tmp_path / "missing")
    result = merge_blobs(first, 1.0, [(*m, 1.0) for m in (*bad[:3], missing, good, *bad[3:])])
    assert {digest for digest, _ in result.faults} == {digest for digest, _ in bad}
    assert all(reason for _, reason in result.faults)
    assert result.kept
    assert result.used == (good[0],)
    for name, value in state(first).items():
        assert torch.allclose(value, (before[name] + other[name]) / 2, atol=1e-6)


def test_merge_worse_than_untrained_is_rolled_back_exactly(tmp_path: Path) -> None:
    node = make_session(tmp_path, merge="Mean", init_seed=1)
    node.train(50)
    before = state(node)
    poison = write_peer_blob(tmp_path, altered(node, lambda v: v * -30))
    result = merge_blobs(node, 1.0, [(*poison, 1.0)])
    assert not result.kept
    assert result.loss > node.learner.merger.validation.limit(0.0)
    assert (
        result.digest
        == node.offered.tree.digest
        == Tree.of(plain_bytes(node.offered.schema, before)).digest
    )
    assert same(state(node), before)
    nothing = merge_blobs(node, 1.0, [(*write_peer_blob(tmp_path, b"junk"), 1.0)])
    assert (nothing.kept, nothing.used, len(nothing.faults)) == (False, (), 1)
    assert math.isnan(nothing.loss)
    assert same(state(node), before)


def test_model_that_makes_the_loss_raise_is_refused(tmp_path: Path) -> None:
    """The weights are finite, but the outputs are not.

    Regression test: the training process crashed five times, and no honest model was merged.
    """
    first, second = make_members(tmp_path, task_name(with_chances), count=2, merge="Mean")
    first.train(50), second.train(50)
    before = state(first)
    poison = write_peer_blob(
        tmp_path,
        altered(
            first,
            lambda v: torch.where(torch.arange(v.numel()).view(v.shape) % 2 == 0, 1e30, -1e30),
        ),
    )
    assert not merge_blobs(first, 1.0, [(*poison, 1.0)]).kept
    assert same(state(first), before)
    result = merge_blobs(first, 1.0, [(*blob(second), 1.0), (*poison, 1.0)])
    assert result.kept
    assert result.used == (second.offered.tree.digest,)
    assert result.harmful == (poison[0],)


def with_little_memory(shard: Shard) -> Task:
    """A task whose allocation fails for weights that are all zero, and so only in a merge."""

    def allocate(layer: nn.Module, inputs: object) -> None:
        if not layer.get_parameter("weight").any():
            torch.empty(2**60, dtype=torch.uint8)

    task = with_chances(shard)
    task.model.get_submodule("0").register_forward_pre_hook(allocate)
    return task


def test_lack_of_memory_does_not_make_a_model_harmful(tmp_path: Path) -> None:
    [member] = make_members(tmp_path, task_name(with_little_memory), count=1, merge="Mean")
    member.train(50)
    zeros = write_peer_blob(tmp_path, altered(member, torch.zeros_like))
    with pytest.raises(RuntimeError, match="allocate"):
        merge_blobs(member, 0.0, [(*zeros, 1.0)])


def test_models_with_flipped_outputs_get_little_weight(tmp_path: Path) -> None:
    """Such models are no farther away than honest ones, and a merge with them would be kept."""
    first, second, third = make_members(tmp_path, count=3, merge="Mean")
    for node in (first, second, third):
        node.train(60)
    honest = (state(first)["2.weight"] + state(second)["2.weight"]) / 2
    turned = [
        write_peer_blob(tmp_path, altered(node, lambda v: v.flip(0) if len(v) == 10 else v))
        for node in (second, third)
    ]
    result = merge_blobs(
        first, 1.0, [(*blob(second), 1.0), *((*attacker, 1.0) for attacker in turned)]
    )
    assert result.kept
    assert result.used[0] == second.offered.tree.digest
    away = (state(second)["2.weight"].flip(0) + state(third)["2.weight"].flip(0)) / 2 - honest
    assert (state(first)["2.weight"] - honest).norm() < 0.1 * away.norm(), (
        "it would move halfway if they had full weight"
    )


def test_buffers_and_tied_weights_survive_merge_and_resume(tmp_path: Path) -> None:
    first, second = make_members(tmp_path, task_name(with_buffers), count=2)
    assert first.evaluate().test_metric is None
    first.train(30), second.train(10)
    before = state(first)
    assert before["1.num_batches_tracked"] == 30
    assert not merge_blobs(
        first, 1.0, [(*write_peer_blob(tmp_path, altered(first, lambda v: v * 1e6)), 1.0)]
    ).kept
    assert same(state(first), before)
    assert merge_blobs(first, 1.0, [(*blob(second), 1.0)]).kept
    assert first.local.model[3].weight is first.local.model[0].weight  # type: ignore[index]
    assert not same(state(first), before)
    first.checkpoint(tmp_path / "saved.safetensors", {})
    again = make_session(
        tmp_path / "again",
        task_name(with_buffers),
        resume=tmp_path / "saved.safetensors",
        init_seed=99,
    )
    assert same(state(again), state(first))
    assert again.offered.tree.digest == first.offered.tree.digest


def test_evaluation_and_export_use_the_last_merged_model(
    tmp_path: Path,
) -> None:
    """On skewed data, local steps lower the accuracy, and the next merge restores it."""
    out = tmp_path / "out.safetensors"
    kept = tmp_path / "kept.safetensors"
    first, second = make_members(tmp_path, task_name(with_buffers), count=2)
    first.train(5), second.train(5)
    assert merge_blobs(first, 1.0, [(*blob(second), 1.0)]).kept
    merged = state(first)
    tested = first.evaluate().test_loss
    published_reader = blob(first)[1]
    first.train(5)
    published_reader.unlink()  # as the node does, once nobody needs it
    local = state(first)
    first.save(out, {})
    assert same(load_file(out), merged)
    assert first.evaluate().test_loss == tested
    assert same(state(first), local), "and learning goes on from where it was"
    first.checkpoint(kept, {})
    extract(kept, ("merged.", "model."), out, {})
    assert same(load_file(out), {name: merged[name] for name in load_file(out)})
    again = make_session(tmp_path / "again", task_name(with_buffers), resume=kept)
    assert same(state(again), local)
    first.train(5)  # no peer to merge with for a whole round, so only the local model remains
    first.save(out, {})
    assert same(load_file(out), state(first))


def test_merge_recomputes_running_statistics(tmp_path: Path) -> None:
    """The statistics from before the merge belong to different weights."""
    first, second = make_members(tmp_path, task_name(with_buffers), count=2)
    first.train(30), second.train(10)
    assert merge_blobs(first, 1.0, [(*blob(second), 1.0)]).kept
    seen = torch.stack(
        [
            first.local.model[0](batch.inputs).mean(0)
            for batch in first.host.signals.batches
            if batch.size > 1
        ]
    )  # type: ignore[index]
    torch.testing.assert_close(state(first)["1.running_mean"], seen.mean(0).detach())


def test_training_that_diverges_leaves_the_model_as_it_was(tmp_path: Path) -> None:
    node = make_session(tmp_path, task_name(explosive))
    before = state(node)
    for _ in range(2):
        result = node.train(20)
        assert math.isnan(result.loss)
        assert result.digest == node.offered.tree.digest
        assert same(state(node), before)
    assert math.isfinite(node.evaluate().test_loss)


def test_lbfgs_trains_with_a_custom_metric(
    tmp_path: Path,
) -> None:
    node = make_session(tmp_path, task_name(with_lbfgs))
    node.train(5)
    accuracy = node.evaluate().test_metric
    assert accuracy is not None
    assert accuracy < 1e-3


def with_recall(shard: Shard) -> Task:
    """Add the recall of the second class, which is absent from the test data."""
    inputs = torch.randn(64, 3)
    targets = torch.arange(64) // 32

    def recall(outputs: Tensor, targets: Tensor) -> Tensor:
        return ((outputs.argmax(1) == 1) & (targets == 1)).sum() / (targets == 1).sum()

    test = inputs, torch.zeros_like(targets)
    return Task(
        nn.Linear(3, 2),
        (inputs, targets),
        test,
        cross_entropy,
        torch.optim.Adam,
        batch_size=32,
        metric=recall,
    )


def test_nan_metric_is_omitted_and_reported(tmp_path: Path) -> None:
    found = make_session(tmp_path, task_name(with_recall)).evaluate()
    assert found.test_metric is None
    assert found.trouble == "the metric is not a number (NaN)"


def test_baseline_catches_up_after_restart(tmp_path: Path) -> None:
    original = make_session(tmp_path, evaluate_alone=True, shard_count=4, alpha=0.3)
    original.train(60)
    alone = original.evaluate().alone_metric
    restarted = make_session(
        tmp_path, at=(blob(original)[1], 60), evaluate_alone=True, shard_count=4, alpha=0.3
    )
    assert restarted.offered.tree.digest == original.offered.tree.digest
    assert restarted.ready().steps == 60
    assert restarted.evaluate().alone_metric == alone
    damaged = blob(original)[1]
    damaged.write_bytes(bytes(len(damaged.read_bytes())))
    third = make_session(tmp_path, at=(damaged, 60))
    assert third.ready().steps == 0
    assert third.offered.tree.digest == make_session(tmp_path).offered.tree.digest


@pytest.mark.parametrize(
    ("settings", "value"),
    [
        ({"merge": "FedAverage"}, "FedAverage"),
        ({"device": "gpu"}, "'gpu'"),
        ({"resume": Path("nowhere.safetensors")}, "nowhere.safetensors"),
        ({"shard_index": 4, "shard_count": 4}, "4 of 4"),
    ],
)
def test_invalid_setting_raises_a_one_line_error(
    tmp_path: Path, settings: dict[str, object], value: str
) -> None:
    with pytest.raises(ConfigError, match=value) as error:
        make_session(tmp_path, **settings)
    assert "\n" not in error.value.headline


class Followed(nn.Module):
    """A student, and a teacher that follows it: BYOL, DINO, mean teachers."""

    def __init__(self) -> None:
        super().__init__()
        self.student = nn.Linear(4, 2)
        self.teacher = nn.Linear(4, 2).requires_grad_(False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        outputs: torch.Tensor = self.student(inputs)
        return outputs


def with_teacher(shard: Shard) -> Task:
    model = Followed()
    inputs = torch.from_numpy(shard.rng.normal(size=(40, 4))).float()

    def optimizer(parameters: object) -> torch.optim.Optimizer:
        made = torch.optim.SGD(parameters, 0.1)  # type: ignore[arg-type]

        def follow(*_: object) -> None:
            with torch.no_grad():
                model.teacher.weight.lerp_(model.student.weight, 0.1)

        made.register_step_post_hook(follow)
        return made

    data = inputs, (inputs[:, 0] > 0).long()
    return Task(model, data, data, cross_entropy, optimizer)


def test_mean_teacher_keeps_the_schema_and_is_checkpointed(tmp_path: Path) -> None:
    first, second = make_members(tmp_path, task_name(with_teacher), count=2)
    assert first.offered.schema.digest == second.offered.schema.digest
    first.train(30)
    first.checkpoint(tmp_path / "c.safetensors", {})
    again = make_session(
        tmp_path / "again",
        task_name(with_teacher),
        resume=tmp_path / "c.safetensors",
        shard_count=2,
    )
    assert same(state(again), state(first))


class Broken(TensorDataset):
    """One sample is unreadable, and one has a NaN. The last batch has no valid sample."""

    def __getitem__(self, index: int) -> tuple[torch.Tensor, ...]:
        if index == 32:
            raise OSError("truncated image")
        inputs, label = super().__getitem__(index)
        return (inputs * math.nan if index == 5 else inputs), label


def with_broken_data(shard: Shard) -> Task:
    inputs = torch.randn(33, 4, generator=torch.Generator().manual_seed(0))
    data = Broken(inputs, (inputs[:, 0] > 0).long())
    return Task(nn.Linear(4, 2), data, data, cross_entropy, lambda p: torch.optim.SGD(p, 0.1))


def test_faulty_samples_do_not_stop_startup_or_evaluation(tmp_path: Path) -> None:
    node = make_session(tmp_path, task_name(with_broken_data))
    node.train(20)
    result = node.evaluate()
    assert math.isfinite(result.test_loss)
    assert "isn't used" in result.trouble


def test_complex_parameters_are_learned_merged_kept_and_exported(tmp_path: Path) -> None:
    first, other = make_members(tmp_path, task_name(spectral), count=2)
    before = first.evaluate().test_loss
    first.train(30)
    other.train(30)
    assert merge_blobs(first, 1.0, [(*blob(other), 1.0)]).kept
    assert first.evaluate().test_loss < before
    weight = first.local.model.weight.detach().clone()
    first.checkpoint(tmp_path / "kept.safetensors", {})
    again = make_session(
        tmp_path / "again", task_name(spectral), resume=tmp_path / "kept.safetensors"
    )
    assert torch.equal(again.local.model.weight, weight)
    assert not again.warnings
    for write in (
        lambda out: first.save(out, {}),
        lambda out: extract(tmp_path / "kept.safetensors", ("merged.", "model."), out, {}),
    ):
        write(tmp_path / "model.safetensors")
        Spectral().load_state_dict(load_file(tmp_path / "model.safetensors"))


def test_merge_momentum_extrapolates_before_local_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It also moves slightly toward the local model.

    Users and peers get the merged model itself.
    """
    first, second = make_members(tmp_path, count=2, merge="Mean", merge_momentum=0.5)
    begun = list[dict[str, Tensor]]()
    merged = list[dict[str, Tensor]]()
    local_states = list[dict[str, Tensor]]()
    advance = first.local.advance
    monkeypatch.setattr(
        first.local, "advance", lambda *given: begun.append(state(first)) or advance(*given)
    )
    for _ in range(3):
        first.train(3), second.train(3)
        local_states.append(state(first))
        assert merge_blobs(first, 1.0, [(*blob(second), 1.0)]).kept
        merged.append(state(first))
    first.train(3)
    assert same(begun[1], merged[0])
    for start, last, this, before in zip(
        begun[2:], merged, merged[1:], local_states[1:], strict=False
    ):
        for name, value in start.items():
            torch.testing.assert_close(
                value,
                this[name] + 0.5 * (this[name] - last[name]) + 0.25 * (before[name] - last[name]),
            )
    first.save(tmp_path / "shown", {})
    assert same(load_file(tmp_path / "shown"), merged[-1])


def normalized_chain(shard: Shard) -> Task:
    model = nn.Sequential(nn.Linear(4, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 4))
    inputs = torch.from_numpy(shard.rng.normal(size=(64, 4))).float()
    data = (inputs, inputs.flip(1))
    return Task(model, data, data, mse_loss, ADAM)


def test_alignment_is_tested_once_and_only_when_two_models_need_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By then, the running statistics differ from unit to unit, and peers don't share them."""
    verdicts = []

    def recording_test(*arguments: Any) -> bool:
        verdicts.append(is_permutation_invariant(*arguments))
        return verdicts[-1]

    monkeypatch.setattr(signals, "is_permutation_invariant", recording_test)
    node = make_session(tmp_path, task_name(normalized_chain))
    schema = node.offered.schema
    node.learner.train(50, 0)

    def merge_own_model(order: Tensor) -> None:
        own = tensors.state_of(node.local.model, {spec.name for spec in schema.tensors})
        content = plain_bytes(schema, dict(reordered(chain_of(schema), own, [order])))
        assert merge_blobs(node, 1.0, [(*write_peer_blob(tmp_path, content), 1.0)]).kept

    merge_own_model(torch.arange(32))
    assert verdicts == []
    loss = node.host.signals.validation_loss()
    for shift in (5, 11):
        merge_own_model(torch.arange(32).roll(shift))
    assert verdicts == [True]
    assert node.host.signals.validation_loss() == pytest.approx(loss, rel=0.01)
