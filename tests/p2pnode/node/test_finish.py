"""Real daemons end a run with one model, and a finished run stays finished."""

import re
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pnode import Shard, SubspaceAdapter, Task
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.client import ask
from p2pnode.tasks.digits import digits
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
    def start(name: str, *, mode: str = "sparse", **more: object) -> Daemon:
        return start_daemon(name, ForkedDaemon, name=name, mode=mode, **more)

    return start


def one_exported_model(*daemons: Daemon, atol: float = 0.0) -> dict[str, torch.Tensor]:
    models = []
    for each in daemons:
        assert each.process.wait(COME_S) == 0, each.log.read_text()
        path = each.directory.with_suffix(".safetensors")
        command("export", path, "--data-dir", each.directory)
        models.append(load_file(path))
    torch.testing.assert_close(models[1:], models[:-1], rtol=0, atol=atol)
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
    assert "p2pnode export" in command("status", "--data-dir", ann.directory).stderr
    torch.testing.assert_close(one_exported_model(daemon("ann")), final, rtol=0, atol=0)


def test_a_daemon_that_only_evaluates_stays_and_reports_the_end(daemon: Start) -> None:
    ann = daemon("ann")
    auditor = daemon("auditor", join=[ann.wait_ready()], evaluate_only=True)
    auditor.wait_ready()
    auditor.until(lambda status: status["contributors"])
    assert command("finish", "--data-dir", ann.directory).returncode == 0
    assert ann.process.wait(COME_S) == 0, ann.log.read_text()
    auditor.until(lambda status: status["trainer"]["state"] == "finished")


@pytest.mark.parametrize("mode", ["sparse", "scalars", "models", "modest"])
def test_a_member_that_was_offline_gets_the_end_from_any_other(daemon: Start, mode: str) -> None:
    # A `modest` member refuses a last model that fails on its data, as an early one may if each
    # member has only one class.
    shards = 1 if mode == "modest" else 2
    ann = daemon("ann", mode=mode, shard_count=shards)
    guest = {"mode": mode, "join": [ann.wait_ready()]}
    guest |= {"shard_count": shards, "shard_index": shards - 1}
    bob, cat = daemon("bob", **guest), daemon("cat", **guest)
    for each in (bob, cat):
        each.wait_ready()
        each.until(lambda status: status["steps"] > 100 and status["merges"] > 2)
    bob.end(signal.SIGKILL)

    finish = command("finish", "--data-dir", ann.directory)
    assert finish.returncode == 0
    has_ledger = mode in ("sparse", "scalars")
    assert ("with one model" in finish.stderr) is has_ledger
    for each in (ann, cat):
        assert each.process.wait(COME_S) == 0, each.log.read_text()
        assert re.search(r"trained by ann .*bob \([1-9].*cat .*bob missed", each.log.read_text())

    bob = daemon("bob", **guest)
    bob.wait_ready()
    steps = bob.status()["steps"]
    bob.until(lambda status: status["steps"] > steps + 50)  # It has not heard of the end.
    cat = daemon("cat", **guest | {"join": [bob.address]})
    # Whole models travel as int8. In `models` mode, the members that have ended only nearly agree.
    source = cat if mode == "models" else ann
    one_exported_model(bob, source, atol={"models": 0.03, "modest": 1e-6}.get(mode, 0.0))
    assert "cat missed" not in bob.log.read_text()
    for each in (bob, cat):
        assert each.process.wait(COME_S) == 0, each.log.read_text()


@pytest.mark.parametrize("mode", ["sparse", "scalars", "models", "modest"])
def test_finish_names_the_member_that_it_waits_for(daemon: Start, mode: str) -> None:
    ann = daemon("ann", mode=mode, shard_count=1)
    bob = daemon("bob", mode=mode, shard_count=1, join=[ann.wait_ready()])
    bob.wait_ready()
    for each in (ann, bob):
        each.until(lambda status: status["steps"] > 100 and status["merges"] > 2)
    bob.end(signal.SIGKILL)
    ann.until(lambda status: any(member["is_absent"] for member in status["members"]))

    arguments = [sys.executable, "-m", "p2pnode", "finish", "--force", "--data-dir", ann.directory]
    with subprocess.Popen(arguments, stderr=subprocess.PIPE, text=True) as finish:
        assert finish.stderr is not None
        lines = iter(finish.stderr)
        assert any("bob" in line for line in lines)
        assert any("p2pnode proceed" in line for line in lines)
        shown = command("status", "--data-dir", ann.directory).stdout
        assert re.search(r"waiting for .?bob.*p2pnode proceed", shown, re.DOTALL)
        assert command("proceed", "--data-dir", ann.directory).returncode == 0
        assert finish.wait(COME_S) == 0


def normalized(shard: Shard) -> Task:
    layers = (nn.Linear(64, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10))
    return replace(digits(shard), model=nn.Sequential(*layers))


@pytest.mark.parametrize(("mode", "atol"), [("models", 0.03), ("modest", 0.0)])
@pytest.mark.parametrize("steps", [0, 150], ids=["finished", "planned"])
def test_whole_models_end_alike_and_with_pooled_statistics(
    daemon: Start, mode: str, atol: float, steps: int
) -> None:
    settings = {"mode": mode, "task": f"{__name__}:normalized", "shard_count": 3, "alpha": 0.1}
    if steps:
        settings |= {"steps": steps, "min_members": 3}
    ann = daemon("ann", **settings)
    guest = settings | {"join": [ann.wait_ready()]}
    bob, cat = daemon("bob", shard_index=1, **guest), daemon("cat", shard_index=2, **guest)
    if not steps:
        for each in (bob, cat):
            each.wait_ready()
            each.until(lambda status: status["steps"] > 50 and status["merges"] > 2)
        ask(cat.directory, {"do": "pause"})
        finish = command("finish", "--data-dir", ann.directory)
        assert finish.returncode == 0
        assert re.search("from its peers|exactly the last model", finish.stderr)

    final = one_exported_model(ann, bob, cat, atol=atol)
    if steps and mode == "models":
        # A member that falls far behind stops once its model has had the plan's steps.
        members = re.findall(r"(ann|bob|cat) \((\d+ of )?150 steps\)", ann.log.read_text())
        assert {name for name, _ in members} == {"ann", "bob", "cat"}
        assert not all(is_partial for _, is_partial in members)
    torch.testing.assert_close(one_exported_model(daemon("ann", **settings)), final, rtol=0, atol=0)


class Centering(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(64))

    def forward(self, inputs):
        if self.training:
            self.center.lerp_(inputs.mean(0), 0.1)
        return inputs - self.center


def centered(shard: Shard) -> Task:
    return replace(digits(shard), model=nn.Sequential(Centering(), nn.Linear(64, 10)))


def test_daemons_export_the_same_moving_average(daemon: Start) -> None:
    settings = {"task": f"{__name__}:centered", "shard_count": 2, "alpha": 0.1, "min_members": 2}
    ann = daemon("ann", steps=100, **settings)
    bob = daemon("bob", steps=100, join=[ann.wait_ready()], shard_index=1, **settings)
    assert one_exported_model(ann, bob)["0.center"].any()


def adapted(shard: Shard) -> Task:
    return replace(normalized(shard), scalars=None, adapter=SubspaceAdapter(whitening=0.5))


def test_scalars_daemons_take_their_steps_and_export_the_original_model(daemon: Start) -> None:
    settings = {"mode": "scalars", "task": f"{__name__}:adapted", "min_members": 2}
    ann = daemon("ann", steps=700, **settings)
    bob = daemon("bob", steps=1300, join=[ann.wait_ready()], shard_index=1, **settings)
    final = one_exported_model(ann, bob)
    assert "ann (700 steps), bob (1,300 steps)" in bob.log.read_text()
    task = normalized(Shard())
    task.model.load_state_dict(final)
    inputs, labels = task.test_data
    assert (task.model.eval()(inputs).argmax(1) == labels).float().mean() > 0.7


def test_a_creator_that_is_cut_off_finishes_only_by_force(daemon: Start) -> None:
    ann = daemon("ann")
    bob = daemon("bob", join=[ann.wait_ready()], shard_index=1)
    ann.until(lambda status: status["contributors"])
    bob.end(signal.SIGKILL)
    ann.until(lambda status: not status["peers"])
    with raises(ErrorCode.NOT_CONNECTED):
        ask(ann.directory, {"do": "finish"})
    ann.until(lambda status: any(member["is_absent"] for member in status["members"]))
    finish = command("finish", "--force", "--data-dir", ann.directory)
    assert finish.returncode == 0
    assert "bob" in finish.stderr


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
