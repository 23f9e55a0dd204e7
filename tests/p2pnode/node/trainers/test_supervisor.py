"""Supervision of real training processes that are killed, crash, hang or print too much."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
import pytest_asyncio
from safetensors import safe_open

import p2pnode.node.trainers.supervisor
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.errors import TrainerError
from p2pnode.ipc.messages import EvaluateModel, SaveModel, TrainerSettings
from p2pnode.ipc.processes import python_executable
from p2pnode.node.trainers.supervisor import TrainerSupervisor
from p2pnode.protocols.api.jobs import TrainModel
from tests.support.errors import raises
from tests.support.plain_process import PlainProcess
from tests.support.processes import alive
from tests.support.waiting import COME_S, wait_for

TELL = """
import os, pathlib, signal, time
HERE = pathlib.Path(__file__).parent
print("a task may print what it likes" * 3)

def tell():  # the test waits at the other end
    with open(HERE / "fifo", "w"): pass
"""
TASKS = {  # what a step does; see plain_trainer.py
    "quick": "def step(): pass",
    "slow": """
told = []
def step():
    if not told:
        told.append(tell())
    time.sleep(0.005)
""",
    "endless": """
def step():
    tell()
    time.sleep(600)  # in native code, as a large matrix product
""",
    "prints": """
import sys
def step():
    print("step", flush=True)
    print("step", file=sys.stderr)
""",
    "always_exits": "def step(): os._exit(3)",
    "always_raises": "def step(): raise RuntimeError('no luck today')",
    "raises_now_and_then": """
left = iter(range(5))
def step():
    if next(left, None) is None: raise RuntimeError("no luck today")
""",
}

NewTrainer = Callable[..., TrainerSupervisor]


@pytest_asyncio.fixture
async def new_trainer(tmp_path: Path) -> AsyncIterator[NewTrainer]:
    """Create trainers for the tasks above. On teardown, stop them and check for leftovers."""
    os.mkfifo(tmp_path / "fifo")
    trainers: list[TrainerSupervisor] = []

    def make(task: str) -> TrainerSupervisor:
        trainers.append(
            PlainProcess(TrainerSettings(str(written(tmp_path, task))), tmp_path / "blobs")
        )
        return trainers[-1]

    yield make
    pids = [trainer.pid for trainer in trainers if trainer.pid is not None]
    await asyncio.gather(*(trainer.stop() for trainer in trainers))
    assert not [pid for pid in pids if exists(pid)]


def written(directory: Path, task: str) -> Path:
    """Write one of the tasks above to a file."""
    path = directory / "user_task.py"
    path.write_text(TELL + TASKS[task])
    return path


def exists(pid: int) -> bool:
    """Return True if the process exists, even as a zombie."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


async def wait_for_step(directory: Path) -> None:
    """Wait until the child is in the middle of a training step."""
    async with asyncio.timeout(COME_S):
        await asyncio.to_thread((directory / "fifo").read_bytes)


def pid_of(trainer: TrainerSupervisor) -> int:
    assert trainer.pid is not None
    return trainer.pid


@pytest.mark.long
async def test_a_killed_child_is_replaced_and_nothing_is_lost(
    new_trainer: NewTrainer, tmp_path: Path
) -> None:
    trainer = new_trainer("slow")
    await trainer.start()
    training = asyncio.create_task(trainer.ask(TrainModel(20)))
    await wait_for_step(tmp_path)
    os.kill(pid_of(trainer), signal.SIGKILL)  # in the middle of a request
    await wait_for_step(tmp_path)  # the next child has taken over
    first = await training
    assert first.steps == 20
    before = await trainer.ask(EvaluateModel())
    pid = pid_of(trainer)
    os.kill(pid, signal.SIGKILL)  # while idle
    after = await trainer.ask(EvaluateModel())
    assert pid_of(trainer) != pid
    assert not exists(pid)
    assert (after.test_loss, after.test_metric) == (before.test_loss, before.test_metric)
    await trainer.ask(SaveModel(tmp_path / "model.safetensors", {}))
    with safe_open(tmp_path / "model.safetensors", framework="pt") as stored:
        assert stored.metadata()["steps"] == "20"


@pytest.mark.realtime
async def test_task_can_print_to_a_closed_pipe(new_trainer: NewTrainer) -> None:
    """As after `p2pnode run 2>&1 | head`, in a terminal that was closed, or into a log on a full
    disk.
    """
    stderr = os.dup(2)
    (reader, writer) = os.pipe()
    os.close(reader)
    os.dup2(writer, 2)
    try:
        result = await new_trainer("prints").ask(TrainModel(20))
    finally:
        os.dup2(stderr, 2)
        os.close(stderr)
        os.close(writer)
    assert result.steps == 20


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("task", "says"),
    [
        pytest.param("always_exits", "exit status 3", marks=pytest.mark.long),
        ("always_raises", r"user_task.py(?s:.*)RuntimeError: no luck today"),
    ],
)
async def test_consecutive_crashes_raise_with_the_cause(
    new_trainer: NewTrainer, monkeypatch: pytest.MonkeyPatch, task: str, says: str
) -> None:
    monkeypatch.setattr(p2pnode.node.trainers.supervisor, "CRASHES_MAX", 2)
    trainer = new_trainer(task)
    ready = await trainer.start()
    with raises(ErrorCode.TRAINER_FAILED) as caught:
        await trainer.ask(TrainModel(1))
    caught.match(says)
    assert trainer.restarts == 1, "it gave up at the second crash"
    if task == "always_raises":
        assert (await trainer.start()).digest == ready.digest  # still usable
        assert (await trainer.ask(EvaluateModel())).samples == 1


@pytest.mark.realtime
async def test_frequent_nonconsecutive_crashes_are_reported(
    new_trainer: NewTrainer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(p2pnode.node.trainers.supervisor, "CRASHES_MAX", 2)
    trainer = new_trainer("raises_now_and_then")
    for _ in range(4):
        assert trainer.trouble == ""
        assert (await trainer.ask(TrainModel(4))).steps == 4
        if trainer.restarts == 2:
            break
    assert trainer.trouble.endswith("RuntimeError: no luck today")
    assert "\n" not in trainer.trouble
    assert caplog.text.count("Traceback") == 1, "the traceback is logged only once"


@pytest.mark.long
async def test_invalid_task_raises_a_one_line_error(tmp_path: Path) -> None:
    """Uses the real trainer. tests/p2pnode/tasks/test_loading.py covers the individual errors."""
    (tmp_path / "user_task.py").write_text("def bad(shard):\n    return undefined_name\n")
    trainer = TrainerSupervisor(TrainerSettings(f"{tmp_path}/user_task.py:bad"), tmp_path / "blobs")
    with pytest.raises(
        ConfigError, match=r"user_task.py, line 2: NameError: name 'undefined_name'"
    ) as error:
        await trainer.start()
    assert "\n" not in error.value.headline
    assert error.value.code is not ErrorCode.TRAINER_FAILED, "the code survives the socket"
    assert trainer.pid is None


@pytest.mark.realtime
async def test_child_ignores_sigint(new_trainer: NewTrainer) -> None:
    trainer = new_trainer("quick")
    await trainer.start()
    pid = pid_of(trainer)
    os.kill(pid, signal.SIGINT)
    assert (await trainer.ask(TrainModel(5))).steps == 5
    assert pid_of(trainer) == pid
    assert os.getsid(pid) != os.getsid(0)  # the terminal's Ctrl-C doesn't reach it either


@pytest.mark.realtime
async def test_a_cancelled_caller_leaves_the_trainer_usable(
    new_trainer: NewTrainer, tmp_path: Path
) -> None:
    trainer = new_trainer("slow")
    await trainer.start()
    training = asyncio.create_task(trainer.ask(TrainModel(20)))
    await wait_for_step(tmp_path)
    training.cancel()
    with pytest.raises(asyncio.CancelledError):
        await training
    assert (await trainer.ask(TrainModel(2))).steps == 2
    await trainer.ask(SaveModel(tmp_path / "model.safetensors", {}))
    with safe_open(tmp_path / "model.safetensors", framework="pt") as stored:
        assert stored.metadata()["steps"] == "22"  # the started work was finished


@pytest.mark.realtime
async def test_stop_interrupts_a_long_step(new_trainer: NewTrainer, tmp_path: Path) -> None:
    trainer = new_trainer("endless")
    await trainer.start()
    training = asyncio.create_task(trainer.ask(TrainModel(1)))
    await wait_for_step(tmp_path)
    pid = pid_of(trainer)
    async with asyncio.timeout(COME_S):  # the step takes ten minutes
        await trainer.stop()
    assert not exists(pid)
    with raises(ErrorCode.TRAINER_STOPPED):
        await training
    with raises(ErrorCode.TRAINER_STOPPED):
        await trainer.ask(EvaluateModel())
    await trainer.stop()


async def test_stop_while_starting(new_trainer: NewTrainer) -> None:
    trainer = new_trainer("quick")
    starting = asyncio.create_task(trainer.start())
    await asyncio.sleep(0)
    await trainer.stop()
    with raises(ErrorCode.TRAINER_STOPPED):
        await starting
    assert trainer.pid is None


@pytest.mark.realtime
async def test_closing_the_socket_stops_the_child_in_a_long_step(
    new_trainer: NewTrainer, tmp_path: Path
) -> None:
    """This is how the child detects a dead parent on systems without a parent-death signal."""
    trainer = new_trainer("endless")
    await trainer.start()
    training = asyncio.create_task(trainer.ask(TrainModel(1)))
    await wait_for_step(tmp_path)
    child = trainer._child
    assert child is not None
    trainer._stopped = True  # else a new child takes over
    child.writer.transport.abort()
    async with asyncio.timeout(COME_S):
        assert await child.process.wait() == 0
    with pytest.raises(TrainerError):
        await training


PROGRAM = """
import asyncio, sys
from pathlib import Path
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.protocols.api.jobs import TrainModel
from tests.support.plain_process import PlainProcess

async def main():
    settings = TrainerSettings(sys.argv[1])
    trainer = PlainProcess(settings, Path(sys.argv[2]))
    await trainer.start()
    print(trainer.pid, flush=True)
    await trainer.ask(TrainModel(1))

"""


@pytest.mark.realtime
def test_the_child_dies_with_its_parent(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")
    (tmp_path / "program.py").write_text(PROGRAM + "asyncio.run(main())\n")
    command = [
        sys.executable,
        tmp_path / "program.py",
        written(tmp_path, "endless"),
        tmp_path / "blobs",
    ]
    environment = {**os.environ, "PYTHONPATH": "."}
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as parent:
        assert parent.stdout is not None
        pid = int(parent.stdout.readline())  # nothing else was printed there
        (tmp_path / "fifo").read_bytes()
        parent.kill()
    try:
        wait_for(lambda: not alive(pid), "the child's end")
    finally:
        if alive(pid):
            os.kill(pid, signal.SIGKILL)


def test_task_file_that_starts_a_node_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "program.py"
    file.write_text(PROGRAM + "asyncio.run(main())\n")
    command = [sys.executable, file, file, tmp_path / "blobs"]
    done = subprocess.run(
        command,
        env={**os.environ, "PYTHONPATH": "."},
        capture_output=True,
        text=True,
        timeout=COME_S,
    )
    assert done.returncode == 1
    assert "put that part under if __name__ == '__main__'" in done.stderr


@pytest.mark.parametrize("program", ["/opt/app/measure", "/usr/bin/uwsgi", ""])
def test_a_program_that_contains_python_is_not_started_as_its_own_child(
    program: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", program)
    with raises(ErrorCode.TRAINER_UNAVAILABLE, "sys.executable"):
        python_executable()
    monkeypatch.setattr(sys, "executable", "/opt/app/bin/python3.12")
    assert python_executable() == "/opt/app/bin/python3.12"
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with raises(ErrorCode.TRAINER_UNAVAILABLE, "sys.executable"):
        python_executable()
