"""A daemon on a GPU and one on the CPU in one swarm, with each kind of learner.

The GPU is real if this machine has one. Otherwise it is emulated, and has no float64.
"""

import signal
from collections.abc import Callable
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from p2pnode.monitoring.client import ask
from tests.support.commands import command
from tests.support.daemons import TASK, Daemon
from tests.support.daemons import start_daemon as start_daemon
from tests.support.forked_daemons import ForkedDaemon
from tests.support.gpu import daemon_settings
from tests.support.waiting import COME_S

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

MODES: dict[str, dict[str, Any]] = {
    "models": {"local_steps": 3},
    "sparse": {},
    "scalars": {"local_steps": 3},
}
SETTINGS = {
    "task": TASK.replace(":make_task", ":make_task_with_large_tensor"),
    "shard_count": 1,
    "cycle_s": 0.3,
    "evaluate_every_s": 2,
    "checkpoint_every_s": 3600,
}
ON_CPU = {"kind": ForkedDaemon, "device": "cpu"}

Status = dict[str, Any]


@pytest.fixture
def start(start_daemon: Callable[..., Daemon]) -> Callable[..., Daemon]:
    def start_ready(name: str, mode: str, **settings: Any) -> Daemon:
        daemon = start_daemon(name, mode=mode, **SETTINGS, **MODES[mode], **settings)
        daemon.wait_ready()
        return daemon

    return start_ready


def progress(status: Status) -> tuple[int, int]:
    """Return how much a node has trained, and how much it has taken from its peer."""
    if ledger := status["ledger"]:
        published = ledger["own_steps"] - ledger["unpublished"]
        return published, status["ledger_entries"] - published
    return status["steps"], status["merges"]


def steps_of(status: Status) -> int:
    """Return the local steps, or the published gradients in `scalars` mode, which has no steps."""
    return progress(status)[0] if status["mode"] == "scalars" else int(status["steps"])


def wait_for_progress(daemon: Daemon) -> Status:
    trained, received = progress(daemon.status())

    def has_progressed(status: Status) -> bool:
        assert (status["trainer"]["restarts"], status["errors"]) == (0, 0), daemon.log.read_text()
        now_trained, now_received = progress(status)
        is_evaluated = status["test_accuracy"] is not None
        return now_trained > trained and now_received > received and is_evaluated

    return daemon.until(has_progressed)


def export(daemon: Daemon) -> dict[str, torch.Tensor]:
    path = daemon.directory / "exported.safetensors"
    ask(daemon.directory, {"do": "export", "path": str(path)}, COME_S)
    return {name: value.clone() for name, value in load_file(path).items()}


def have_equal_models(daemon: Daemon, peer: Daemon) -> bool:
    model = export(daemon)
    return all(torch.equal(value, model[name]) for name, value in export(peer).items())


@pytest.mark.parametrize(
    "mode",
    ["sparse", *(pytest.param(mode, marks=pytest.mark.quality) for mode in ("models", "scalars"))],
)
def test_trains_survives_sigkill_and_resumes_on_the_cpu(
    start: Callable[..., Daemon], mode: str
) -> None:
    on_gpu = daemon_settings()
    peer = start("peer", mode=mode, **ON_CPU)
    ask(peer.directory, {"do": "pause"})  # Saves CPU time while the other daemon starts.
    invitation = ask(peer.directory, {"do": "invite"})["invitation"]
    saved_steps = 0
    for settings in (on_gpu, on_gpu, ON_CPU):
        daemon = start("node", mode=mode, join=[invitation], **settings)
        status = daemon.status()
        device = status["device"]
        assert (device != "cpu") == (settings is on_gpu)
        assert f"trains 'unnamed-1' on {device}" in daemon.log.read_text()
        assert f"on {device}" in command("status", "--data-dir", daemon.directory).stdout
        assert steps_of(status) >= saved_steps

        ask(peer.directory, {"do": "resume"})
        wait_for_progress(daemon)
        wait_for_progress(peer)
        for member in (daemon, peer):
            ask(member.directory, {"do": "pause"})
        if status["ledger"]:
            daemon.until(lambda _, daemon=daemon: have_equal_models(daemon, peer))  # type: ignore[misc]
        model = export(daemon)
        assert model["2.weight"].numel() > 65_536
        assert all(value.isfinite().all() for value in model.values())

        saved_steps = steps_of(daemon.status())
        assert saved_steps > 0
        ask(daemon.directory, {"do": "checkpoint"}, COME_S)
        daemon.end(signal.SIGKILL)
