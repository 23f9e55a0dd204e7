"""The ledger on disk: round trips and batched writes. Peers resend whatever a crash loses."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from p2pnode.errors import ErrorCode
from p2pnode.node.disk_writer import DiskWriter
from p2pnode.node.ledger_writer import LedgerWriter
from p2pnode.protocols.api.effects import AppendLedger, TrimLedger
from p2pnode.protocols.wire.entries import EquivocationProof, PrefixHash, SavedLedger
from p2pnode.protocols.wire.identity import Identity, log_id, past_id
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.storage.ledger_store import LedgerStore
from p2pnode.storage.store import Store
from tests.support.errors import raises
from tests.support.ledger_store import SCOPE, reopened, run_of, wrote
from tests.support.ledger_store import directory as directory
from tests.support.waiting import COME_S, until

OTHER, LATER = (log_id(Identity(b"o" * 32).peer, start << 32) for start in (1, 9))
LEDGER_CHECKPOINT = (Digest(b"n" * 32), 1000)


def test_a_fresh_directory_has_an_empty_ledger(directory: Path) -> None:
    assert reopened(directory) == SavedLedger()


def test_batches_and_proofs_round_trip(directory: Path) -> None:
    batches = [run_of(OTHER, 0, 256), run_of(OTHER, 200, 76), run_of(OTHER, 270, 100)]
    proof = EquivocationProof(run_of(OTHER, 0, 5), run_of(OTHER, 0, 9, b"y" * 64, fill=8))
    wrote(directory, *batches, proofs=(proof, proof))
    wrote(directory, *batches, proofs=(proof,))
    restored = reopened(directory)
    assert (sorted(restored.batches, key=lambda run: run.first + run.count), restored.proofs) == (
        batches,
        (proof,),
    )


def test_trim_keeps_tail_and_records_checkpoint(directory: Path) -> None:
    store = Store(directory)
    store.ledger.load(SCOPE)
    store.ledger.log(
        [
            AppendLedger(
                (
                    run_of(LATER, 0, 256),
                    run_of(LATER, 256, 20),
                    run_of(OTHER, 0, 200),
                    run_of(OTHER, 200, 100),
                )
            )
        ]
    )
    vector = (PrefixHash(OTHER, 256, b"d" * 32), PrefixHash(LATER, 256, b"c" * 32))
    store.ledger.trim((PrefixHash(OTHER, 1, b"b" * 32),), (Digest(b"0" * 32), 5))
    store.ledger.trim(vector, LEDGER_CHECKPOINT)
    store.close()
    restored = reopened(directory)
    assert set(restored.vector) == set(vector)
    assert set(restored.batches) == {run_of(LATER, 256, 20), run_of(OTHER, 200, 100)}, (
        "a run that spans the checkpoint stays whole"
    )
    assert restored.ledger_checkpoint == LEDGER_CHECKPOINT


def test_trim_removes_batches_of_joined_logs(directory: Path) -> None:
    wrote(
        directory,
        run_of(OTHER, 0, 9),
        run_of(LATER, 0, 9),
        run_of(log_id(Identity(b"a" * 32).peer, 1), 0, 9),
    )
    store = Store(directory)
    store.ledger.load(SCOPE)
    store.ledger.trim((PrefixHash(past_id(OTHER), 9, b"d" * 32),), LEDGER_CHECKPOINT)
    store.close()
    assert {run.log for run in reopened(directory).batches} == {
        LATER,
        log_id(Identity(b"a" * 32).peer, 1),
    }


def test_rejects_ledger_of_another_scope(directory: Path) -> None:
    wrote(directory, run_of(OTHER, 0, 1))
    store = Store(directory)
    with raises(ErrorCode.LEDGER_MISMATCH):
        store.ledger.load(b"t" * 32)
    store.close()


# --- the writer -----------------------------------------------------------------------------------


class Slow(LedgerStore):
    """Records which items are written together."""

    written: list[Any]

    def log(self, batch: Sequence[AppendLedger]) -> None:
        super().log(batch)
        self.written.append([run.first for effect in batch for run in effect.batches])

    def trim(self, vector: tuple[PrefixHash, ...], ledger_checkpoint: tuple[Digest, int]) -> None:
        super().trim(vector, ledger_checkpoint)
        self.written.append("trim")


async def test_groups_writes_within_a_minute(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    records = await DiskWriter.open(directory)
    store = Slow(records.store._db, records.store.directory)
    store.written = []
    store.load(SCOPE)
    writer = LedgerWriter(records, store)
    work = asyncio.create_task(writer.run())
    for first in range(5):
        writer.log(AppendLedger((run_of(OTHER, first, 1),)))
    writer.trim(TrimLedger((PrefixHash(OTHER, 256, b"c" * 32),)), LEDGER_CHECKPOINT)
    for first in range(256, 259):
        writer.log(AppendLedger((run_of(OTHER, first, 1),)))
    assert store.written == []
    async with asyncio.timeout(COME_S):
        await writer.settle()
    assert store.written == [[0, 1, 2, 3, 4], "trim", [256, 257, 258]]
    work.cancel()
    await asyncio.gather(work, return_exceptions=True)
    monkeypatch.setattr("p2pnode.node.ledger_writer.WAIT_S", 0.01)
    work = asyncio.create_task(writer.run())
    writer.log(AppendLedger((run_of(OTHER, 259, 1),)))
    await until(lambda: store.written[-1] == [259])
    work.cancel()
    await asyncio.gather(work, return_exceptions=True)
    await records.close()
    assert {run.first for run in reopened(directory).batches} == {256, 257, 258, 259}
