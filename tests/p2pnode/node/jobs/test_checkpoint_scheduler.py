"""Checkpoints for fitted models come at once, but only within a limit on disk wear."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from p2pnode import Config
from p2pnode.node.jobs import checkpoint_scheduler
from p2pnode.node.jobs.checkpoint_scheduler import CheckpointScheduler
from p2pnode.node.scheduling import EXTRA_CHECKPOINT_BYTES


@pytest.mark.parametrize(("fraction", "expected"), [(1 / 4, 4), (2, 1)])
async def test_extra_checkpoints_end_with_their_bytes(fraction, expected, monkeypatch):
    monkeypatch.setattr(checkpoint_scheduler, "SAVE_TIME_SHARE_MAX", float("inf"))
    size = int(fraction * EXTRA_CHECKPOINT_BYTES)
    trainer = Mock(ask=AsyncMock(return_value=SimpleNamespace(sha256=b"", size=size, steps=1)))
    writer = Mock(commit=AsyncMock())
    scheduler = CheckpointScheduler(Config(), trainer, writer, Mock(model_size=size))
    for _ in range(10):
        scheduler.request_extra()
        await scheduler.write_if_due()
    assert writer.commit.await_count == expected
