"""Recovery of checkpoints after a restart, also with damaged files."""

import os
import time
from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file
from safetensors.numpy import save as saved_as_bytes

from p2pnode.node.persistence.recovery import recover
from p2pnode.protocols.api.saved_state import SavedState, encode_saved_state
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES
from p2pnode.protocols.wire.messages import SignedRecord
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.checkpoints import FORM_METADATA, Checkpoint, DamagedCheckpointError
from p2pnode.storage.database import STATE_FILE
from p2pnode.storage.runs import read_run
from p2pnode.storage.store import Store
from tests.support.checkpoints import model
from tests.support.runs import open_store, run_directory


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "node"


def checkpoint(
    store: Store, content: bytes, memory: SavedState | None = None, **more: float
) -> Checkpoint:
    """Write a checkpoint as the training process and the keeper do."""
    number, path = store.checkpoints.next()
    path.write_bytes(content)
    committed = Checkpoint(
        number,
        sha256(content).digest(),
        len(content),
        10 * number,
        100 * number,
        50 * number,
        "ab" * 32,
        time.time(),
        encode_saved_state(memory or SavedState()),
    )
    committed = replace(committed, **more)  # type: ignore[arg-type]
    store.checkpoints.commit(committed)
    return committed


def opened(directory: Path) -> Store:
    store = open_store(directory)
    store.close()
    return store


def test_keeps_two_checkpoints_and_resumes_from_newest(directory: Path) -> None:
    store = open_store(directory)
    assert store.checkpoints.newest is None
    last = [checkpoint(store, b"content %d" % n) for n in range(5)][-1]
    store.close()
    store = opened(directory)
    assert store.warnings == []
    assert store.checkpoints.newest == last
    assert store.checkpoints.newest_path is not None
    assert store.checkpoints.newest_path.read_bytes() == b"content 4"
    assert (last.sequence, last.age, last.steps) == (50, 500, 250)
    names = sorted(path.name for path in store.checkpoints.directory.iterdir())
    assert names == [
        "00000004.note",
        "00000004.safetensors",
        "00000005.note",
        "00000005.safetensors",
    ]


def test_starts_over_without_checkpoint_directory(directory: Path) -> None:
    """The learner advises deleting the directory after a change of layers.

    Deleting only one file would expose the previous checkpoint.
    """
    store = open_store(directory)
    checkpoint(store, b"content 1")
    checkpoint(store, b"content 2")
    store.close()
    store.checkpoints.directory.rename(directory / "old layers")
    assert opened(directory).checkpoints.newest is None


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 4
    path.write_bytes(data)


def cut(path: Path) -> None:
    os.truncate(path, 3)


@pytest.mark.parametrize(
    ("damage", "reason"),
    [(flip, "SHA-256"), (cut, "3 bytes instead of 9"), (Path.unlink, "No such file")],
)
def test_falls_back_to_previous_checkpoint(
    directory: Path, damage: Callable[[Path], None], reason: str
) -> None:
    store = open_store(directory)
    before = checkpoint(store, b"content 1")
    newest = checkpoint(store, b"content 2")
    store.close()
    damage(store.checkpoints.path(newest.number))
    store = open_store(directory)
    assert store.checkpoints.newest == before
    assert "checkpoint 2 (after 100 steps) is unreadable" in store.warnings[0]
    assert reason in store.warnings[0]
    assert store.warnings[1] == "training resumes from checkpoint 1 (after 50 steps)"
    assert store.checkpoints.next()[0] > newest.number, "its number isn't used again"
    store.close()
    assert opened(directory).warnings == []


def test_warns_and_starts_over_if_all_checkpoints_are_damaged(directory: Path) -> None:
    store = open_store(directory)
    for content in (b"content 1", b"content 2"):
        flip(store.checkpoints.path(checkpoint(store, content).number))
    store.close()
    store = opened(directory)
    assert store.checkpoints.newest is None
    assert store.warnings[-1] == "no checkpoint is readable, so the local training starts over"
    assert len(list(store.checkpoints.directory.glob("*.safetensors.unreadable-*"))) == 2, (
        "they are kept"
    )


def test_keeps_the_running_statistics_if_all_models_are_damaged(directory: Path) -> None:
    state = SavedState(statistics=(SignedRecord(b"frozen", bytes(64)),), progress=b"step 100")
    store = open_store(directory)
    flip(store.checkpoints.path(checkpoint(store, b"content 1").number))
    store.checkpoints.replace_memory(encode_saved_state(state))
    store.close()
    blobs = Blobs(run_directory(directory) / "blobs", 1 << 30)
    for _ in range(2):  # The second start finds the note quarantined.
        assert recover(opened(directory), blobs, LAPTOP) == SavedState(statistics=state.statistics)


def test_ignores_uncommitted_checkpoint(directory: Path) -> None:
    store = open_store(directory)
    first = checkpoint(store, b"content 1")
    _, path = store.checkpoints.next()
    path.write_bytes(b"killed before it was told")
    store.close()
    assert opened(directory).checkpoints.newest == first
    assert not path.exists()


def test_resumes_without_database(directory: Path) -> None:
    store = open_store(directory)
    before = checkpoint(store, b"content 1")
    newest = checkpoint(store, b"content 2")
    store.close()
    (directory / STATE_FILE).unlink()
    store = opened(directory)
    assert store.checkpoints.newest == newest
    assert store.warnings == [f"{STATE_FILE} is missing, so the saved peers and bans are lost"]
    flip(store.checkpoints.directory / "00000002.note")
    store = opened(directory)
    assert store.checkpoints.newest == before
    assert "00000002.note is damaged" in store.warnings[0]
    kept = store.checkpoints.directory / "00000002.safetensors.unreadable-1"
    assert kept.read_bytes() == b"content 2", "the user may still want it"


def test_exports_the_last_checkpoint_and_no_older_one(directory: Path) -> None:
    store = open_store(directory)
    out = directory / "out.safetensors"
    run = read_run(run_directory(directory))
    with pytest.raises(FileNotFoundError):
        run.export(out)
    for weight in (1.0, 2.0):
        parts: dict[str, np.ndarray[Any, Any]] = {
            "model.w": np.full(3, weight, np.float32),
            "rng.torch": np.zeros(9, np.uint8),
        }
        checkpoint(store, saved_as_bytes(parts, FORM_METADATA))
    store.close()
    run.export(out)
    assert load_file(out)["w"].tolist() == [2.0] * 3
    assert list(load_file(out)) == ["w"]
    with safe_open(out, framework="numpy") as file:
        metadata = file.metadata()
        assert float(metadata.pop("saved_at")) > 0
        assert metadata == {
            "sequence": "20",
            "age": "200",
            "steps": "100",
            "schema": "ab" * 32,
        }
    flip(store.checkpoints.path(2))
    with pytest.raises(DamagedCheckpointError):
        run.export(out)
    assert opened(directory).checkpoints.newest.number == 1
    with pytest.raises(DamagedCheckpointError):  # Also after a start has quarantined it.
        run.export(out)
    assert load_file(out)["w"].tolist() == [2.0] * 3


def test_deletes_partial_downloads_at_start(directory: Path) -> None:
    store = opened(directory)
    data, tree = model(2 * CHUNK_BYTES)
    blobs = Blobs(run_directory(directory) / "blobs", 1 << 30)
    blobs.clear()
    blobs.write(tree.digest, len(data), 0, data[:CHUNK_BYTES], tree.levels[0][0])
    assert list(blobs.directory.iterdir())

    recover(store, Blobs(blobs.directory, 1 << 30), LAPTOP)
    assert not list(blobs.directory.iterdir())
