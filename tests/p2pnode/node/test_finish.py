"""Real daemons end a run with one model, and a finished run stays finished."""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest
import torch
from safetensors.torch import load_file

from p2pnode.errors import ErrorCode
from p2pnode.monitoring.client import ask
from tests.support.commands import command
from tests.support.daemons import Daemon
from tests.support.daemons import start_daemon as start_daemon
from tests.support.errors import raises
from tests.support.forked_daemons import ForkedDaemon
from tests.support.waiting import COME_S

pytestmark = pytest.mark.long

Start = Callable[..., Daemon]


@pytest.fixture
def daemon(start_daemon: Callable[..., Daemon]) -> Callable[..., Daemon]:
    return lambda name, **more: start_daemon(name, ForkedDaemon, name=name, mode="sparse", **more)


def one_exported_model(*daemons: Daemon) -> dict[str, torch.Tensor]:
    models = []
    for each in daemons:
        assert each.process.wait(COME_S) == 0, each.log.read_text()
        path = each.directory.with_suffix(".safetensors")
        command("export", path, "--data-dir", each.directory)
        models.append(load_file(path))
    torch.testing.assert_close(models[1:], models[:-1], rtol=0, atol=0)
    return models[0]


def test_the_creator_ends_an_open_ended_run_for_all_even_if_one_is_paused(daemon: Start) -> None:
    ann = daemon("ann")
    invitation = ann.wait_ready()
    guests = [daemon(name, join=[invitation], shard_index=1) for name in ("bob", "cat")]
    for guest in guests:
        guest.wait_ready()
    ann.until(lambda status: len(status["contributors"]) == 2)
    ask(guests[1].directory, {"do": "pause"})
    with raises(ErrorCode.CREATOR_ONLY):
        ask(guests[0].directory, {"do": "finish"})

    assert command("finish", "--data-dir", ann.directory).returncode == 0
    final = one_exported_model(ann, *guests)
    torch.testing.assert_close(one_exported_model(daemon("ann")), final, rtol=0, atol=0)


def test_a_planned_daemon_is_waited_for_after_a_kill(daemon: Start) -> None:
    planned = {"steps": 600, "min_members": 2, "patience_s": 0}
    ann = daemon("ann", **planned)
    guest = planned | {"join": [ann.wait_ready()], "shard_index": 1}
    bob = daemon("bob", **guest)
    bob.wait_ready()
    bob.until(lambda status: status["steps"] > 50)
    bob.end(signal.SIGKILL)
    ann.until(lambda status: "run-waiting" in [alert["code"] for alert in status["alerts"]])
    one_exported_model(ann, daemon("bob", **guest))
    assert "ann (600 steps), bob (600 steps)" in ann.log.read_text()
