"""Helpers for tests of the stored ledger: write local batches and read them back."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pnode.protocols.api.effects import AppendLedger
from p2pnode.protocols.wire.entries import EquivocationProof, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import LogId
from p2pnode.storage.store import Store

SCOPE = b"s" * 32


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "node"


def run_of(
    log: LogId, first: int, count: int, signature: bytes = b"x" * 64, fill: int = 7
) -> SignedBatch:
    return SignedBatch(log, first, count, bytes([fill]) * count, signature)


def reopened(directory: Path) -> SavedLedger:
    store = Store(directory)
    try:
        return store.ledger.load(SCOPE)
    finally:
        store.close()


def wrote(
    directory: Path, *batches: SignedBatch, proofs: tuple[EquivocationProof, ...] = ()
) -> None:
    store = Store(directory)
    store.ledger.load(SCOPE)
    store.ledger.log([AppendLedger(batches, proofs)])
    store.close()
