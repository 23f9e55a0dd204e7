"""A task in half precision learns by sparse updates, together with members in float32."""

from dataclasses import replace
from pathlib import Path

import torch
from safetensors.torch import load_file

from p2pnode.ipc.messages import RestoreSum, TrainerSettings
from p2pnode.protocols.api.jobs import Apply, Fingerprint, TakeSteps
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.task import Shard, Task
from tests.support.tasks import bfloat

HALF = "tests.support.tasks:bfloat"
FULL = f"{__name__}:in_float32"


def in_float32(shard: Shard) -> Task:
    """The task `bfloat`, with initial weights that bfloat16 cannot hold."""
    task = bfloat(shard)
    model = task.model.float()
    model[0].weight.data.mul_(1.001)
    inputs, targets = task.train_data
    data = (inputs.float(), targets)
    return replace(task, model=model, train_data=data, test_data=data)


def start(directory: Path, task: str, resume: Path | None = None) -> TaskSession:
    (directory / "blobs").mkdir(parents=True, exist_ok=True)
    settings = TrainerSettings(
        task,
        init_seed=7,
        mode="auto",
        swarm=bytes(16),
        author=directory.name.encode() * 32,
        is_invited=True,
        evaluate_alone=True,
        resume=resume,
    )
    return TaskSession(settings, directory / "blobs")


def publish(session: TaskSession, position: int, *, authors: int = 2) -> EntryRange:
    while (result := session.answer(TakeSteps(position, 1, authors=authors))).is_partial:
        pass
    return EntryRange(session.learner.model.log, position, result.codes)


def test_members_in_two_precisions_learn_one_model(tmp_path: Path) -> None:
    full = start(tmp_path / "a", FULL)
    (tmp_path / "b").mkdir()
    initial_weights = (tmp_path / "a" / INITIAL_WEIGHTS_FILE).read_bytes()
    (tmp_path / "b" / INITIAL_WEIGHTS_FILE).write_bytes(initial_weights)
    half = start(tmp_path / "b", HALF)
    assert half.ready().mode == "sparse"
    assert half.ready().schema_digest == full.ready().schema_digest

    untrained_loss = half.evaluate().test_loss
    for position in range(8):
        full.answer(Apply((publish(half, position),)))
    assert full.evaluate().test_loss < 0.9 * untrained_loss, "only the other member has trained"
    half.answer(Apply((publish(full, 0),)))
    assert half.answer(Fingerprint()) == full.answer(Fingerprint())

    full.save(tmp_path / "full.safetensors", {})
    half.save(tmp_path / "half.safetensors", {})
    rounded = {
        name: value.bfloat16() for name, value in load_file(tmp_path / "full.safetensors").items()
    }
    torch.testing.assert_close(load_file(tmp_path / "half.safetensors"), rounded, rtol=0, atol=0)


def test_restart_keeps_the_local_model_in_full_precision(tmp_path: Path) -> None:
    first = start(tmp_path / "a", HALF)
    # With equal shares, their equal updates would leave the local model as it is.
    entries = (publish(first, 0), publish(start(tmp_path / "b", HALF), 0, authors=3))
    first.answer(Apply(entries[1:]))
    first.evaluate()  # The baseline catches up.
    first.checkpoint(tmp_path / "checkpoint", {})
    local = first.learner.model.local_parameters()
    assert not torch.equal(local, local.bfloat16().float())

    again = start(tmp_path / "a", HALF, resume=tmp_path / "checkpoint")
    again.answer(RestoreSum(None, tuple((entry.log, 1) for entry in entries)))
    again.answer(Apply(entries))
    assert torch.equal(again.learner.model.local_parameters(), local)
    torch.testing.assert_close(again.local.model.state_dict(), first.local.model.state_dict())
    assert again.baseline.steps == first.baseline.steps > 0
    assert not again.warnings
