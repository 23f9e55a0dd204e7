"""The ledger on disk: round trips, trims, damage, and the limits on writes."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import pytest_asyncio

from p2pnode.errors import ErrorCode
from p2pnode.node.persistence import ledger_writer
from p2pnode.node.persistence.disk_writer import DiskWriter
from p2pnode.node.persistence.ledger_writer import ROW_BYTES, LedgerWriter
from p2pnode.node.scheduling import BATCH_BURST_BYTES, BATCH_BYTES_PER_S
from p2pnode.protocols.api.effects import AppendLedger, TrimLedger
from p2pnode.protocols.wire.entries import FORGOTTEN_LOGS, PrefixHash, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import Identity, LogId, log_id
from p2pnode.storage.ledger_store import ledger_checkpoint_path
from p2pnode.storage.store import Store
from tests.support.errors import raises
from tests.support.ledger_store import SCOPE, checkpoint_file, reopened, run_of, wrote
from tests.support.ledger_store import directory as directory
from tests.support.runs import ensure_run, open_store, run_directory
from tests.support.waiting import until

AUTHOR = Identity(b"o" * 32).peer
OTHER, LATER = (log_id(AUTHOR, start << 32) for start in (1, 9))
STORED_BYTES = BATCH_BURST_BYTES // 4  # Of a `large_batch`.


def prefix(log: LogId, count: int) -> PrefixHash:
    return PrefixHash(log, count, bytes([count % 256]) * 32)


def checkpoint_files(directory: Path) -> list[Path]:
    return sorted(directory.glob("ledger-checkpoint-*"))


@pytest.fixture
def store(directory: Path) -> Iterator[Store]:
    with closing(open_store(directory)) as opened:
        opened.ledger.load(SCOPE)
        yield opened


def test_batches_round_trip_with_their_paths(directory: Path) -> None:
    batches = (run_of(OTHER, 0, 256), replace(run_of(OTHER, 300, 1), path=b"p" * 64))
    for _ in range(2):
        wrote(directory, *batches)
    assert reopened(directory) == SavedLedger(batches=batches)


def test_trim_keeps_only_the_retained_ranges(store: Store) -> None:
    batches = [run_of(OTHER, first, 10) for first in range(0, 50, 10)]
    store.ledger.append([*batches, run_of(LATER, 0, 20)])
    vector = (prefix(FORGOTTEN_LOGS, 99), prefix(OTHER, 30), prefix(LATER, 20))
    file = checkpoint_file(run_directory(store.directory), b"sum", vector)
    store.ledger.trim(TrimLedger(vector, retained=((prefix(OTHER, 20), 40),)), file)
    assert store.ledger.load(SCOPE) == SavedLedger(
        vector=vector,
        batches=tuple(batches[2:4]),
        ledger_checkpoint=file,
        bases=(prefix(OTHER, 20),),
    )


def test_an_empty_version_vector_is_a_valid_checkpoint(store: Store) -> None:
    file = checkpoint_file(run_directory(store.directory), b"zeros")
    store.ledger.trim(TrimLedger(()), file)
    assert store.ledger.load(SCOPE) == SavedLedger(ledger_checkpoint=file)


def test_keeps_only_the_current_checkpoint_file(store: Store) -> None:
    for content in (b"first", b"second", b"second"):
        file = checkpoint_file(run_directory(store.directory), content)
        store.ledger.trim(TrimLedger(()), file)
        current = ledger_checkpoint_path(run_directory(store.directory), file[0])
        assert checkpoint_files(run_directory(store.directory)) == [current]
    checkpoint_file(run_directory(store.directory), b"written before a crash, and never committed")
    store.ledger.load(SCOPE)
    assert checkpoint_files(run_directory(store.directory)) == [current]


@pytest.mark.parametrize("content", [None, b"", b"sun"])
def test_reports_a_damaged_checkpoint_and_starts_without_it(
    store: Store, content: bytes | None
) -> None:
    file = checkpoint_file(run_directory(store.directory), b"sum")
    store.ledger.trim(TrimLedger((prefix(OTHER, 30),), ((prefix(OTHER, 20), 30),)), file)
    path = ledger_checkpoint_path(run_directory(store.directory), file[0])
    path.unlink()
    if content is not None:
        path.write_bytes(content)
    assert store.ledger.load(SCOPE) == SavedLedger()
    [warning] = store.warnings
    assert path.name in warning
    assert store.ledger.lost_vector == (prefix(OTHER, 30),)

    store.ledger.trim(TrimLedger(()), checkpoint_file(run_directory(store.directory), b"fetched"))
    store.ledger.load(SCOPE)
    quarantined = [
        kept.read_bytes() for kept in run_directory(store.directory).glob("*.unreadable-*")
    ]
    assert quarantined == ([] if content is None else [content])


def test_uses_the_fullest_intact_checkpoint_without_the_database(store: Store) -> None:
    run = run_directory(store.directory)
    vectors = [(prefix(OTHER, count),) for count in (10, 20, 30)]
    _, intact, damaged = (checkpoint_file(run, b"sum", vector) for vector in vectors)
    ledger_checkpoint_path(run, damaged[0]).write_bytes(b"sun")
    assert store.ledger.load(SCOPE) == SavedLedger(vector=vectors[1], ledger_checkpoint=intact)
    assert store.ledger.lost_vector is None


def test_rejects_ledger_of_another_scope(store: Store) -> None:
    with raises(ErrorCode.CHECKPOINT_MISMATCH):
        store.ledger.load(b"t" * 32)


# --- the writer -----------------------------------------------------------------------------------


class Clock:
    """Stands in for the `time` module."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    stopped = Clock()
    monkeypatch.setattr(ledger_writer, "time", stopped)
    return stopped


@pytest_asyncio.fixture
async def disk(directory: Path) -> AsyncIterator[DiskWriter]:
    opened = await DiskWriter.open(directory)
    opened.store.open_run(ensure_run(directory))
    opened.store.ledger.load(SCOPE)
    yield opened
    await opened.close()


def large_batch(step: int) -> SignedBatch:
    return SignedBatch(OTHER, step, 1, bytes(STORED_BYTES - ROW_BYTES), b"x" * 64)


def append(writer: LedgerWriter, *steps: int) -> None:
    for step in steps:
        writer.append(AppendLedger((large_batch(step),)))


async def stored_steps(disk: DiskWriter) -> list[int]:
    saved = await disk.run(lambda: disk.store.ledger.load(SCOPE))
    return [batch.first for batch in saved.batches]


@pytest.mark.realtime
async def test_writes_batches_periodically(
    disk: DiskWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ledger_writer, "WAIT_S", 0.01)
    writer = LedgerWriter(disk, disk.store.ledger)
    append(writer, 0, 1)
    assert await stored_steps(disk) == []
    running = asyncio.create_task(writer.run())
    await until(lambda: len(disk.store.ledger.load(SCOPE).batches) == 2)
    running.cancel()


@pytest.mark.realtime
async def test_skips_batches_beyond_the_rate_limit_until_the_next_trim(
    disk: DiskWriter, clock: Clock
) -> None:
    writer = LedgerWriter(disk, disk.store.ledger)
    append(writer, *range(6))
    await writer.settle()
    clock.now += 1.5 * STORED_BYTES / BATCH_BYTES_PER_S
    append(writer, 6)
    await writer.settle()
    assert await stored_steps(disk) == [0, 1, 2, 3]

    writer.trim(
        TrimLedger((prefix(OTHER, 7),)),
        checkpoint_file(run_directory(disk.store.directory), b"sum"),
    )
    append(writer, 7, 8)
    await writer.settle()
    assert await stored_steps(disk) == [7], "a trim does not refill the bucket"


@pytest.mark.realtime
async def test_pending_writes_stay_bounded_while_the_disk_fails(
    disk: DiskWriter, clock: Clock
) -> None:
    directory = run_directory(disk.store.directory)
    writer = LedgerWriter(disk, disk.store.ledger)
    disk.store.ledger._db.execute("PRAGMA query_only = ON")
    append(writer, 0)
    failing = asyncio.create_task(writer.settle())
    await until(lambda: disk.failure)
    for step in range(1, 20):
        clock.now += 3600
        append(writer, step)
        file = checkpoint_file(directory, b"sum %d" % step)
        writer.trim(TrimLedger((prefix(OTHER, step + 1),), ((prefix(OTHER, 0), step + 1),)), file)
    failing.cancel()  # The next call must take over its write.
    disk.store.ledger._db.execute("PRAGMA query_only = OFF")
    await writer.settle()
    assert disk.failure is None
    assert checkpoint_files(directory) == [ledger_checkpoint_path(directory, file[0])]
    assert await stored_steps(disk) == [0, 1, 2, 3, 4]
