"""Helpers for tests of the stored ledger: write local batches and read them back."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save

from p2pnode.protocols.wire.entries import PrefixHash, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Tree
from p2pnode.storage import durable
from p2pnode.storage.ledger_store import (
    VECTOR_TENSOR,
    LedgerCheckpointFile,
    ledger_checkpoint_path,
    pack_vector,
)
from tests.support.runs import open_store

SCOPE = b"s" * 32


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "node"


def run_of(
    log: LogId, first: int, count: int, signature: bytes = b"x" * 64, fill: int = 7
) -> SignedBatch:
    return SignedBatch(log, first, count, bytes([fill]) * count, signature)


def checkpoint_file(
    directory: Path, values: bytes, vector: Sequence[PrefixHash] = ()
) -> LedgerCheckpointFile:
    """Write a file where the training process would write a ledger checkpoint."""
    tensors = {"sum": values, VECTOR_TENSOR: pack_vector(vector)}
    content = save({name: np.frombuffer(data, np.uint8) for name, data in tensors.items()})
    digest = Tree.of(content).digest
    durable.write_atomically(ledger_checkpoint_path(directory, digest), content)
    return digest, len(content)


def reopened(directory: Path) -> SavedLedger:
    store = open_store(directory)
    try:
        return store.ledger.load(SCOPE)
    finally:
        store.close()


def wrote(directory: Path, *batches: SignedBatch) -> None:
    store = open_store(directory)
    store.ledger.load(SCOPE)
    store.ledger.append(batches)
    store.close()
