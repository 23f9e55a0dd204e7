"""Checkpoints of a running node.

A checkpoint's files are durable before it is committed, and are deleted once it is obsolete.
"""

from pathlib import Path

import pytest

from tests.support.checkpoints import Desk
from tests.support.checkpoints import desk as desk


@pytest.mark.realtime
async def test_failed_write_keeps_previous_checkpoint(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    await desk.checkpoint(b"first")
    before = desk.records.store.checkpoints.newest
    index = desk.records.store.checkpoints
    with monkeypatch.context() as patch:
        patch.setattr(index, "_note_path", lambda number: Path("/proc/nowhere"))
        with pytest.raises(OSError, match="proc"):
            await desk.checkpoint(b"second")
    assert index.newest == before
    assert desk.keeper.status().number == 1
    await desk.checkpoint(b"third")
    assert desk.keeper.status().number == 3
    names = {path.name for path in index.directory.iterdir()}
    assert names == {
        "00000001.safetensors",
        "00000001.note",
        "00000003.safetensors",
        "00000003.note",
    }
