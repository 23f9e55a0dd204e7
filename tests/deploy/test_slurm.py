"""Run deploy/p2pnode.sbatch with the variables and signals that SLURM gives a job array.

`scontrol` is a program that records its arguments, and the daemons train without torch.
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from p2pnode.monitoring.client import fetch_status
from p2pnode.storage.checkpoints import DIRECTORY, list_checkpoints
from p2pnode.storage.runs import read_runs
from tests.support.processes import P2PNODE_PLAIN, ROOT, descendants, environment, state_of
from tests.support.runs import run_directory
from tests.support.waiting import COME_S, wait_for

SCRIPT = """
import signal, sys, time, torch, p2pnode

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with p2pnode.join(torch.nn.Linear(2, 2), "greenhouse", steps=100, resume_step="run") as swarm:
    for _ in range(5):
        swarm.step()
    with open(sys.argv[1], "w") as file:
        file.write(str(swarm.steps))
    time.sleep(600)
"""


@pytest.fixture
def place(tmp_path: Path) -> Path:
    """The directory from which the job is submitted."""
    programs = {
        "p2pnode": f'exec {shlex.join(P2PNODE_PLAIN)} "$@"',
        "scontrol": 'echo "$@" >>scontrol.log',
    }
    (tmp_path / "bin").mkdir()
    for name, line in programs.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    return tmp_path


@contextmanager
def array_task(place: Path, index: int, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    variables = environment(
        PATH=f"{place / 'bin'}{os.pathsep}{os.environ['PATH']}",
        SLURM_ARRAY_JOB_ID="77",
        SLURM_ARRAY_TASK_ID=str(index),
        SLURM_ARRAY_TASK_MIN="1",
        SLURM_ARRAY_TASK_COUNT="2",
        P2PNODE_LISTEN="/ip4/127.0.0.1/tcp/0",
        P2PNODE_CHECKPOINT_EVERY_S="3600",
    )
    if not command:
        variables["P2PNODE_MODE"] = "models"
    script = ["bash", str(ROOT / "deploy/p2pnode.sbatch"), *command]
    with subprocess.Popen(script, cwd=place, env=variables, start_new_session=True) as shell:
        try:
            yield shell
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)


def signal_job(shell: subprocess.Popen[bytes], number: int) -> None:
    for pid in (shell.pid, *descendants(shell.pid)):
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def has_peer(directory: Path) -> bool:
    return state_of(directory) == "running" and fetch_status(directory, COME_S).peers == 1


def newest_checkpoint(directory: Path) -> float:
    checkpoints = list_checkpoints(run_directory(directory) / DIRECTORY, [])
    return max((checkpoint.created for checkpoint in checkpoints), default=0.0)


@pytest.mark.long
def test_array_forms_one_swarm_and_survives_requeue_and_lost_directory(place: Path) -> None:
    first = place / "swarm/node-1"
    second = place / "swarm/node-2"
    with array_task(place, 2) as member:
        with array_task(place, 1) as creator:
            wait_for(lambda: has_peer(first), "a link")
            wait_for((place / "swarm/invitations/2").exists, "the member's invitation")
            saved_at = newest_checkpoint(first)
            creator.send_signal(signal.SIGUSR1)  # --signal=B:USR1
            assert creator.wait(COME_S) == 0
        assert newest_checkpoint(first) > saved_at
        assert (place / "scontrol.log").read_text() == "requeue 77_1\n"

        runs = read_runs(first)
        with array_task(place, 1) as creator:
            wait_for(lambda: has_peer(first), "the requeued task")
            signal_job(creator, signal.SIGTERM)
            assert creator.wait(COME_S) == 0
        assert [run.directory for run in read_runs(first)] == [run.directory for run in runs]

        shutil.rmtree(first)
        with array_task(place, 1):
            wait_for(lambda: has_peer(first), "the creator's return")

        saved_at = newest_checkpoint(second)
        signal_job(member, signal.SIGTERM)  # scancel
        assert member.wait(COME_S) == 0
    assert newest_checkpoint(second) > saved_at
    assert (place / "scontrol.log").read_text() == "requeue 77_1\n"


@pytest.mark.long
def test_requeued_script_resumes_its_run(place: Path) -> None:
    def steps_at_time_limit(path: Path) -> int:
        path.touch()
        with array_task(place, 1, sys.executable, "-c", SCRIPT, str(path)) as shell:
            wait_for(path.read_text, "the script's steps")
            shell.send_signal(signal.SIGUSR1)
            assert shell.wait(COME_S) == 0
        return int(path.read_text())

    assert [steps_at_time_limit(place / name) for name in ("first", "second")] == [5, 10]
    [run] = read_runs(place / "swarm/node-1")
    assert (run.name, run.is_finished) == ("main", False)


@pytest.mark.realtime
def test_runs_a_given_command_and_returns_its_status(place: Path) -> None:
    with array_task(place, 1, "sh", "-c", 'echo "$P2PNODE_DATA_DIR" >seen; exit 3') as shell:
        assert shell.wait(COME_S) == 3
    assert (place / "seen").read_text() == f"{place}/swarm/node-1\n"
