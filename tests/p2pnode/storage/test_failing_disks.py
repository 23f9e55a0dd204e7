"""Regression tests for disk failures that had lasting effects, found in code review."""

import asyncio
import errno
import os
import resource
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pnode import Config, Node
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.access.joining import join_or_create, load_roster
from p2pnode.node.components import Components
from p2pnode.node.driver import CoreDriver
from p2pnode.node.jobs.job_queue import JobQueue
from p2pnode.node.persistence import disk_writer
from p2pnode.node.persistence.access_writer import AccessWriter
from p2pnode.node.persistence.disk_writer import DiskWriter
from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api.jobs import ModelTrained, Request, TrainModel
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.storage import durable
from p2pnode.storage import store as store_module
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.database import STATE_FILE
from p2pnode.storage.lock import InUseError
from p2pnode.storage.store import Store
from tests.support.access import ban
from tests.support.checkpoints import Desk, desk, model  # noqa: F401 - a fixture
from tests.support.errors import raises
from tests.support.waiting import COME_S, until

ONE = Digest(b"1" * 32)


def full_disk(*_: object) -> Any:
    raise OSError(errno.ENOSPC, "No space left on device")


def with_a_flipped_bit(directory: Path) -> None:
    Store(directory).close()
    data = bytearray((directory / STATE_FILE).read_bytes())
    data[30] ^= 255
    (directory / STATE_FILE).write_bytes(data)


# --- models of peers ------------------------------------------------------------------------------


def test_partly_written_chunk_does_not_count(tmp_path: Path) -> None:
    """A nearly full disk accepts part of a write without an error."""
    data, tree = model(1000, seed=1)
    blobs = Blobs(tmp_path / "blobs", 1 << 30)
    blobs.clear()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (600, limits[1]))
    try:
        with pytest.raises(OSError, match="too large"):
            blobs.write(tree.digest, len(data), 0, data, tree.levels[0][0])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)
    assert not blobs.has(tree.digest)


def test_discard_does_not_clear_disk_failure() -> None:
    blobs = SimpleNamespace(write=full_disk, discard=lambda digest: None)
    unused: dict[str, Any] = {spec.name: None for spec in fields(Components)}
    parts = Components(**unused | {"blobs": blobs})
    driver = CoreDriver()
    driver.carry_out(parts, fx.WriteChunk(ONE, 1, 0, b"x", b"l" * 32))
    driver.carry_out(parts, fx.Discard(ONE))
    assert driver.blobs_failure


# --- checkpoints ----------------------------------------------------------------------------------


@pytest.mark.realtime
async def test_failed_commit_leaves_no_file(
    desk: Desk,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    await desk.checkpoint()
    names = set(os.listdir(desk.records.store.checkpoints.directory))
    monkeypatch.setattr(durable, "write_atomically", full_disk)
    for _ in range(3):
        with pytest.raises(OSError, match="No space"):
            await desk.checkpoint()
    assert set(os.listdir(desk.records.store.checkpoints.directory)) == names


# --- the state ------------------------------------------------------------------------------------


@pytest.mark.realtime
async def test_write_is_retried_until_the_disk_has_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_writer, "RETRY_S_MIN", 0.01)
    saved = tmp_path / "saved"
    attempts: list[Callable[[], None]] = [full_disk, full_disk, saved.touch]
    opened = await DiskWriter.open(tmp_path / "node")
    await opened.retry_until_written(lambda: attempts.pop(0)())
    await opened.close()
    assert saved.exists()
    assert opened.failure is None


@pytest.mark.realtime
async def test_success_does_not_hide_another_failing_write(tmp_path: Path) -> None:
    opened = await DiskWriter.open(tmp_path / "node")
    stuck = asyncio.create_task(opened.retry_until_written(full_disk))
    await until(lambda: opened.failure)
    await opened.retry_until_written(lambda: None)
    failure = opened.failure
    stuck.cancel()
    await asyncio.gather(stuck, return_exceptions=True)
    await opened.close()
    assert failure is not None


@pytest.mark.realtime
async def test_last_ban_survives_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_writer, "RETRY_S_MIN", 0.05)
    opened = await DiskWriter.open(tmp_path / "node")
    stranger = Identity(b"x" * 32).peer
    tasks: list[Any] = []
    access: Any = join_or_create(Config(data_dir=tmp_path / "node"), opened.store)
    AccessWriter(opened, access, lambda work: tasks.append(asyncio.create_task(work)))
    with monkeypatch.context() as patch:
        patch.setattr(Store, "keep", full_disk)
        ban(access, stranger)
        await until(lambda: opened.failure)
    await asyncio.gather(*tasks)
    roster = load_roster(opened.store, access.keyring)
    await opened.close()
    assert stranger in roster.banned


@pytest.mark.realtime
async def test_canceled_start_releases_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = store_module.load_seed

    def slow(directory: Path) -> bytes:
        time.sleep(0.3)
        return read(directory)

    monkeypatch.setattr(store_module, "load_seed", slow)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await DiskWriter.open(tmp_path / "node")
    async with asyncio.timeout(COME_S):
        while True:
            with suppress(InUseError):
                await (await DiskWriter.open(tmp_path / "node")).close()
                return
            await asyncio.sleep(0.1)


def test_quarantines_damaged_database_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds however often a full disk prevents creating a new database."""
    with_a_flipped_bit(tmp_path / "node")
    monkeypatch.setattr(durable, "rename", full_disk)
    for _ in range(3):
        with raises(ErrorCode.UNUSABLE_DATA_DIR) as caught:
            Store(tmp_path / "node")
        assert "No space" in str(caught.value)
    assert [path.name for path in (tmp_path / "node").glob("*unreadable*")] == [
        f"{STATE_FILE}.unreadable-1"
    ]


def with_a_bug(shard: Any) -> Any:
    raise ValueError("a bug")


@pytest.mark.long
async def test_logs_repairs_even_if_start_fails(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with_a_flipped_bit(tmp_path / "node")
    config = Config(
        mdns=False, upnp=False, data_dir=tmp_path / "node", listen=("/ip4/127.0.0.1/tcp/0",)
    )
    with pytest.raises(ConfigError):
        await Node(config, with_a_bug).start()
    assert f"{STATE_FILE} was damaged" in caplog.text


# --- learning -------------------------------------------------------------------------------------


@pytest.mark.realtime
async def test_failed_evaluation_does_not_stop_training(tmp_path: Path) -> None:
    """Replacing a dead training process requires a socket and a temporary file."""

    async def ask(request: Request[Any]) -> Any:
        if isinstance(request, TrainModel):
            return ModelTrained(ONE, 1, request.steps, 1.0, leaves=(b"l" * 32,), seconds=1.0)
        raise OSError(errno.EROFS, "Read-only file system")

    fed: list[Any] = []
    trainer: Any = SimpleNamespace(ask=ask)
    unused: Any = SimpleNamespace(
        directory=tmp_path / "blobs",
        own=lambda *_: None,
        last_round=SimpleNamespace(steps=0),
    )
    snapshot: Any = lambda: SimpleNamespace(age=0)  # noqa: E731
    ready: Any = SimpleNamespace(
        batch_size=1,
        digest=ONE,
        size=1,
        steps=0,
        spent=None,
        is_private=False,
        code="",
        previous_run="",
    )
    jobs = JobQueue(
        Config(mode="models"),
        trainer,
        ready,
        blobs=unused,
        checkpoint_writer=unused,
        post_event=fed.append,
        snapshot=snapshot,
        ledger_jobs=unused,
    )
    running = asyncio.create_task(jobs.run())
    jobs.put(fx.TrainModel(1, 0))
    await until(lambda: len(fed) == 1)
    jobs.put(fx.TrainModel(1, 0))
    await until(lambda: len(fed) == 2)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert len(fed) == 2
