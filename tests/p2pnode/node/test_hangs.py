"""Faults in the environment or the embedding program must not hang a node or leak resources."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import p2pnode.node.jobs.job_queue
from p2pnode import Config, ConfigError, Node
from p2pnode.errors import ErrorCode
from p2pnode.ipc.errors import TrainerError
from p2pnode.ipc.messages import SaveModel, TrainerSettings
from p2pnode.network.transport import Transport
from p2pnode.node.control import control_server
from p2pnode.node.daemon import _stop_on_signal
from p2pnode.node.persistence.checkpointing import CheckpointWriter
from p2pnode.node.traffic.uploads import Uploads
from p2pnode.protocols.api.effects import SendBlob, TrainModel
from p2pnode.protocols.api.events import Tick
from p2pnode.protocols.api.jobs import Request
from p2pnode.protocols.wire.messages import Chunk, Gone
from p2pnode.storage.directory import SOCKET_FILE
from p2pnode.storage.lock import Lock
from tests.support.errors import raises
from tests.support.memory_transport import MemoryNetwork, MemoryTransport
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.plain_process import PlainProcess
from tests.support.processes import P2PNODE_PLAIN, alive, environment, state_of
from tests.support.tasks import make_slow_task, make_task
from tests.support.uploads import link, settle  # noqa: F401 - a fixture
from tests.support.waiting import COME_S, until, wait_for

pytestmark = pytest.mark.realtime

Make = Callable[..., Node]


@pytest.mark.long
def test_blocked_log_reader_does_not_stall_daemon(tmp_path: Path) -> None:
    """This happens with a terminal after Ctrl-S, with `| less`, or with a stalled SSH session."""
    unread, stderr = os.pipe()
    os.set_blocking(stderr, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(stderr, b"x")
    os.set_blocking(stderr, True)
    flags = (
        "--data-dir",
        str(tmp_path / "a"),
        "--set",
        "mode=models",
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
    )
    with subprocess.Popen(
        [*P2PNODE_PLAIN, "run", *flags], env=environment(), stdout=subprocess.PIPE, stderr=stderr
    ) as daemon:
        try:
            wait_for(lambda: state_of(tmp_path / "a") == "running", "a running node")
            daemon.terminate()
            assert daemon.wait(COME_S) == 0
        finally:
            daemon.kill()
            for end in (unread, stderr):
                os.close(end)


@pytest.mark.long
async def test_continuous_rounds_leave_time_for_evaluations_and_checkpoints(make: Make) -> None:
    """Each round takes longer than `cycle_s`, so the next job is always waiting."""
    async with make("a", mode="scalars", cycle_s=0.0, local_steps=200, shard_count=1) as node:
        await until(lambda: (node.status().checkpoint.number or 0) >= 2)


@pytest.mark.long
async def test_unexpected_exception_does_not_stop_training(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = CheckpointWriter.commit
    failed = []

    async def once(self: CheckpointWriter, *args: Any, **kwargs: Any) -> None:
        if not failed:
            failed.append(True)
            raise RuntimeError("can't start new thread")  # as at the process limit
        await commit(self, *args, **kwargs)

    monkeypatch.setattr(CheckpointWriter, "commit", once)
    async with make("a") as node:
        await until(lambda: failed)
        age = node.report().age
        await until(lambda: node.report().age > age + 40)


async def test_saves_model_although_every_round_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If every step fails, for example because the data is gone, the model can still be saved."""
    monkeypatch.setattr(p2pnode.node.jobs.job_queue, "RETRY_S_MIN", 0.01)
    monkeypatch.setattr(p2pnode.node.jobs.job_queue, "RETRY_S_MAX", 0.01)

    async def ask(request: Request[Any]) -> None:
        if not isinstance(request, SaveModel):
            raise TrainerError("the data is gone")
        request.path.touch()  # immediately

    trainer: Any = SimpleNamespace(ask=ask, trouble="")
    unused: Any = None
    snapshot: Any = lambda: SimpleNamespace(sequence=0, age=0, of=lambda kind: None)  # noqa: E731
    ready: Any = SimpleNamespace(
        batch_size=1,
        digest=b"",
        size=1,
        steps=0,
        spent=None,
        is_private=False,
        code="",
        previous_run="",
    )
    jobs = p2pnode.node.jobs.job_queue.JobQueue(
        Config(mode="models"),
        trainer,
        ready,
        blobs=SimpleNamespace(directory=tmp_path),
        checkpoint_writer=unused,
        post_event=unused,
        snapshot=snapshot,
        ledger_jobs=unused,
    )
    running = asyncio.create_task(jobs.run())
    jobs.put(TrainModel(1, 0))
    await until(lambda: jobs.failure)
    try:
        async with asyncio.timeout(COME_S):
            await jobs.save(tmp_path / "out.safetensors")
        assert jobs.failure == "the data is gone"
    finally:
        running.cancel()
        await asyncio.wait((running,))
    assert (tmp_path / "out.safetensors").exists()


@pytest.mark.long
async def test_survives_removal_of_working_and_temporary_directories(
    make: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = tmp_path / "here"
    here.mkdir()
    monkeypatch.chdir(here)
    monkeypatch.setattr(tempfile, "tempdir", str(here))
    async with make("a", process=True) as node:
        here.rmdir()
        number = node.status().checkpoint.number or 0
        await until(lambda: (node.status().checkpoint.number or 0) > number + 1)
        os.kill(node.status().trainer.pid, signal.SIGKILL)
        age = node.report().age
        await until(lambda: node.report().age > age + 40)


async def test_task_subprocesses_die_with_training_process(tmp_path: Path) -> None:
    """Data loaders start such subprocesses."""
    task = tmp_path / "task.py"
    pid_file = tmp_path / "helper"
    task.write_text(f"""
import pathlib, subprocess
def begin():
    pathlib.Path({str(pid_file)!r}).write_text(str(subprocess.Popen(["sleep", "600"]).pid))
""")
    trainer = PlainProcess(TrainerSettings(str(task)), tmp_path / "blobs")
    await trainer.start()
    first = int(pid_file.read_text())
    killed = trainer.pid
    assert alive(first)
    assert killed is not None
    os.kill(killed, signal.SIGKILL)  # like the kernel's OOM killer
    await trainer.ask(TrainModel(1))
    assert trainer.restarts == 1
    await until(lambda: not alive(first))
    await trainer.stop()
    await until(lambda: not alive(int(pid_file.read_text())))


@pytest.mark.long
async def test_stop_completes_even_if_caller_is_canceled(make: Make) -> None:
    node = make("a")
    await node.start()
    first = asyncio.create_task(node.stop())
    while node._parts is not None:  # noqa: ASYNC110 - it is closing its parts now
        await asyncio.sleep(0)
    first.cancel()
    await node.stop()
    assert node.state == "stopped"
    with pytest.raises(asyncio.CancelledError):
        await first
    async with make("a"):
        pass


async def test_repeated_cancellation_during_start_releases_directory(
    make: Make, tmp_path: Path
) -> None:
    """For example, by a timeout and then by Ctrl-C during the cleanup."""
    starting = asyncio.create_task(make("a", process=True).start())
    await asyncio.sleep(0.3)  # During startup, which takes seconds.
    for _ in range(2):
        starting.cancel()
        await asyncio.sleep(0)
    with pytest.raises(asyncio.CancelledError):
        await starting
    Lock(tmp_path / "a").release()


async def test_stop_aborts_startup(make: Make, tmp_path: Path) -> None:
    node = make("a", process=True)
    starting = asyncio.create_task(node.start())
    await asyncio.sleep(0.1)
    await node.stop()
    assert node.state == "stopped"
    with pytest.raises(asyncio.CancelledError):
        await starting
    Lock(tmp_path / "a").release()


async def test_stops_transport_that_cannot_enforce_data_cap(tmp_path: Path) -> None:
    class Uncounted(MemoryTransport):
        set_data_cap = Transport.set_data_cap  # a custom transport that omits it

    transport = Uncounted(MemoryNetwork(), bytes(32))
    config = Config(data_dir=tmp_path / "a", open=True, mdns=False, data_cap="1GB")
    with raises(ErrorCode.UNUSED_SETTING, "data_cap"):
        await Node(config, make_task, transport=lambda seed, admission: transport).start()
    assert not transport.listening


async def test_daemon_ignores_sighup_under_nohup() -> None:
    """`nohup p2pnode run &` starts the daemon with SIGHUP ignored."""
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        async with _stop_on_signal() as stop_requested:
            os.kill(os.getpid(), signal.SIGHUP)
            await asyncio.sleep(0.05)
            assert not stop_requested.is_set()
            os.kill(os.getpid(), signal.SIGTERM)
            async with asyncio.timeout(COME_S):
                await stop_requested.wait()
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.long
async def test_save_does_not_hang_after_stop(make: Make, tmp_path: Path) -> None:
    async def read(node: Node) -> list[Any]:
        return [report async for report in node.reports()]

    node = make("a", "nowhere.py:nothing")
    reader = asyncio.create_task(read(node))
    await asyncio.sleep(0)
    with pytest.raises(ConfigError):
        await node.start()
    async with asyncio.timeout(COME_S):
        assert await reader == []

    node = make("a", make_slow_task)
    async with node:
        await until(lambda: node.status().phase == "training")
        monkey = node._parts.trainer  # type: ignore[union-attr]
        monkey.interrupt = lambda: None  # type: ignore[method-assign]  # a step that takes longer than a stop may
        export = asyncio.create_task(node.export(tmp_path / "out.safetensors"))
        await asyncio.sleep(0)
    async with asyncio.timeout(COME_S):
        [ended] = await asyncio.gather(export, return_exceptions=True)
    assert ended is None or "stopped" in str(ended), "it was written before the end, or won't be"


async def test_tolerates_non_string_entries_in_sys_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path, tmp_path])  # Python itself skips it
    trainer = PlainProcess(TrainerSettings("digits"), tmp_path / "blobs")
    assert (await trainer.start()).steps == 0
    await trainer.stop()


async def test_failing_core_does_not_starve_event_loop(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with make("a") as node:
        core = type(node._parts.core)  # type: ignore[union-attr]
        with monkeypatch.context() as patch:
            patch.setattr(core, "deadline", property(lambda self: 0.0), raising=False)
            patch.setattr(core, "handle", lambda self, event, now: 1 / 0)
            node._driver.post_event(Tick())
            errors = node.status().errors
            await asyncio.sleep(0.5)
            assert node.status().errors < errors + 10


async def test_read_error_does_not_block_later_uploads(
    link: Any,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    uploads, remote, reader, tree = link
    assert isinstance(uploads, Uploads)
    with monkeypatch.context() as patch:
        patch.setattr(uploads._blobs, "frames", lambda *args: os.stat("/nowhere"))
        with contextlib.suppress(OSError):
            uploads.add(SendBlob(remote.peer, tree.digest, 0, 2))
    uploads.add(SendBlob(remote.peer, tree.digest, 0, 2))
    await settle()
    assert [type(message) for message in reader.messages] == [Gone, Chunk, Chunk]


async def test_canceled_control_server_removes_socket(tmp_path: Path) -> None:
    starting = asyncio.create_task(
        control_server(tmp_path, lambda request: asyncio.sleep(0, {})).__aenter__()
    )
    await asyncio.sleep(0)
    starting.cancel()
    await asyncio.gather(starting, return_exceptions=True)
    assert not (tmp_path / SOCKET_FILE).exists()


def test_exit_does_not_wait_for_background_import(tmp_path: Path) -> None:
    (tmp_path / "heavy.py").write_text("import threading; threading.Event().wait()")
    program = f"""
import asyncio, sys
from p2pnode.node.startup.background_import import import_in_thread
sys.path.append({str(tmp_path)!r})
async def main():
    async with asyncio.timeout(0.1):
        await import_in_thread("heavy")
asyncio.run(main())
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=COME_S
    )
    assert "TimeoutError" in done.stderr
