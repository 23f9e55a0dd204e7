"""A daemon starts with the swarm's buffers, and a private one sends none of its own."""

import shutil
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.config.privacy import Private
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.learning.files import initial_buffers
from p2pnode.learning.files.checkpoint_file import CheckpointFile, write_checkpoint
from p2pnode.learning.files.initial_buffers import InitialBuffers
from p2pnode.learning.files.initial_weights import write_initial_weights
from p2pnode.learning.sharing import Share, select_shared, shared_buffer_names
from p2pnode.protocols.encoding.tensors import State, buffers_of, schema_of, state_of
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.task import Shard, Task


class Features(nn.Module):
    """Has buffers that depend on `site`, and one that all sites compute alike."""

    projection: Tensor
    order: Tensor
    mean: Tensor

    def __init__(self, site: int) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(site)
        self.register_buffer("projection", torch.randn(8, 16, generator=generator))
        self.register_buffer("order", torch.randperm(8, generator=generator))
        self.register_buffer("mean", torch.full((8,), float(site)))
        self.register_buffer("mask", torch.full((8, 8), -torch.inf).triu(1))
        self.register_buffer("cache", torch.arange(4 + site), persistent=False)
        self.head = nn.Linear(16, 2)

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.head(((inputs - self.mean)[:, self.order] @ self.projection).sin())
        return outputs


def make_task(shard: Shard) -> Task:
    inputs = torch.randn(200, 8)
    data = inputs, (inputs[:, 0] > 0).long()
    return Task(
        Features(shard.index),
        data,
        data,
        cross_entropy,
        lambda parameters: torch.optim.SGD(parameters, 0.1),
        share=lambda name: name != "mean",
    )


def start(
    directory: Path, site: int, *, resume: Path | None = None, private: Private | None = None
) -> TaskSession:
    (directory / "blobs").mkdir(parents=True, exist_ok=True)
    settings = TrainerSettings(
        f"{__name__}:make_task",
        shard_index=site,
        shard_count=2,
        init_seed=7,
        mode="auto",
        swarm=bytes(16),
        author=bytes(32),
        is_invited=True,
        resume=resume,
        private=private,
    )
    return TaskSession(settings, directory / "blobs")


def fetch(creator: Path, newcomer: Path) -> None:
    newcomer.mkdir(exist_ok=True)
    shutil.copy(creator / INITIAL_WEIGHTS_FILE, newcomer / INITIAL_WEIGHTS_FILE)


def taken_over(session: TaskSession) -> set[str]:
    """Return the buffers that no longer have the values of site 1, and check that they are 0's."""
    buffers = buffers_of(session.data.task.model)
    own = buffers_of(Features(1))
    names = {name for name, value in buffers.items() if not torch.equal(value, own[name])}
    assert all(torch.equal(buffers[name], buffers_of(Features(0))[name]) for name in names)
    return names


def test_newcomer_takes_the_buffers_and_keeps_them_after_a_restart(tmp_path: Path) -> None:
    start(tmp_path / "a", 0)
    saved = tmp_path / "checkpoint"
    fetch(tmp_path / "a", tmp_path / "b")
    newcomer = start(tmp_path / "b", 1)
    assert newcomer.ready().mode == "sparse"
    assert taken_over(newcomer) == {"projection", "order"}
    [warning] = newcomer.warnings
    assert "'order', 'projection'\n" in warning

    newcomer.checkpoint(saved, {})
    resumed = start(tmp_path / "b", 1, resume=saved)
    assert taken_over(resumed) == {"projection", "order"}
    assert not resumed.warnings


def test_non_persistent_buffer_is_named_and_not_replaced(tmp_path: Path) -> None:
    def buffers(site: int) -> InitialBuffers:
        model = Features(0)
        model.register_buffer("projection", Features(site).projection, persistent=False)
        return InitialBuffers(model, frozenset(buffers_of(model)))

    creator = buffers(0)
    schema = schema_of(creator.model, ["head.weight"])
    write_initial_weights(tmp_path, creator, schema, state_of(creator.model, ["head.weight"]))
    compared = buffers(1).compare(tmp_path, schema)
    assert (compared.replacements, compared.mismatched) == ({}, ("projection",))
    rounded = buffers(0)
    rounded.model.bfloat16()
    compared = rounded.compare(tmp_path, schema)
    assert (compared.replacements, compared.mismatched) == ({}, ())


@pytest.mark.third_party
def test_private_creator_sends_no_buffers(tmp_path: Path) -> None:
    pytest.importorskip("opacus")
    for site in (0, 1):
        start(tmp_path / str(site), site, private=Private(epsilon=8, steps=100))
    first, second = ((tmp_path / site / INITIAL_WEIGHTS_FILE).read_bytes() for site in "01")
    assert first == second
    fetch(tmp_path / "0", tmp_path / "b")
    newcomer = start(tmp_path / "b", 1)
    assert not taken_over(newcomer)
    assert "'projection'" in newcomer.warnings[0]


def test_large_buffers_are_only_compared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(initial_buffers, "BUFFER_BYTES_MAX", 100)
    start(tmp_path / "a", 0)
    fetch(tmp_path / "a", tmp_path / "b")
    newcomer = start(tmp_path / "b", 1)
    assert taken_over(newcomer) == {"order"}
    assert ": 'projection'\n" in newcomer.warnings[1]


@pytest.mark.parametrize(
    "value", [torch.full((8, 16), torch.nan), torch.zeros(3), torch.zeros(8, 16, dtype=torch.int8)]
)
def test_unusable_buffer_is_named_and_not_loaded(value: Tensor, tmp_path: Path) -> None:
    start(tmp_path / "a", 0)
    file = CheckpointFile(tmp_path / "a" / INITIAL_WEIGHTS_FILE)
    forged: State = {name: file.tensor(name) for name in file.names} | {"buffer.projection": value}
    write_checkpoint(
        tmp_path / INITIAL_WEIGHTS_FILE, forged, {}, {"schema": file.schema}, lambda: None
    )
    newcomer = start(tmp_path, 1)
    assert taken_over(newcomer) == {"order"}
    assert ": 'projection'\n" in newcomer.warnings[1]


@pytest.mark.parametrize(
    ("share", "layers"),
    [(None, {"body", "own", "norm"}), (["body.head.weight", "body.head.bias"], {"body"})],
)
def test_class_weights_and_local_layers_stay(share: Share, layers: set[str]) -> None:
    model = nn.ModuleDict(
        {
            "body": Features(0),
            "own": Features(0),
            "norm": nn.BatchNorm1d(2),
            "loss": nn.CrossEntropyLoss(torch.ones(2)),
        }
    )
    names = shared_buffer_names(model, share, select_shared(model, share))
    assert {name.partition(".")[0] for name in names} == layers


def test_an_expanded_buffer_is_reported_because_it_cannot_be_overwritten(tmp_path: Path) -> None:
    def buffers(value: float) -> InitialBuffers:
        model = nn.Linear(2, 2)
        model.register_buffer("mean", torch.tensor([value]).expand(4))
        return InitialBuffers(model, frozenset({"mean"}))

    creator = buffers(1.0)
    schema = schema_of(creator.model, ["weight", "bias"])
    write_initial_weights(tmp_path, creator, schema, state_of(creator.model, ["weight", "bias"]))
    assert not buffers(1.0).compare(tmp_path, schema).mismatched
    found = buffers(2.0).compare(tmp_path, schema)
    assert (found.mismatched, found.replacements) == (("mean",), {})
