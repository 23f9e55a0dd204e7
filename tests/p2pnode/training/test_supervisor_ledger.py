"""A real training process with a ledger: after a kill it continues with the same sum."""

from __future__ import annotations

import asyncio
import math
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import pytest_asyncio

from p2pnode.errors import ErrorCode
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.storage.ledger_store import ledger_checkpoint_path
from p2pnode.training.entry_ranges import (
    PART_BYTES_MAX,
    PART_SPANS_MAX,
    split_ranges,
    truncate_ranges,
)
from p2pnode.training.messages import (
    Adopt,
    Applied,
    Apply,
    Compact,
    EvaluateModel,
    Fingerprint,
    Fingerprinted,
    TrainerSettings,
    TrainLocally,
)
from p2pnode.training.session import TrainingSession
from p2pnode.training.supervisor import TrainingProcess
from tests.support.errors import raises
from tests.support.waiting import COME_S

SWARM = bytes(16)
ME, OTHER = (log_id(PeerId(letter * 32), 0) for letter in (b"m", b"o"))
CATCH_UP = int(os.environ.get("P2PNODE_CATCH_UP", "50_000"))  # entries; the full form is 1_000_000

TASK = """
import os, pathlib, torch
from tests.support import tasks as small_task
HERE = pathlib.Path(__file__).parent

def make_task(shard):
    task = small_task.make_task(shard)
    loss, seen = task.loss, iter(range(1 << 30))
    def told(outputs, targets):
        if next(seen) == 40 and not (HERE / "told").exists():  # in the middle of a probe, once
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
    spans: list[EntryRange] = field(default_factory=list)

    def history(self) -> tuple[Digest | None, tuple[EntryRange, ...]]:
        return self.ledger_checkpoint, tuple(self.spans)


def make_settings(task: str, mode: str = "scalars") -> TrainerSettings:
    return TrainerSettings(task, init_seed=7, mode=mode, swarm=SWARM, author=ME[:32])


@pytest_asyncio.fixture
async def trainer(tmp_path: Path) -> AsyncIterator[TrainingProcess]:
    (tmp_path / "task.py").write_text(TASK)
    os.mkfifo(tmp_path / "fifo")
    process = TrainingProcess(make_settings(f"{tmp_path}/task.py:make_task"), tmp_path / "blobs")
    yield process
    await process.stop()


def kill(trainer: TrainingProcess) -> None:
    assert trainer.pid is not None
    os.kill(trainer.pid, signal.SIGKILL)


def expected(directory: Path, *spans: EntryRange) -> Fingerprinted:
    """The fingerprint of a process that was given exactly these."""
    (directory / "direct" / "blobs").mkdir(parents=True, exist_ok=True)
    node = TrainingSession(
        make_settings("tests.support.tasks:make_task"), directory / "direct" / "blobs"
    )
    node.learner.store.apply(spans, [])
    return Fingerprinted(node.learner.model.digest)


async def test_apply_is_answered_with_applied(
    tmp_path: Path,
) -> None:
    trainer = TrainingProcess(make_settings("tests.support.tasks:make_task"), tmp_path / "blobs")
    try:
        await trainer.start()
        await trainer.restore(Ledger().history)
        assert await trainer.ask(Apply((entries(OTHER, 0, 3),))) == Applied()
        assert await trainer.ask(Apply((), (entries(OTHER, 2, 1),))) == Applied()
    finally:
        await trainer.stop()


@pytest.mark.long
async def test_kill_during_a_round_preserves_the_sum(
    trainer: TrainingProcess, tmp_path: Path
) -> None:
    ledger = Ledger()
    ready = await trainer.start()
    assert (ready.code, len(ready.schema_digest)) == ("log", 16)
    assert (await trainer.restore(ledger.history)).ledger_checkpoint is None
    first = await trainer.ask(TrainLocally(0, 10, log=ME))
    assert (len(first.codes), math.isfinite(first.loss)) == (10, True)
    ledger.spans = [EntryRange(ME, 0, first.codes), entries(OTHER, 0, 700)]
    await trainer.ask(Apply((entries(OTHER, 0, 700),)))
    before = await trainer.ask(Fingerprint())
    assert before == expected(tmp_path, entries(OTHER, 0, 700), EntryRange(ME, 0, first.codes))
    asking = asyncio.create_task(trainer.ask(TrainLocally(10, 10, log=ME)))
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
async def test_compaction_is_repeated_after_a_kill(
    trainer: TrainingProcess, tmp_path: Path
) -> None:
    """By then, the parent has entries that the ledger checkpoint must not include.

    An entry that it must include was lost with the process.
    """
    vector = (PrefixHash(OTHER, 512, b"c" * 32),)
    tail = (entries(ME, 0, 3), entries(OTHER, 512, 188))
    ledger = Ledger(None, [entries(ME, 0, 3), entries(OTHER, 0, 700)])
    await trainer.start()
    await trainer.restore(ledger.history)
    made = await trainer.ask(Compact(vector, tail))
    before = await trainer.ask(Fingerprint())
    ledger.spans = [
        entries(ME, 0, 2),
        entries(OTHER, 0, 1000),
        entries(log_id(PeerId(b"n" * 32), 0), 0, 5),
    ]
    for idle in (False, True):
        kill(trainer)
        if idle:  # it died before that, and a new one was made for something else
            await trainer.ask(EvaluateModel())
        assert await trainer.ask(Compact(vector, tail)) == made
        assert await trainer.ask(Fingerprint()) == before
    assert trainer.restarts == 2
    assert (tmp_path / "blobs" / made.digest.hex()).read_bytes() == ledger_checkpoint_path(
        tmp_path, made.digest
    ).read_bytes()


@pytest.mark.long
async def test_ledger_checkpoint_is_adopted_or_refused(
    trainer: TrainingProcess, tmp_path: Path
) -> None:
    ledger = Ledger(None, [entries(OTHER, 0, 256)])
    await trainer.start()
    await trainer.restore(ledger.history)
    made = await trainer.ask(Compact((PrefixHash(OTHER, 256, b"c" * 32),), ()))
    await trainer.ask(Apply((entries(ME, 0, 9),)))
    await trainer.ask(Apply((), (entries(ME, 5, 4),)))
    assert await trainer.ask(Fingerprint()) == expected(
        tmp_path, entries(ME, 0, 5), entries(OTHER, 0, 256)
    )
    adopted = await trainer.ask(Adopt(made.digest))
    assert (adopted.vector, adopted.reason) == ((PrefixHash(OTHER, 256, b"c" * 32),), "")
    assert await trainer.ask(Fingerprint()) == expected(tmp_path, entries(OTHER, 0, 256))
    (tmp_path / "blobs" / bytes(32).hex()).write_bytes(b"junk" * 100)
    refused = await trainer.ask(Adopt(Digest(bytes(32))))
    assert refused.vector == ()
    assert "sum of this model" in refused.reason
    ledger.ledger_checkpoint = Digest(bytes(32))
    ledger.spans = []
    kill(trainer)
    with raises(ErrorCode.UNUSABLE_LEDGER_CHECKPOINT):
        await trainer.ask(Fingerprint())
    # fixed
    ledger.ledger_checkpoint = made.digest
    ledger.spans = [entries(OTHER, 256, 10)]
    assert await trainer.ask(Fingerprint()) == expected(tmp_path, entries(OTHER, 0, 256)), (
        "as before: more comes when asked for"
    )
    await trainer.ask(Apply((entries(OTHER, 256, 10),)))
    assert await trainer.ask(Fingerprint()) == expected(tmp_path, entries(OTHER, 0, 266))
    assert (await trainer.restore(ledger.history)).ledger_checkpoint == made


@pytest.mark.long
async def test_unsent_entries_give_way_to_those_that_peers_hold(
    trainer: TrainingProcess, tmp_path: Path
) -> None:
    """An old disk image is restored, and steps that peers already hold are computed again."""
    ledger = Ledger(None, [entries(ME, 0, 10)])
    held_by_peers = entries(ME, 10, 40)
    await trainer.start()
    await trainer.restore(ledger.history)
    again = await trainer.ask(TrainLocally(10, 5, log=ME))
    ledger.spans = [entries(ME, 0, 50)]
    for idle in (False, True):
        if idle:
            await trainer.ask(EvaluateModel())
        await trainer.ask(Apply((held_by_peers,), (EntryRange(ME, 10, again.codes),)))
        assert await trainer.ask(Fingerprint()) == expected(tmp_path, entries(ME, 0, 50))
        # A child started since then has the ledger's entries, and gets the same request.
        kill(trainer)
    assert trainer.restarts == 2
    # a long absence is caught up with in many requests, each small, so that neither a frame nor a
    # crash costs much
    ledger.spans = []
    await trainer.restore(ledger.history)
    await trainer.ask(Apply((entries(OTHER, 0, CATCH_UP),)))
    assert await trainer.ask(Fingerprint()) == expected(tmp_path, entries(OTHER, 0, CATCH_UP))


@pytest.mark.parametrize("size", [1, 4])
def test_split_ranges_are_bounded_and_complete(size: int) -> None:
    spans = [
        EntryRange(OTHER, 7, bytes(range(256)) * 300 * size),
        *(EntryRange(ME, i, bytes(size)) for i in range(5000)),
        EntryRange(ME, 5000, b""),
    ]
    parts = list(split_ranges(spans, size))
    joined: dict[bytes, bytes] = {}
    for part in parts:
        assert 0 < len(part) <= PART_SPANS_MAX
        assert sum(len(span.codes) for span in part) <= PART_BYTES_MAX
        for span in part:
            start = 7 if span.log == OTHER else 0
            assert span.first == start + len(joined.get(span.log, b"")) // size
            joined[span.log] = joined.get(span.log, b"") + span.codes
    assert joined == {OTHER: spans[0].codes, ME: bytes(5000 * size)}
    short = truncate_ranges(spans, {OTHER: 7 + 256, ME: 266}, size)
    assert sum(len(span.codes) for span in short) == (256 + 266) * size
