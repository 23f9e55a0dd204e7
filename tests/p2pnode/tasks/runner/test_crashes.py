"""Training processes that hang, are killed or find the disk full recover without data loss."""

import asyncio
import os
import resource
import shutil
import signal
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path

import pytest
import pytest_asyncio
from safetensors import safe_open

import p2pnode.ipc.watchdog
from p2pnode.errors import DiskError, ErrorCode
from p2pnode.ipc.messages import EvaluateModel, SaveModel, Start, TrainerSettings, WriteCheckpoint
from p2pnode.ipc.watchdog import (
    MIN_START_TIMEOUT_S,
    MIN_TIMEOUT_S,
    TIMEOUT_FACTOR,
    UNMEASURED_TIMEOUT_S,
    HangDetector,
    Heartbeat,
)
from p2pnode.node.trainers.child import ChildProcess, CrashError
from p2pnode.node.trainers.supervisor import TrainerSupervisor
from p2pnode.protocols.api.jobs import (
    Adopt,
    Apply,
    Fingerprint,
    Merge,
    MergeInput,
    SaveSum,
    TrainModel,
)
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.tasks.runner.session import TaskSession
from tests.support.errors import raises
from tests.support.waiting import COME_S, until

LARGE = "tests.support.tasks:make_large_task"  # 400 kB
ME, OTHER = (log_id(PeerId(letter * 32), 0) for letter in (b"m", b"o"))

TASKS = """
import ctypes, pathlib, time
from itertools import count
import torch
from tests.support import tasks as checkpoint_tasks

HERE = pathlib.Path(__file__).parent

def first_time(name):
    if (HERE / name).exists():
        return False
    (HERE / name).touch()
    return True

def troubled(shard):
    task, steps = checkpoint_tasks.secretive(shard), count()
    loss = task.loss

    def told(outputs, targets):
        if torch.is_grad_enabled():
            step = next(steps)
            if step == 3 and first_time("crashed"):
                ctypes.string_at(0)
            if step == 0 and first_time("slow"):  # Later timeouts are multiples of this step.
                time.sleep(2)
            if step == 30 and first_time("hung"):
                while True:
                    ctypes.PyDLL(None).pause()  # Holds the GIL.
        return loss(outputs, targets)

    task.loss = told
    return task
"""

Make = Callable[..., TrainerSupervisor]


@pytest_asyncio.fixture
async def make(tmp_path: Path) -> AsyncIterator[Make]:
    (tmp_path / "user_task.py").write_text(TASKS)
    trainers: list[TrainerSupervisor] = []

    def made(task: str, directory: str = "one", **settings: object) -> TrainerSupervisor:
        spec = task if ":" in task or task == "digits" else f"{tmp_path}/user_task.py:{task}"
        chosen = {"init_seed": 7, "swarm": bytes(16), "author": ME, **settings}
        trainers.append(
            TrainerSupervisor(TrainerSettings(spec, **chosen), tmp_path / directory / "blobs")
        )  # type: ignore[arg-type]
        return trainers[-1]

    yield made
    await asyncio.gather(*(trainer.stop() for trainer in trainers))


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the timeouts, so that tests do not wait for seconds."""
    monkeypatch.setattr(p2pnode.ipc.watchdog, "MIN_TIMEOUT_S", 1.0)
    monkeypatch.setattr(p2pnode.ipc.watchdog, "TIMEOUT_FACTOR", 2.0)


def pid_of(trainer: TrainerSupervisor) -> int:
    assert trainer.pid is not None
    return trainer.pid


def kill(trainer: TrainerSupervisor) -> None:
    os.kill(pid_of(trainer), signal.SIGKILL)


def room(trainer: TrainerSupervisor, size: int) -> None:
    """Limit the child's files to `size` bytes, beyond which writes fail as on a full disk."""
    _, hard = resource.prlimit(pid_of(trainer), resource.RLIMIT_FSIZE)
    resource.prlimit(pid_of(trainer), resource.RLIMIT_FSIZE, (size, hard))


def names_in(directory: Path) -> set[str]:
    return set(os.listdir(directory))


# --- hanging --------------------------------------------------------------------------------------


@pytest.mark.long
async def test_training_survives_a_hang_or_crash_and_logs_the_stack(
    make: Make, impatient: None, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    """The task crashes in native code, is legitimately slow, and hangs in native code.

    Its optimizer holds secrets.
    """
    trainer = make("troubled")
    path = tmp_path / "c.safetensors"
    assert (await trainer.ask(TrainModel(20))).steps == 20
    assert trainer.restarts == 1, "the crash, and not the slow step"
    assert "SIGSEGV" in caplog.text
    assert "user_task.py" in caplog.text
    for _ in range(3):
        await trainer.ask(WriteCheckpoint(path, {}))
    assert caplog.text.count("the optimizer's state can't be saved (it holds a object)") == 1, (
        "logged once"
    )
    caplog.clear()
    assert (await trainer.ask(TrainModel(20))).steps == 20
    assert trainer.restarts == 2
    [line] = [
        record.getMessage()
        for record in caplog.records
        if "was unresponsive for" in record.getMessage()
    ]
    assert 'user_task.py", line' in line
    assert "in told" in line


@pytest.mark.realtime
async def test_child_that_stops_reading_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For example, the child is frozen and the request exceeds the socket buffer."""
    monkeypatch.setattr(p2pnode.ipc.watchdog, "UNMEASURED_TIMEOUT_S", 0.1)
    parent_socket, child_socket = socket.socketpair()
    process = await asyncio.create_subprocess_exec("sleep", "60", start_new_session=True)
    with child_socket, (tmp_path / "trace").open("w+b") as trace:
        child = ChildProcess(process, *await asyncio.open_connection(sock=parent_socket), trace)
        try:
            async with asyncio.timeout(COME_S):
                with pytest.raises(CrashError, match="it was unresponsive"):
                    await child.ask(Apply((EntryRange(ME, 0, bytes(4 << 20)),)), HangDetector())
        finally:
            await child.close()


def test_timeout_follows_measured_silences() -> None:
    detector = HangDetector()
    assert detector.timeout_s(Start, first=True) == float("inf"), "data may be downloaded for hours"
    detector.record(Start, 2.0, first=True)
    assert detector.timeout_s(Start, first=True) == MIN_START_TIMEOUT_S
    detector.record(Start, 60.0, first=True)
    assert detector.timeout_s(Start, first=True) == 60 * TIMEOUT_FACTOR
    assert detector.timeout_s(TrainModel, first=True) == UNMEASURED_TIMEOUT_S
    detector.record(TrainModel, 3.0, first=True)
    detector.record(TrainModel, 0.5, first=False)
    assert detector.timeout_s(TrainModel, first=False) == MIN_TIMEOUT_S, (
        "a slow first step does not affect later timeouts"
    )
    assert detector.timeout_s(TrainModel, first=True) == 3 * TIMEOUT_FACTOR, (
        "but it does affect the next process's first step"
    )
    detector.record(TrainModel, 4.0, first=False)
    detector.record(TrainModel, 1.0, first=False)
    assert detector.timeout_s(TrainModel, first=False) == 4 * TIMEOUT_FACTOR
    for first in (True, False):
        assert detector.timeout_s(Merge, first=first) == UNMEASURED_TIMEOUT_S
    detector.record(Merge, 50.0, first=True)
    assert detector.timeout_s(Merge, first=False) == 50 * TIMEOUT_FACTOR


def test_heartbeats_are_rate_limited_and_wait_for_the_device(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 0.0
    heartbeats = []
    settled = []
    monkeypatch.setattr(p2pnode.ipc.watchdog.time, "monotonic", lambda: now)
    heartbeat = Heartbeat(heartbeats.append)
    heartbeat.wait_for_device = lambda: settled.append(now)
    for _ in range(1000):
        now += 0.01
        heartbeat.beat()
    assert len(heartbeats) == len(settled) == pytest.approx(20, abs=1)
    now += 7.0
    heartbeat.beat()
    assert heartbeats[-1] == pytest.approx(7.0, abs=0.5)
    now += 3.0
    assert heartbeat.silent_s == pytest.approx(3.0, abs=0.5)


# --- kills ----------------------------------------------------------------------------------------


@pytest.mark.long
async def test_kills_and_resumes_do_not_change_the_model(make: Make, tmp_path: Path) -> None:
    straight = learner(tmp_path / "straight", "digits", evaluate_alone=True)
    killed = make("digits", evaluate_alone=True)
    expected = [straight.train(15) for _ in range(3)]
    path = tmp_path / "00000001.safetensors"
    await killed.ask(TrainModel(15))
    result = await killed.ask(WriteCheckpoint(path, {"sequence": "1", "age": "15"}))
    assert (result.steps, result.size, result.warnings) == (15, path.stat().st_size, ())
    assert result.sha256 == sha256(path.read_bytes()).digest()
    kill(killed)
    found = [await killed.ask(TrainModel(15))]
    assert killed.restarts == 1
    await killed.ask(WriteCheckpoint(path, {}))
    await killed.stop()
    other = make("digits", "other", evaluate_alone=True, resume=path)
    ready = await other.start()
    assert (ready.steps, ready.warnings) == (30, ())
    found.append(await other.ask(TrainModel(15)))
    failed = sum(
        actual.digest != wanted.digest for actual, wanted in zip(found, expected[1:], strict=True)
    )
    assert not failed
    assert (await other.ask(EvaluateModel())).alone_metric == straight.evaluate().alone_metric

    kill(other)  # Its last steps are in no checkpoint.
    assert (await other.ask(EvaluateModel())).test_loss == pytest.approx(
        straight.evaluate().test_loss
    )
    await other.ask(SaveModel(tmp_path / "model.safetensors", {"age": "50"}))
    with safe_open(tmp_path / "model.safetensors", framework="np") as file:
        assert (file.metadata()["age"], file.metadata()["steps"]) == ("50", "45")


# --- full disk ------------------------------------------------------------------------------------


@pytest.mark.long
async def test_a_full_disk_ends_no_process_and_loses_no_step(
    make: Make, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    trainer = make(LARGE, shard_count=2)
    peer = learner(tmp_path / "peer", LARGE)
    peer_model = peer.train(3)
    given = MergeInput(peer_model.digest, 1.0)
    ready = await trainer.start()
    path = tmp_path / "c.safetensors"
    blobs = tmp_path / "one" / "blobs"
    shutil.copy(peer.offered.directory / peer_model.digest.hex(), blobs)
    before = await trainer.ask(TrainModel(5))
    await trainer.ask(WriteCheckpoint(path, {}))
    pid = trainer.pid
    good = path.read_bytes()
    room(trainer, before.size // 2)
    caplog.clear()
    for _ in range(3):
        result = await trainer.ask(TrainModel(5))
        assert (result.digest, result.steps) == (before.digest, 0)
        assert result.loss > 0
        assert "can't be written to" in result.write_error
    merged = await trainer.ask(Merge(1.0, (given,)))
    assert (merged.kept, merged.digest, merged.used, merged.faults) == (
        False,
        before.digest,
        (peer_model.digest,),
        (),
    )
    assert "can't be written to" in merged.write_error
    with raises(ErrorCode.DISK_FAILURE, str(path.parent)):
        await trainer.ask(WriteCheckpoint(path, {}))
    with raises(ErrorCode.UNWRITABLE_FILE, str(tmp_path / "out.safetensors")):
        await trainer.ask(SaveModel(tmp_path / "out.safetensors", {}))
    assert path.read_bytes() == good
    assert names_in(blobs) == {ready.digest.hex(), before.digest.hex(), peer_model.digest.hex()}, (
        "no files are left over"
    )
    assert names_in(tmp_path) == {"one", "peer", "c.safetensors", "user_task.py"}
    room(trainer, 1 << 30)
    after = await trainer.ask(TrainModel(5))
    assert (after.steps, after.write_error) == (20, ""), "what was learned meanwhile is there"
    merged = await trainer.ask(Merge(1.0, (given,)))
    assert (merged.kept, merged.write_error) == (True, "")
    assert (await trainer.ask(WriteCheckpoint(path, {}))).steps == 25
    assert (trainer.pid, trainer.restarts, caplog.text) == (pid, 0, "")
    os.kill(pid_of(trainer), signal.SIGSTOP)
    asked = asyncio.create_task(trainer.ask(WriteCheckpoint(tmp_path / "d.safetensors", {})))
    await until(trainer._requests._lock.locked, "the request's turn")
    await asyncio.to_thread((tmp_path / ".d.safetensors.tmp").write_bytes, b"half of it")
    await trainer.stop()
    with raises(ErrorCode.TRAINER_STOPPED):
        await asked
    assert names_in(tmp_path) == {"one", "peer", "c.safetensors", "user_task.py"}, (
        "it was killed while it wrote"
    )


@pytest.mark.long
async def test_full_disk_leaves_the_sum_unchanged(make: Make, tmp_path: Path) -> None:
    trainer = make(LARGE, mode="scalars")
    span = EntryRange(OTHER, 0, bytes(i % 127 + 1 for i in range(300)))
    vector = (PrefixHash(OTHER, 300, b"c" * 32),)
    ready = await trainer.start()
    await trainer.restore(lambda: (None, (span,)))
    before = await trainer.ask(Fingerprint())
    pid = trainer.pid
    room(trainer, ready.size // 2)
    for _ in range(2):
        with raises(ErrorCode.DISK_FAILURE, str(tmp_path / "one")):
            await trainer.ask(SaveSum(vector))
        with pytest.raises(DiskError):
            await trainer.ask(WriteCheckpoint(tmp_path / "c.safetensors", {}))
        assert await trainer.ask(Fingerprint()) == before
    assert names_in(tmp_path / "one") == {"blobs"}
    room(trainer, 1 << 30)
    saved = await trainer.ask(SaveSum(vector))
    assert (await trainer.ask(Adopt(saved.digest))).reason == ""
    assert await trainer.ask(Fingerprint()) == before
    assert trainer.pid == pid
    await trainer.ask(WriteCheckpoint(tmp_path / "c.safetensors", {}))


def test_start_with_full_disk_raises_disk_error(tmp_path: Path) -> None:
    with (
        little_room(10),
        raises(ErrorCode.DISK_FAILURE, str(tmp_path / "blobs")) as caught,
    ):
        learner(tmp_path, "tests.support.tasks:make_task")
    assert "\n" not in caught.value.headline


@contextmanager
def little_room(size: int) -> Iterator[None]:
    """Like `room`, but for this process."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def learner(directory: Path, task: str, **more: object) -> TaskSession:
    (directory / "blobs").mkdir(parents=True, exist_ok=True)
    chosen = {"init_seed": 7, "swarm": bytes(16), "author": ME, **more}
    return TaskSession(TrainerSettings(task, **chosen), directory / "blobs")  # type: ignore[arg-type]
