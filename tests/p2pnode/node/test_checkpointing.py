"""Checkpoints of a running node: what belongs to one is durable before it counts, and goes when it
doesn't any more.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from p2pnode.protocols.api.saved_state import decode_saved_state
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.checkpoints import Desk
from tests.support.checkpoints import desk as desk


async def test_models_that_are_carried_are_linked_and_go_with_the_last_checkpoint_that_has_them(
    desk: Desk,
) -> None:
    one, two = desk.carry(10, 20)
    await desk.checkpoint()
    assert desk.outbox() == {one.digest.hex(), two.digest.hex()}
    assert desk.keeper.carried == 2
    desk.memory = replace(desk.memory, carried=desk.memory.carried[1:])
    desk.blobs.discard(one.digest)
    await desk.checkpoint()
    assert desk.outbox() == {one.digest.hex(), two.digest.hex()}, "the checkpoint before has it"
    await desk.checkpoint()
    assert desk.outbox() == {two.digest.hex()}
    newest = desk.records.store.checkpoints.newest
    assert newest is not None
    assert decode_saved_state(newest.memory, LAPTOP).carried == desk.memory.carried


async def test_what_was_discarded_meanwhile_is_not_carried_on(desk: Desk) -> None:
    one, two = desk.carry(10, 20)
    desk.blobs.discard(two.digest)
    await desk.checkpoint()
    assert desk.outbox() == {one.digest.hex()}
    newest = desk.records.store.checkpoints.newest
    assert newest is not None
    assert [c.signed.offer.digest for c in decode_saved_state(newest.memory, LAPTOP).carried] == [
        one.digest
    ]


async def test_a_disk_that_refuses_leaves_the_checkpoint_before(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    await desk.checkpoint(b"first")
    before = desk.records.store.checkpoints.newest
    index = desk.records.store.checkpoints
    with monkeypatch.context() as patch:
        patch.setattr(index, "_note", lambda number: Path("/proc/nowhere"))
        with pytest.raises(OSError, match="proc"):
            await desk.checkpoint(b"second")
    assert index.newest == before
    assert desk.keeper.status()["number"] == 1
    await desk.checkpoint(b"third")
    assert desk.keeper.status()["number"] == 3
    names = {path.name for path in index.directory.iterdir()}
    assert names == {
        "00000001.safetensors",
        "00000001.note",
        "00000003.safetensors",
        "00000003.note",
    }


async def test_status_says_what_it_costs(desk: Desk) -> None:
    status = desk.keeper.status()
    assert (
        status["number"],
        status["age_s"],
        status["bytes"],
        status["seconds"],
        status["share"],
    ) == (None,) * 4 + (0,)
    await desk.checkpoint(b"content")
    status = desk.keeper.status()
    assert (status["number"], status["bytes"], status["steps"]) == (1, 7, 7)
    assert 0 <= status["age_s"] < 60
    assert 0 < status["share"] <= 1
    assert 0 <= status["seconds"] < 60
