"""The store keeps essential data, even if the process is killed or a file is damaged."""

import errno
import os
import random
import shutil
import socket
import sqlite3
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from p2pnode.errors import ErrorCode, NotRunning
from p2pnode.monitoring.client import ask
from p2pnode.network.access.keyring import create_keyring
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, Tree, chunk_count, leaves
from p2pnode.protocols.wire.messages import Chunk, Contact
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.database import LEDGER_FILE, STATE_FILE
from p2pnode.storage.directory import KEY_FILE, LOCK_FILE, SOCKET_FILE, socket_address
from p2pnode.storage.store import PEERS_MAX, Store
from tests.support.core import verify_chunk
from tests.support.errors import raises
from tests.support.runs import open_store
from tests.support.store_scenario import admission, checkpoint


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "node"


def test_permissions_are_strict_and_identity_persists(directory: Path) -> None:
    store = open_store(directory)
    seed = store.seed
    store.close()
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    for path in directory.rglob("*"):
        assert stat.S_IMODE(path.stat().st_mode) == (0o700 if path.is_dir() else 0o600), path
    store = Store(directory)
    assert store.seed == seed
    store.close()


def test_rejects_damaged_key(directory: Path) -> None:
    Store(directory).close()
    (directory / KEY_FILE).write_bytes(b"short")
    with raises(ErrorCode.DAMAGED_FILE) as caught:
        Store(directory)
    assert "5 bytes" in str(caught.value)


def test_rejects_directory_that_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with raises(ErrorCode.UNUSABLE_DATA_DIR) as caught:
        Store(tmp_path / "file" / "below")
    assert "Not a directory" in str(caught.value)


@pytest.mark.realtime
def test_two_nodes_never_share_a_directory(directory: Path) -> None:
    store = Store(directory)
    with raises(ErrorCode.DATA_DIR_IN_USE) as caught:
        Store(directory)
    assert f"process {os.getpid()}" in str(caught.value)
    code = (
        "from pathlib import Path; from p2pnode.storage.store import Store; "
        f"Store(Path({str(directory)!r}))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "in use by process" in done.stderr
    store.close()
    Store(directory).close()
    assert (directory / LOCK_FILE).exists()


def test_remembered_peers_are_bounded_and_most_recent_first(directory: Path) -> None:
    store = Store(directory)
    contacts = [
        Contact(PeerId(n.to_bytes(32, "big")), (f"/ip4/192.0.2.1/tcp/{n}",))
        for n in range(1, PEERS_MAX + 50)
    ]
    for contact in contacts:
        store.remember([contact])
    store.remember([Contact(PeerId(bytes(32)), ())])  # has no address
    store.close()
    store = Store(directory)
    assert store.peers() == tuple(contacts[: -PEERS_MAX - 1 : -1])
    store.close()


def test_remembers_last_link_of_disconnected_peer(directory: Path) -> None:
    near, far, never = (PeerId(bytes([n]) * 32) for n in (1, 2, 3))
    contacts = [
        Contact(peer, (f"/ip4/192.0.2.{n}/tcp/1",)) for n, peer in enumerate((never, near, far))
    ]
    relay = "/ip4/192.0.2.9/tcp/1/p2p/12D3KooWx/p2p-circuit"
    store = Store(directory)
    store.remember(contacts, {near: "/ip4/192.0.2.1/tcp/1"})
    store.remember(contacts, {far: relay})
    store.remember(contacts)
    store.close()
    store = Store(directory)
    assert store._db.execute(
        "SELECT peer, address, via FROM peers WHERE reached > 0 ORDER BY reached DESC"
    ).fetchall() == [
        (far, relay, "relayed"),
        (near, "/ip4/192.0.2.1/tcp/1", "direct"),
    ]
    assert [contact.peer for contact in store.peers()] == [far, near, never], (
        "the most recently reached peer is dialed first"
    )
    store.close()


def test_pruning_keeps_valid_membership_records(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pnode.storage.store.RECORDS_MAX", 5)
    us = Identity(bytes(32))
    store = Store(directory)
    ring = create_keyring(us, "x")
    changes = [admission(us, ring, Identity(bytes([number]) * 32).peer) for number in range(1, 10)]
    records = [change.record for change in changes]
    for change in changes:
        store.keep(change)
        store.prune_records(lambda: frozenset({records[0].signature}))
    kept = [record for _, record in store.records()]
    assert records[0] in kept
    assert records[-1] in kept
    assert len(kept) <= 5
    store.close()


@pytest.mark.parametrize("name", [STATE_FILE, LEDGER_FILE])
def test_quarantines_damaged_database(directory: Path, name: str) -> None:
    store = open_store(directory)
    checkpoint(store, lambda *_: None)
    newest = store.checkpoints.newest
    store.close()
    damaged = b"not a database" * 500
    [path] = directory.rglob(name)
    path.write_bytes(damaged)
    store = open_store(directory)
    store.close()
    assert store.checkpoints.newest == newest
    assert len(store.warnings) == 1
    assert store.warnings[0].startswith(f"{name} was damaged")
    assert path.with_name(f"{name}.unreadable-1").read_bytes() == damaged


def test_rejects_database_of_newer_version(directory: Path) -> None:
    Store(directory).close()
    with sqlite3.connect(directory / STATE_FILE) as db:
        db.execute("PRAGMA user_version = 99")
        db.execute(f"PRAGMA application_id = {0x70327000 + 99}")
    db.close()
    with raises(ErrorCode.NEWER_VERSION):
        Store(directory)


# --- blobs ----------------------------------------------------------------------------------------


def test_transfers_blob_chunks_in_any_order(tmp_path: Path) -> None:
    data = random.Random(2).randbytes(3 * CHUNK_BYTES + 5)
    tree = Tree.of(data)
    sender = Blobs(tmp_path / "a", 0)
    receiver = Blobs(tmp_path / "b", len(data))
    sender.clear()
    receiver.clear()
    sender.path(tree.digest).write_bytes(data)
    sender.own(tree.digest, leaves(data))
    with sender.frames(tree.digest, 0, 4) as made:
        assert made is not None
        frames = list(made)
    assert len(frames) == chunk_count(len(data))
    for frame in reversed(frames):
        assert not receiver.has(tree.digest)
        chunk = decode(frame, LAPTOP)
        assert isinstance(chunk, Chunk)
        assert verify_chunk(tree.digest, len(data), chunk.index, chunk.data, chunk.proof)
        leaf = tree.levels[0][chunk.index]
        receiver.write(tree.digest, len(data), chunk.index * CHUNK_BYTES, chunk.data, leaf)
        # Duplicates are ignored.
        receiver.write(tree.digest, len(data), chunk.index * CHUNK_BYTES, chunk.data, leaf)
    assert receiver.path(tree.digest).read_bytes() == data
    receiver.discard(tree.digest)
    assert not receiver.has(tree.digest)
    assert not receiver.path(tree.digest).exists()
    sender.discard(tree.digest)
    with sender.frames(tree.digest, 0, 4) as made:
        assert made is None


def test_serves_fetched_blob(tmp_path: Path) -> None:
    receiver = Blobs(tmp_path / "b", 1 << 30)
    receiver.clear()
    data = bytes(range(256)) * (CHUNK_BYTES // 256) + b"the rest"
    tree = Tree.of(data)
    for index in (1, 0):
        with receiver.frames(tree.digest, 0, 2) as made:
            assert made is None, "not before it is complete"
        piece = data[index * CHUNK_BYTES : (index + 1) * CHUNK_BYTES]
        receiver.write(tree.digest, len(data), index * CHUNK_BYTES, piece, tree.levels[0][index])
    with receiver.frames(tree.digest, 0, 2) as made:
        assert made is not None
        chunks = [decode(frame, LAPTOP) for frame in made]
    for chunk in chunks:
        assert isinstance(chunk, Chunk)
        assert verify_chunk(tree.digest, len(data), chunk.index, chunk.data, chunk.proof)
    receiver.discard(tree.digest)
    with receiver.frames(tree.digest, 0, 2) as made:
        assert made is None


def test_discarding_blob_frees_files_and_space(tmp_path: Path) -> None:
    blobs = Blobs(tmp_path / "b", 3 * CHUNK_BYTES)
    blobs.clear()
    content = b"x" * (CHUNK_BYTES + 1)
    whole = Digest(b"1" * 32)
    half = Digest(b"2" * 32)
    blobs.write(whole, len(content), CHUNK_BYTES, content[CHUNK_BYTES:], bytes(32))
    assert not blobs.has(whole)
    blobs.write(whole, len(content), 0, content[:CHUNK_BYTES], bytes(32))
    assert blobs.path(whole).read_bytes() == content
    blobs.discard(whole)
    blobs.write(half, 2 * CHUNK_BYTES, 0, content[:CHUNK_BYTES], bytes(32))  # both wouldn't fit
    assert blobs.bytes_held == 2 * CHUNK_BYTES
    blobs.discard(half)
    assert (blobs.bytes_held, list((tmp_path / "b").iterdir())) == (0, [])


def test_limits_total_size_of_fetched_blobs(tmp_path: Path) -> None:
    blobs = Blobs(tmp_path / "b", CHUNK_BYTES * 2)
    blobs.clear()
    first = Digest(b"1" * 32)
    second = Digest(b"2" * 32)
    blobs.write(first, CHUNK_BYTES * 2, 0, b"x" * CHUNK_BYTES, bytes(32))
    with pytest.raises(OSError, match="storage limit"):
        blobs.write(second, 1, 0, b"x", bytes(32))
    blobs.discard(first)
    blobs.write(second, 1, 0, b"x", bytes(32))
    assert blobs.has(second)
    blobs.clear()
    assert list((tmp_path / "b").iterdir()) == []


def test_derives_identity_from_seed(directory: Path) -> None:
    store = Store(directory)
    assert Identity(store.seed).peer == Identity(bytes(store.seed)).peer
    store.close()


@pytest.mark.realtime
def test_warns_about_file_system_without_locks(
    directory: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def flock(file: int, how: int) -> None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr("fcntl.flock", flock)
    Store(directory).close()
    assert "has no locks" in caplog.text
    with (
        socket.socket(socket.AF_UNIX) as running,
        socket_address(directory, SOCKET_FILE) as address,
    ):
        running.bind(address)
        running.listen()
        with raises(ErrorCode.DATA_DIR_IN_USE):
            Store(directory)
    Store(directory).close()  # the socket of a node that has died


@pytest.mark.realtime
def test_points_to_the_node_within_a_models_directory(tmp_path: Path) -> None:
    store = Store(tmp_path / "node")
    with raises(ErrorCode.NOT_RUNNING) as caught:
        ask(tmp_path, {"do": "status"})
    store.close()
    assert str(tmp_path / "node") in str(caught.value)


@pytest.mark.realtime
def test_reports_running_node_without_control_socket(directory: Path) -> None:
    with pytest.raises(NotRunning, match="no node runs"):
        ask(directory, {"do": "status"})
    store = Store(directory)
    with raises(ErrorCode.NOT_RUNNING) as caught:
        ask(directory, {"do": "status"})
    assert f"process {os.getpid()}" in str(caught.value)
    store.close()


def test_rejects_file_system_without_permissions(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory.mkdir(mode=0o777)
    directory.chmod(0o777)
    monkeypatch.setattr("os.chmod", lambda *_, **__: None)
    with raises(ErrorCode.INSECURE_PERMISSIONS) as caught:
        Store(directory)
    assert "file system" in str(caught.value)


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_git_does_not_stage_the_key(tmp_path: Path) -> None:
    Store(tmp_path / "node").close()
    git = ["git", "-C", str(tmp_path)]
    subprocess.run([*git, "init", "--quiet"], check=True, capture_output=True)
    untracked = subprocess.check_output([*git, "ls-files", "--others", "--exclude-standard"])
    assert b"state.db" in untracked
    assert b".key" not in untracked
