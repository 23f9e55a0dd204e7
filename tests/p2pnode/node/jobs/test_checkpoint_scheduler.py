"""Checkpoints for fitted models come at once, but only within a limit on disk wear."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from p2pnode import Config
from p2pnode.node.jobs import checkpoint_scheduler
from p2pnode.node.jobs.checkpoint_scheduler import CheckpointScheduler
from p2pnode.node.scheduling import EXTRA_CHECKPOINT_BYTES


@pytest.mark.parametrize(
    ("fraction", "settings", "expected"),
    [(1 / 4, {}, 4), (2, {}, 1), (1 / 4, {"checkpoint_every_s": 3600}, 0)],
)
async def test_extra_checkpoints_end_with_their_bytes(fraction, settings, expected, monkeypatch):
    monkeypatch.setattr(checkpoint_scheduler, "SAVE_TIME_SHARE_MAX", float("inf"))
    size = int(fraction * EXTRA_CHECKPOINT_BYTES)
    trainer = Mock(ask=AsyncMock(return_value=SimpleNamespace(sha256=b"", size=size, steps=1)))
    writer = Mock(commit=AsyncMock())
    scheduler = CheckpointScheduler(Config(**settings), trainer, writer, Mock(model_size=size))
    for _ in range(10):
        scheduler.request_extra()
        await scheduler.write_if_due()
    assert writer.commit.await_count == expected
