"""A node keeps its progress: checkpoint intervals, a hung training process and a full disk."""

import os
import resource
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest

import p2pnode.ipc.watchdog
from p2pnode import Node
from p2pnode.node.scheduling import SAVE_TIME_SHARE_MAX, next_due_time
from p2pnode.node.trainers.supervisor import TrainerSupervisor
from p2pnode.status.node import StoragePart, TrainerStatus
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.processes import PLAIN
from tests.support.runs import run_directory
from tests.support.tasks import make_large_task
from tests.support.waiting import until

HANGS = """
import os, pathlib
from itertools import count

HERE, steps = pathlib.Path(__file__).parent, count()

def step():
    if next(steps) == 100 and not (HERE / "hung").exists():
        (HERE / "hung").touch()
        os.read(os.pipe()[0], 1)
"""


def room(node: Node, size: int) -> None:
    """Limit the files that the node's training process writes to `size` bytes."""
    pid = node.status().trainer.pid
    resource.prlimit(
        pid, resource.RLIMIT_FSIZE, (size, resource.prlimit(pid, resource.RLIMIT_FSIZE)[1])
    )


@pytest.mark.realtime
async def test_writes_checkpoints_and_reports_cost(
    make: Callable[..., Node], tmp_path: Path
) -> None:
    settings = {"checkpoint_every_s": 0.1}
    seen = {}
    async with make("a", **settings) as node:
        assert node.status().checkpoint.number is None

        def third() -> bool:
            last = node.status().checkpoint
            seen[last.number] = last.steps
            return bool((last.number or 0) >= 3)

        await until(third)
        assert node.status().storage_failures == {}
    steps = [count for number, count in sorted((n, s) for n, s in seen.items() if n)]
    assert all(later > earlier for earlier, later in pairwise(steps))
    final = node.status().checkpoint
    directory = run_directory(tmp_path / "a") / "checkpoints"
    files = sorted(name for name in os.listdir(directory) if name.endswith(".safetensors"))
    assert len(files) == 2
    assert files[-1] == f"{final.number:08d}.safetensors"
    assert (directory / files[-1]).stat().st_size == final.bytes
    assert final.steps == node.status().steps, "a clean stop makes one too"
    async with make("a", **settings) as again:
        assert (again.status().steps, again.status().checkpoint.number) == (
            final.steps,
            final.number,
        )


def test_checkpoints_take_no_more_than_a_tenth_of_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pnode.node.scheduling.time.monotonic", lambda: 107.0)
    assert next_due_time(100.0, interval_s=30.0, time_share=SAVE_TIME_SHARE_MAX) == 170.0, (
        "seven seconds are a tenth of seventy"
    )
    assert next_due_time(106.0, interval_s=30.0, time_share=SAVE_TIME_SHARE_MAX) == 136.0
    assert (
        next_due_time(100.0, interval_s=30.0, time_share=SAVE_TIME_SHARE_MAX, duration_s=0.1)
        == 130.0
    ), "a process that died meanwhile does not count toward the evaluation"


@pytest.mark.long
async def test_recovers_from_hung_training_process_without_losing_peers(
    make: Callable[..., Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(p2pnode.ipc.watchdog, "MIN_TIMEOUT_S", 1.0)
    monkeypatch.setattr(p2pnode.ipc.watchdog, "TIMEOUT_FACTOR", 2.0)
    monkeypatch.setattr(TrainerSupervisor, "program", PLAIN)
    (tmp_path / "hangs.py").write_text(HANGS)
    a = make("a", f"{tmp_path}/hangs.py:step", process=True)
    b = make("b", "digits", process=True)
    async with a, b:
        await a.join(b.addresses[0])
        await until(lambda: a.report().peers == 1)
        await until((tmp_path / "hung").exists)
        steps = a.status().steps
        peers = []

        def going_on() -> bool:
            peers.append(a.report().peers)
            return a.status().steps > steps + 40

        await until(going_on)
        assert set(peers) == {1}
        trainer = a.status().trainer
        assert trainer == TrainerStatus(restarts=trainer.restarts, pid=trainer.pid)
        assert trainer.restarts >= 1  # A healthy process may miss the short timeout too.
        assert a.status().errors == 0


@pytest.mark.long
async def test_keeps_training_and_reports_failure_when_disk_is_full(
    make: Callable[..., Node],
) -> None:
    async with make("a", make_large_task, process=True, evaluate_every_s=0.1) as node:
        await until(lambda: node.status().checkpoint.number)
        pid = node.status().trainer.pid
        loss = node.status().test_loss
        room(node, 100_000)
        await until(lambda: "model can't be written" in (node.status().trainer.failure or ""))
        await until(lambda: StoragePart.MODEL in node.status().storage_failures)
        kept = node.status().checkpoint.number
        age = node.status().age
        await until(lambda: node.status().test_loss != loss)
        assert node.status().age == age, "a model that cannot be served is not offered"
        room(node, 1 << 30)
        await until(lambda: node.status().age > age + 40)
        await until(lambda: node.status().checkpoint.number > kept)
        await until(lambda: StoragePart.DATED not in node.status().storage_failures)
        status = node.status()
        assert (status.trainer, status.storage_failures) == (TrainerStatus(pid=pid), {})
        assert status.errors == 0
