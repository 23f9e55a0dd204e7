"""The training process, started as a node starts it, keeps the contract of `messages.py`."""

from __future__ import annotations

import asyncio
import math
import os
import signal
from collections.abc import AsyncIterator, Callable
from hashlib import sha256
from pathlib import Path

import pytest
import pytest_asyncio
from safetensors import safe_open

from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import (
    EvaluateModel,
    Merge,
    Merged,
    MergeInput,
    Ready,
    SaveModel,
    Train,
    Trained,
    TrainerSettings,
    WriteCheckpoint,
)
from p2pnode.node.trainers.supervisor import TrainingProcess
from p2pnode.protocols.wire.merkle import Digest, Tree
from tests.support.errors import raises
from tests.support.waiting import COME_S

Start = Callable[..., TrainingProcess]


@pytest_asyncio.fixture
async def new_trainer(tmp_path: Path) -> AsyncIterator[Start]:
    """Create trainers, each with a separate blob directory."""
    made: list[TrainingProcess] = []

    def make(name: str, resume: Path | None = None) -> TrainingProcess:
        settings = TrainerSettings(
            "tests.support.tasks:make_task", init_seed=7, merge="Mean", resume=resume
        )
        made.append(TrainingProcess(settings, tmp_path / name / "blobs"))
        return made[-1]

    yield make
    await asyncio.gather(*(trainer.stop() for trainer in made))


def blob(directory: Path, model: Ready | Trained | Merged) -> Path:
    """Return a published model's file, which must match the trainer's description."""
    path = directory / "blobs" / model.digest.hex()
    data = path.read_bytes()
    tree = Tree.of(data)
    assert (tree.digest, tree.levels[0], len(data)) == (model.digest, model.leaves, model.size)
    return path


@pytest.mark.long
async def test_nodes_start_equal_train_merge_and_can_be_interrupted(
    new_trainer: Start, tmp_path: Path
) -> None:
    first = new_trainer("one")
    second = new_trainer("two")
    ready, other = await asyncio.gather(first.start(), second.start())
    assert (ready.schema_digest, ready.digest, ready.steps) == (
        other.schema_digest,
        other.digest,
        0,
    )
    assert min(ready.samples, ready.batch_size, ready.parameters) > 0
    assert blob(tmp_path / "one", ready).stat().st_size <= ready.size_max
    before = await first.ask(EvaluateModel())
    trained = await first.ask(Train(200))
    assert trained.steps >= 200
    assert trained.digest != ready.digest
    assert math.isfinite(trained.loss)
    assert (await first.ask(EvaluateModel())).test_loss < before.test_loss

    here = tmp_path / "two" / "blobs"
    # A custom loop keeps training meanwhile, so on a busy machine a model may be too old to be
    # merged.
    for _ in range(10):
        path = blob(tmp_path / "one", trained)
        (here / trained.digest.hex()).write_bytes(path.read_bytes())
        (here / (b"s" * 32).hex()).write_bytes(path.read_bytes()[:-8])
        inputs = (
            MergeInput(Digest(b"s" * 32), 1.0),
            MergeInput(Digest(b"m" * 32), 1.0),
            MergeInput(trained.digest, 3.0),
        )
        await second.ask(Train(50))
        merged = await second.ask(Merge(1.0, inputs))
        if merged.kept:
            break
        trained = await first.ask(Train(50))
    assert (merged.kept, merged.used) == (True, (trained.digest,))
    assert [digest for digest, reason in merged.faults if reason] == [b"s" * 32], (
        "a missing model is not a peer's fault"
    )
    blob(tmp_path / "two", merged)
    assert (await second.ask(EvaluateModel())).test_loss < before.test_loss

    second.interrupt()
    async with asyncio.timeout(COME_S):
        assert 0 < (await second.ask(Train(10**9))).steps < 10**9, (
            "a waiting request interrupts the round"
        )


@pytest.mark.long
async def test_progress_survives_the_process(new_trainer: Start, tmp_path: Path) -> None:
    trainer = new_trainer("one")
    saved = tmp_path / "model.safetensors"
    trained = await trainer.ask(Train(30))
    tested = await trainer.ask(EvaluateModel())
    assert trainer.pid is not None
    os.kill(trainer.pid, signal.SIGKILL)
    assert (await trainer.ask(EvaluateModel())).test_loss == pytest.approx(tested.test_loss)
    assert trainer.restarts == 1

    checkpoint = await trainer.ask(WriteCheckpoint(tmp_path / "checkpoint", {"age": "30"}))
    data = (tmp_path / "checkpoint").read_bytes()
    assert (checkpoint.sha256, checkpoint.size, checkpoint.steps) == (
        sha256(data).digest(),
        len(data),
        trained.steps,
    )
    await trainer.ask(SaveModel(saved, {"age": "30"}))
    with safe_open(saved, framework="np") as file:
        assert file.metadata()["age"] == "30"
        assert file.metadata()["steps"] == str(trained.steps)
    failures = {WriteCheckpoint: ErrorCode.DISK_FAILURE, SaveModel: ErrorCode.UNWRITABLE_FILE}
    for request, code in failures.items():
        with raises(code):
            await trainer.ask(request(tmp_path / "nowhere" / "file", {}))
    assert trainer.restarts == 1, "that is not a crash"

    again = new_trainer("again", resume=tmp_path / "checkpoint")
    assert (await again.start()).steps == trained.steps
    assert (await again.ask(EvaluateModel())).test_loss == pytest.approx(tested.test_loss)
