"""Simulations on a real, local Ray cluster equal those that run without Ray."""

import json
import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec

import pytest
import torch
from typer.testing import CliRunner

import p2pnode
from p2pnode.cli import commands
from p2pnode.errors import ErrorCode
from p2pnode.simulations.cluster import LOCAL, ray_connection, ray_pool
from p2pnode.simulations.scenarios.loading import load
from p2pnode.simulations.simulation import run
from p2pnode.tasks.task import Shard, Task
from tests.support.errors import raises
from tests.support.processes import alive, descendants
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not find_spec("ray"), reason="pip install -c constraints.txt -r .ci/requirements-ray.txt"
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


@pytest.mark.third_party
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


@pytest.mark.third_party
def test_distributed_run_equals_local_run_and_fails_if_a_worker_is_killed() -> None:
    scenario = load("quickstart", [*SMALL, "mode=models", "quiet_s=0"])
    local = run(scenario)
    assert local.merges > 0

    def kill_trainer(now: float) -> None:
        if pids := ray_workers("TrainerShard"):
            os.kill(pids[0], signal.SIGKILL)

    with ray_pool(LOCAL) as pool:
        remote = run(scenario, pool=pool)
        workers = ray_workers()
        with raises(ErrorCode.CLUSTER_FAILED):
            run(scenario, kill_trainer, pool=pool)

    assert remote.trace_hash == local.trace_hash
    assert remote.series == local.series
    wait_for(lambda: not any(map(alive, workers)), "all workers to exit")


@pytest.fixture
def two_nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Start two Ray nodes with one CPU each on loopback, and yield the cluster's address."""
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    monkeypatch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # See `ray_connection`.
    from ray.cluster_utils import Cluster

    cluster = Cluster()
    try:
        for _ in range(2):
            cluster.add_node(num_cpus=1, node_ip_address="127.0.0.1", include_dashboard=False)
        yield cluster.address
    finally:
        cluster.shutdown()


@pytest.mark.third_party
def test_command_divides_a_run_between_two_ray_nodes(two_nodes: str) -> None:
    import ray

    changes = [*SMALL, "mode=models", "quiet_s=0"]
    flags = [flag for change in changes for flag in ("--set", change)]
    arguments = ["simulate", "quickstart", *flags, "--json", "--ray", two_nodes]
    done = CliRunner().invoke(commands.application(), arguments, catch_exceptions=False)
    assert done.exit_code == 0, done.output

    with ray_connection(two_nodes):
        nodes = [node["NodeID"] for node in ray.nodes()]
        actors = ray._private.state.actors().values()  # The public API needs Ray's dashboard.
    hosts = [
        each["Address"]["NodeID"] for each in actors if each["ActorClassName"] == "TrainerShard"
    ]
    assert len(nodes) == 2
    assert sorted(hosts) == sorted(nodes)

    remote = json.loads(done.stdout)
    local = run(load("quickstart", changes))
    assert local.events > 0
    assert remote["trace_hash"] == local.trace_hash
    assert remote["series"] == local.document()["series"]


@pytest.mark.third_party
def test_simulate_sends_a_closure_to_the_cluster(two_nodes: str) -> None:
    inputs = torch.linspace(-1, 1, 120)[:, None]

    def make_task(shard: Shard) -> Task:
        local_inputs = inputs[shard.index :: shard.count]
        return Task(
            torch.nn.Linear(1, 1),
            (local_inputs, 3 * local_inputs),
            (inputs, 3 * inputs),
            torch.nn.functional.mse_loss,
            lambda parameters: torch.optim.SGD(parameters, lr=0.05),
        )

    for seeds in (1, 2):  # One run is divided among actors. Several runs are one Ray task each.
        remote, local = (
            p2pnode.simulate(make_task, nodes=4, seconds=5, mode="models", seeds=seeds, ray=ray)
            for ray in (two_nodes, None)
        )
        assert remote.ok, remote.failures
        assert remote.curves == local.curves
        assert remote.curves[-1]["loss"] < remote.curves[0]["loss"]
        torch.testing.assert_close(remote.weights(3), local.weights(3), rtol=0, atol=0)
