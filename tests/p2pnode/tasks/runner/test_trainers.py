"""The training process, started as a node starts it, keeps the contract of `messages.py`."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable
from hashlib import sha256
from pathlib import Path

import pytest
import pytest_asyncio
from safetensors import safe_open

from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import EvaluateModel, SaveModel, TrainerSettings, WriteCheckpoint
from p2pnode.node.trainers.supervisor import TrainerSupervisor
from p2pnode.protocols.api.jobs import TrainModel
from tests.support.errors import raises

Start = Callable[..., TrainerSupervisor]


@pytest_asyncio.fixture
async def new_trainer(tmp_path: Path) -> AsyncIterator[Start]:
    """Create trainers, each with a separate blob directory."""
    made: list[TrainerSupervisor] = []

    def make(name: str, resume: Path | None = None) -> TrainerSupervisor:
        settings = TrainerSettings(
            "tests.support.tasks:make_task", init_seed=7, merge="Mean", resume=resume
        )
        made.append(TrainerSupervisor(settings, tmp_path / name / "blobs"))
        return made[-1]

    yield make
    await asyncio.gather(*(trainer.stop() for trainer in made))


@pytest.mark.long
async def test_progress_survives_the_process(new_trainer: Start, tmp_path: Path) -> None:
    trainer = new_trainer("one")
    saved = tmp_path / "model.safetensors"
    trained = await trainer.ask(TrainModel(30))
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
