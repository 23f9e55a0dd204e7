"""The training queue.

Where publishing and merging a model take seconds, rounds must be long enough to keep that overhead
small.
"""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import p2pnode.node.jobs.job_queue as job_queue
from p2pnode.config.config import Config
from p2pnode.ipc.errors import TrainerError
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.node.jobs.job_queue import JobQueue
from p2pnode.node.jobs.ledger_jobs import LedgerJobs
from p2pnode.node.scheduling import checkpoint_interval_s
from p2pnode.protocols.api.effects import TakeSteps, TrainModel
from p2pnode.protocols.api.events import Event
from p2pnode.protocols.api.jobs import Request, StepsTaken
from p2pnode.protocols.gossip.round_length import LARGE_BYTES
from p2pnode.protocols.wire.identity import PeerId, log_id
from tests.support.random_trainer import RandomModelTrainer
from tests.support.waiting import COME_S

LOG = log_id(PeerId(bytes(32)), 0)


async def queue_of(
    trainer: RandomModelTrainer,
    directory: Path,
) -> tuple[JobQueue, asyncio.Queue[Event]]:
    """Return a queue for the trainer, and the events that a core would receive from it."""
    events: asyncio.Queue[Event] = asyncio.Queue()
    blobs: Any = SimpleNamespace(
        directory=Path("unused"), own=lambda digest, leaves: None, path=lambda digest: directory
    )
    snapshot: Any = lambda: SimpleNamespace(age=0, sequence=0, of=lambda kind: None)  # noqa: E731
    unused: Any = None
    ledger_jobs = LedgerJobs(
        trainer,
        blobs,
        is_private=False,
        post_event=events.put_nowait,
        ledger_checkpoint=None,
        entries=tuple,
    )
    config = Config(mode="models", evaluate_every_s=86_400, checkpoint_every_s=86_400)
    jobs = JobQueue(
        config,
        trainer,
        await trainer.start(),
        blobs=blobs,
        checkpoint_writer=unused,
        post_event=events.put_nowait,
        snapshot=snapshot,
        ledger_jobs=ledger_jobs,
    )
    return jobs, events


class FailingTrainer(RandomModelTrainer):
    """Fails to train, but can save its model."""

    async def ask(self, request: Request[Any]) -> Any:
        if isinstance(request, TrainModel):
            raise TrainerError("the task's own bug")
        return await super().ask(request)


@pytest.mark.realtime
async def test_saves_model_promptly_while_training_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: `p2pnode export` waited up to a minute for the next training attempt."""
    monkeypatch.setattr(job_queue, "RETRY_S_MIN", 86_400.0)
    jobs, _ = await queue_of(FailingTrainer(TrainerSettings("digits"), tmp_path, 8), tmp_path)
    running = asyncio.create_task(jobs.run())
    jobs.put(TrainModel(2, 0))
    async with asyncio.timeout(COME_S):
        for _ in range(2):  # the first may come before the pause
            await jobs.save(tmp_path / "model.safetensors")
        assert await jobs.finish(), "nor does the end of the node wait for it"
    running.cancel()


class SlowToEnd(RandomModelTrainer):
    """Takes a moment to publish its model after an interrupt."""

    async def ask(self, request: Request[Any]) -> Any:
        result = await super().ask(request)
        if isinstance(request, TrainModel):
            await asyncio.sleep(0.3)
        return result


@pytest.mark.realtime
async def test_stop_waits_for_first_publication_of_large_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, a short run with a large model would be lost entirely."""
    monkeypatch.setattr(job_queue, "SETTLE_S_MIN", 0.1)
    monkeypatch.setattr(job_queue, "STOP_TIMEOUT_FACTOR", 100.0)
    jobs, _ = await queue_of(SlowToEnd(TrainerSettings("digits"), tmp_path, LARGE_BYTES), tmp_path)
    running = asyncio.create_task(jobs.run())
    jobs.put(TrainModel(2, 0))
    await asyncio.sleep(0)
    assert await jobs.finish()
    running.cancel()


class SlowSteps(RandomModelTrainer):
    """Publishes entries. Its steps are slow, and a step in progress always runs to completion."""

    async def ask(self, request: Request[Any]) -> Any:
        if not isinstance(request, TakeSteps):
            return await super().ask(request)
        await asyncio.sleep(0.2)
        if request.first:
            await super().ask(TrainModel(1))
            await asyncio.sleep(0.3)
        return StepsTaken(request.first, b"entry", 1.0, 0.2, steps=request.first + 1)


@pytest.mark.realtime
async def test_stop_waits_for_slow_step_in_ledger_mode(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_queue, "SETTLE_S_MIN", 0.1)
    monkeypatch.setattr(job_queue, "STOP_TIMEOUT_FACTOR", 100.0)
    jobs, events = await queue_of(SlowSteps(TrainerSettings("digits"), tmp_path, 8), tmp_path)
    running = asyncio.create_task(jobs.run())
    jobs.put(TakeSteps(0, 1, log=LOG))
    await events.get()
    jobs.put(TakeSteps(1, 1, log=LOG))
    await asyncio.sleep(0)
    assert await jobs.finish()
    running.cancel()


@pytest.mark.realtime
@pytest.mark.parametrize(("limits", "hourly"), [("laptop", 0.4e9), ("edge", 0.2e9)])
def test_checkpoint_interval_limits_disk_wear_and_loss(limits: str, hourly: float) -> None:
    config = Config(limits=limits)
    assert checkpoint_interval_s(config, 53_000) == 60, "digits"
    for size in (1_000_000, 100_000_000, 2_000_000_000):
        every_s = checkpoint_interval_s(config, size)
        assert 60 <= every_s <= 3600
        assert size / every_s * 3600 <= hourly or every_s == 3600
