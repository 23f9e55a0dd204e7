"""Helpers for the tests of checkpoints: a directory to write them in, and matching models."""

import random
from collections.abc import AsyncIterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from p2pnode.node.persistence.checkpointing import CheckpointWriter
from p2pnode.node.persistence.disk_writer import DiskWriter
from p2pnode.protocols.api.saved_state import EMPTY_SAVED_STATE
from p2pnode.protocols.wire.merkle import Tree
from p2pnode.storage.blobs import Blobs
from tests.support.core import Bench
from tests.support.runs import ensure_run


class Desk:
    """A checkpoint writer, and a fake core whose state the test controls."""

    def __init__(self, records: DiskWriter, directory: Path) -> None:
        self.records = records
        self.blobs = Blobs(directory / "blobs", 1 << 30)
        self.blobs.clear()
        self.memory = EMPTY_SAVED_STATE
        self.seen: Any = Bench().core.status(0.0)
        self.keeper = CheckpointWriter(
            records,
            schema="ab" * 32,
            core_status=lambda: self.seen,
            saved_state=lambda: self.memory,
        )

    async def checkpoint(self, content: bytes = b"content") -> None:
        path = self.keeper.begin()
        path.write_bytes(content)
        await self.keeper.commit(sha256(content).digest(), size=len(content), steps=7)


@pytest.fixture
async def desk(tmp_path: Path) -> AsyncIterator[Desk]:
    records = await DiskWriter.open(tmp_path / "node")
    directory = ensure_run(tmp_path / "node")
    records.store.open_run(directory)
    yield Desk(records, directory)
    await records.close()


def model(size: int, seed: int = 1) -> tuple[bytes, Tree]:
    data = random.Random(seed).randbytes(size)
    return data, Tree.of(data)
