"""Simulations on a real, local Ray cluster equal those that run without Ray."""

from __future__ import annotations

import json
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec

import pytest
from typer.testing import CliRunner

from p2pnode.cli import commands
from p2pnode.errors import ErrorCode
from p2pnode.simulations.cluster import LOCAL, trainers_on
from p2pnode.simulations.scenarios.loading import load
from p2pnode.simulations.simulation import run
from tests.support.errors import raises
from tests.support.processes import alive, descendants
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not find_spec("ray"), reason="pip install --no-deps -r .ci/requirements-ray.txt"
    ),
]

POLL_S = 0.1
SMALL = ["nodes=4", "seconds=15", "target_accuracy=0"]


def ray_workers(task: str = "") -> list[int]:
    """Return the ids of this test's workers. Ray names each process after its current task."""
    processes = descendants(os.getpid())
    return [pid for pid, command in processes.items() if command.startswith(f"ray::{task}")]


def kill_first_worker(task: str, finished: threading.Event) -> bool:
    """Kill the first worker that runs `task`. Return False if none does before `finished`."""
    while not finished.wait(POLL_S):
        if pids := ray_workers(task):
            os.kill(pids[0], signal.SIGKILL)
            return True
    return False


def test_command_runs_seeds_in_the_default_mode_and_retries_a_killed_worker() -> None:
    flags = [flag for change in SMALL for flag in ("--set", change)]
    arguments = ["simulate", "quickstart", *flags, "--seeds", "2", "--json", "--ray"]
    finished = threading.Event()
    with ThreadPoolExecutor() as pool:
        killed = pool.submit(kill_first_worker, "try_run", finished)
        try:
            done = CliRunner().invoke(commands.application(), arguments, catch_exceptions=False)
        finally:
            finished.set()
    assert done.exit_code == 0, done.output
    assert killed.result()

    for seed, remote in zip((1, 2), json.loads(done.stdout)["runs"], strict=True):
        local = run(load("quickstart", SMALL, seed))
        assert local.scenario.mode == "sparse"
        assert remote["trace_hash"] == local.trace_hash


@pytest.mark.smoke
def test_command_runs_a_single_scenario_in_the_default_mode() -> None:
    flags = [flag for change in SMALL for flag in ("--set", change)]
    arguments = ["simulate", "quickstart", *flags, "--json", "--ray"]
    done = CliRunner().invoke(commands.application(), arguments, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    assert json.loads(done.stdout)["trace_hash"] == run(load("quickstart", SMALL)).trace_hash


def test_distributed_run_equals_local_run_and_fails_if_a_worker_is_killed() -> None:
    scenario = load("quickstart", [*SMALL, "mode=models", "quiet_s=0"])
    local = run(scenario)
    assert local.merges > 0

    def kill_trainer(now: float) -> None:
        if pids := ray_workers("TrainerShard"):
            os.kill(pids[0], signal.SIGKILL)

    with trainers_on(LOCAL) as make_trainers:
        remote = run(scenario, make_trainers=make_trainers)
        workers = ray_workers()
        with raises(ErrorCode.CLUSTER_PROCESS_LOST):
            run(scenario, kill_trainer, make_trainers=make_trainers)

    assert remote.trace_hash == local.trace_hash
    assert remote.series == local.series
    wait_for(lambda: not any(map(alive, workers)), "all workers to exit")
