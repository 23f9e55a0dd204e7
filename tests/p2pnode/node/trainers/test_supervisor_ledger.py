"""A real training process with a ledger: after a kill it continues with the same sum."""

import asyncio
import math
import os
import random
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import pytest_asyncio

from p2pnode.errors import ErrorCode
from p2pnode.ipc.errors import SumLost
from p2pnode.ipc.messages import EvaluateModel, TrainerSettings
from p2pnode.node.trainers.entry_ranges import PART_BYTES_MAX, split_ranges
from p2pnode.node.trainers.supervisor import TrainerSupervisor
from p2pnode.protocols.api.jobs import Apply, Fingerprint, Fingerprinted, SaveSum, TakeSteps
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.tasks.runner.session import TaskSession
from tests.support.errors import raises
from tests.support.waiting import COME_S

SWARM = bytes(16)
ME, OTHER = (log_id(PeerId(letter * 32), 0) for letter in (b"m", b"o"))

TASK = """
import os, pathlib, torch
from tests.support import tasks as small_task
HERE = pathlib.Path(__file__).parent

def make_task(shard):
    task = small_task.make_task(shard)
    loss, seen = task.loss, iter(range(1 << 30))
    def told(outputs, targets):
        if next(seen) == 40 and not (HERE / "told").exists():  # Once, in the middle of a step.
            (HERE / "told").touch()
            with open(HERE / "fifo", "w"): pass
            signal_never_comes = os.read(os.pipe()[0], 1)
        return loss(outputs, targets)
    task.loss = told
    return task
"""


def entries(author: PeerId, first: int, count: int) -> EntryRange:
    return EntryRange(
        author, first, bytes((3 * i + author[0]) % 127 + 1 for i in range(first, first + count))
    )


@dataclass
class Ledger:
    """The parent's record of all entries that a child's sum must contain."""

    ledger_checkpoint: Digest | None = None
    spans: list[EntryRange] | None = field(default_factory=list)

    def history(self) -> tuple[Digest | None, tuple[EntryRange, ...] | None]:
        return self.ledger_checkpoint, None if self.spans is None else tuple(self.spans)


def make_settings(task: str, mode: str = "scalars") -> TrainerSettings:
    return TrainerSettings(task, init_seed=7, mode=mode, swarm=SWARM, author=ME[:32])


@pytest_asyncio.fixture
async def trainer(tmp_path: Path) -> AsyncIterator[TrainerSupervisor]:
    (tmp_path / "task.py").write_text(TASK)
    os.mkfifo(tmp_path / "fifo")
    process = TrainerSupervisor(make_settings(f"{tmp_path}/task.py:make_task"), tmp_path / "blobs")
    yield process
    await process.stop()


def kill(trainer: TrainerSupervisor) -> None:
    assert trainer.pid is not None
    os.kill(trainer.pid, signal.SIGKILL)


def expected(directory: Path, *spans: EntryRange) -> Fingerprinted:
    """Return the fingerprint of a process that applied exactly these entries."""
    (directory / "direct" / "blobs").mkdir(parents=True, exist_ok=True)
    node = TaskSession(
        make_settings("tests.support.tasks:make_task"), directory / "direct" / "blobs"
    )
    node.answer(Apply(spans))
    return Fingerprinted(node.learner.model.digest)


@pytest.mark.long
async def test_kill_during_a_round_preserves_the_sum(
    trainer: TrainerSupervisor, tmp_path: Path
) -> None:
    ledger = Ledger()
    ready = await trainer.start()
    assert (ready.code, len(ready.schema_digest)) == ("log", 16)
    assert (await trainer.restore(ledger.history)).ledger_checkpoint is None
    first = await trainer.ask(TakeSteps(0, 10, log=ME))
    assert (len(first.codes), math.isfinite(first.loss)) == (10, True)
    ledger.spans = [EntryRange(ME, 0, first.codes), entries(OTHER, 0, 700)]
    await trainer.ask(Apply((entries(OTHER, 0, 700),)))
    before = await trainer.ask(Fingerprint())
    assert before == expected(tmp_path, entries(OTHER, 0, 700), EntryRange(ME, 0, first.codes))
    asking = asyncio.create_task(trainer.ask(TakeSteps(10, 10, log=ME)))
    async with asyncio.timeout(COME_S):
        await asyncio.to_thread((tmp_path / "fifo").read_bytes)
    kill(trainer)
    second = await asking
    assert trainer.restarts == 1
    assert (second.first, len(second.codes)) == (10, 10)
    assert await trainer.ask(Fingerprint()) == expected(
        tmp_path, EntryRange(ME, 0, first.codes + second.codes), entries(OTHER, 0, 700)
    )
    assert (await trainer.ask(EvaluateModel())).samples == 200


@pytest.mark.long
async def test_kill_after_compaction_returns_to_the_ledger_checkpoint(
    trainer: TrainerSupervisor, tmp_path: Path
) -> None:
    ledger = Ledger(None, [entries(OTHER, 0, 256)])
    await trainer.start()
    await trainer.restore(ledger.history)
    saved = await trainer.ask(SaveSum((PrefixHash(OTHER, 256, b"c" * 32),)))
    await trainer.ask(Apply((entries(OTHER, 256, 10),)))
    ledger.ledger_checkpoint = saved.digest
    ledger.spans = None
    kill(trainer)
    await trainer.ask(EvaluateModel())  # This starts the new process, and needs no particular sum.
    with pytest.raises(SumLost):
        await trainer.ask(Apply((entries(OTHER, 266, 10),)))
    assert await trainer.ask(Fingerprint()) == expected(tmp_path, entries(OTHER, 0, 256))
    assert trainer.restarts == 1


@pytest.mark.long
async def test_new_process_never_continues_without_its_ledger_checkpoint(
    trainer: TrainerSupervisor,
) -> None:
    ledger = Ledger()
    await trainer.start()
    await trainer.restore(ledger.history)
    ledger.ledger_checkpoint = Digest(bytes(32))
    kill(trainer)
    with raises(ErrorCode.DAMAGED_FILE):
        await trainer.ask(Fingerprint())
    assert trainer.pid is None


@pytest.mark.parametrize(
    ("entry_bytes", "count", "num_parts"),
    [(1, 3 * PART_BYTES_MAX, 4), (65_664, 96, 4), (PART_BYTES_MAX + 1, 2, 3)],
)
def test_split_ranges_fills_each_part_with_whole_entries(
    entry_bytes: int, count: int, num_parts: int
) -> None:
    codes = random.Random(0).randbytes(count * entry_bytes)
    spans = [EntryRange(OTHER, 7, codes), EntryRange(ME, 0, bytes(entry_bytes))]
    parts = list(split_ranges(spans, entry_bytes))
    assert len(parts) == num_parts
    joined = {OTHER: b"", ME: b""}
    for part in parts:
        assert sum(len(span.codes) for span in part) <= max(PART_BYTES_MAX, entry_bytes)
        for span in part:
            start = 7 if span.log == OTHER else 0
            assert (span.first - start) * entry_bytes == len(joined[span.log])
            joined[span.log] += span.codes
    assert joined == {span.log: span.codes for span in spans}
