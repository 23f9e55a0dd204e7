"""A signal to all processes of a job loses no training."""

import math
import os
import signal
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from torch import nn

import p2pnode
from p2pnode.monitoring.client import fetch_status
from p2pnode.signals import JOB_SIGNALS, WARNING_SIGNALS, deferring_handlers
from tests.support.processes import descendants, environment, plain_daemon, state_of
from tests.support.waiting import COME_S, wait_for

SAVED = "wrote a checkpoint after a signal"
ALONE = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}
POOL = """
import multiprocessing, os, signal, time
from p2pnode.signals import ignore_job_signals, keep_children_terminable
# The signal arrives before the worker has reset its handler.
os.register_at_fork(after_in_child=lambda: time.sleep(0.3))
ignore_job_signals()
keep_children_terminable()
os.kill(os.getpid(), signal.SIGTERM)
worker = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])
worker.start()
worker.terminate()
worker.join()
"""


def send(numbers: Iterable[int], pids: Iterable[int]) -> None:
    for pid in pids:
        for number in numbers:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


@pytest.mark.long
def test_daemon_saves_on_a_warning_and_on_termination_of_the_job(tmp_path: Path) -> None:
    flags = ("--data-dir", tmp_path, "--listen", "/ip4/127.0.0.1/tcp/0")
    with plain_daemon(*flags) as daemon:
        assert daemon.stderr is not None
        wait_for(lambda: state_of(tmp_path) == "running", "the daemon")
        job = [*descendants(daemon.pid), daemon.pid]
        trainer = fetch_status(tmp_path).trainer.pid
        send(WARNING_SIGNALS, job)
        assert any(SAVED in line for line in daemon.stderr)
        assert fetch_status(tmp_path).trainer.pid == trainer

        send([signal.SIGTERM], job)
        log = daemon.stderr.read()
        assert daemon.wait(COME_S) == 0
    assert "SIGTERM" not in log, "the training process has survived"
    assert "ERROR" not in log


@pytest.mark.long
def test_node_of_a_loop_outlives_every_signal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spawn = subprocess.Popen

    def spawn_and_signal(*args: Any, **kwargs: Any) -> Any:
        process = spawn(*args, **kwargs)
        send(JOB_SIGNALS, [process.pid])  # Its interpreter is still starting.
        return process

    monkeypatch.setenv("P2PNODE_DATA_DIR", str(tmp_path))
    with monkeypatch.context() as patch:
        patch.setattr(subprocess, "Popen", spawn_and_signal)
        swarm = p2pnode.join(nn.Linear(4, 2), steps=math.inf, config=ALONE)
    with swarm:
        send(JOB_SIGNALS, [swarm.status().pid])

        def has_saved() -> bool:
            swarm.step(1.0)
            return SAVED in (tmp_path / "node.log").read_text()

        wait_for(has_saved, "a checkpoint")
        swarm.step(1.0)
        swarm.suspend()
    with p2pnode.join(nn.Linear(4, 2), steps=math.inf, config=ALONE) as requeued:
        assert requeued.steps == swarm.steps


def test_training_process_can_still_end_its_workers() -> None:
    subprocess.run([sys.executable, "-c", POOL], env=environment(), timeout=COME_S, check=True)


def test_handlers_run_after_a_merge() -> None:
    order = []
    previous = signal.signal(signal.SIGUSR1, lambda *_: order.append("handler"))
    try:
        with deferring_handlers():
            signal.raise_signal(signal.SIGUSR1)
            order.append("merge")
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert order == ["merge", "handler"]
