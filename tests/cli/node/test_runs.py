"""Commands find a training loop's node, and distinguish a node's runs."""

import json
import math
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from torch import nn

import p2pnode
from p2pnode import RunEnd
from p2pnode.cli.render import ExitStatus
from p2pnode.config.invitation import decode
from p2pnode.config.swarm_mode import MODELS_MODE
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.network.access.key_file import create_swarm_ahead
from p2pnode.status.alerts import AlertCode
from p2pnode.storage.checkpoints import FORM_METADATA, Checkpoint, Checkpoints
from p2pnode.storage.directory import LOOPS
from p2pnode.storage.safetensors import Entry, read_header, write_tensors
from tests.support.commands import command
from tests.support.errors import printed_code
from tests.support.processes import bad_input, plain_daemon, state_of
from tests.support.runs import add_run
from tests.support.waiting import wait_for

pytestmark = pytest.mark.realtime

LOOPBACK = "/ip4/127.0.0.1/tcp/0"


@pytest.fixture
def node(tmp_path: Path) -> Path:
    """A stopped node with four runs. Each has as many steps as its number."""
    directory = tmp_path / "node"
    directory.mkdir()
    for steps, name in enumerate(["", "fold", "fold", "last"], start=1):
        checkpoints = Checkpoints(
            add_run(directory, name, end=RunEnd.NONE if name == "last" else RunEnd.LEFT), []
        )
        number, path = checkpoints.next()
        digest, size = write_tensors(
            path, [Entry("model.w", "U8", (1,), lambda: [b"w"])], FORM_METADATA
        )
        checkpoints.commit(
            Checkpoint(number, digest, size, sequence=1, age=9, steps=steps, schema="", created=0.0)
        )
    return directory


def export(directory: Path, *flags: str) -> tuple[str, bytes]:
    """Return the name of the exported run, and the file's content."""
    path = directory.with_suffix(".safetensors")
    done = command("export", path, "--data-dir", directory, "--json", *flags)
    assert done.returncode == ExitStatus.OK, done.stderr
    return json.loads(done.stdout)["run"], path.read_bytes()


@contextmanager
def daemon(directory: Path, *flags: str) -> Iterator[None]:
    with plain_daemon("--data-dir", directory, "--listen", LOOPBACK, *flags):
        wait_for(lambda: state_of(directory) == "running", "a running node")
        yield
        assert command("stop", "--data-dir", directory).returncode == ExitStatus.OK


def test_status_lists_the_runs_of_a_stopped_node(node: Path) -> None:
    done = command("status", "--data-dir", node)
    assert done.returncode == ExitStatus.NOT_RUNNING
    rows = [line.split() for line in done.stdout.splitlines()[1:]]
    assert rows[0][:4] == ["unnamed-1", "finished", "alone", "0001-unnamed"]
    assert rows[3][:5] == ["last", "resumable", "alone", "0004-last", "4"]
    assert command("status", "--data-dir", node, "--json").stdout == ""


@pytest.mark.parametrize(
    ("flags", "label", "steps"),
    [
        ([], "last", "4"),
        (["--run", "fold"], "fold", "3"),
        (["--run", "0002-fold"], "fold", "2"),
        (["--run", "unnamed-1"], "unnamed-1", "1"),
    ],
)
def test_export_selects_a_run(node: Path, flags: list[str], label: str, steps: str) -> None:
    assert export(node, *flags)[0] == label
    assert read_header(node.with_suffix(".safetensors")).metadata["steps"] == steps


@pytest.mark.parametrize("name", ["m.pt", "m.safetensors.gz"])
def test_export_refuses_the_suffix_of_another_format(node: Path, name: str) -> None:
    done = command("export", node / name, "--data-dir", node)
    assert (done.returncode, printed_code(done.stderr)) == (2, ErrorCode.INVALID_VALUE)
    assert not (node / name).exists()


def test_export_of_an_unknown_run_lists_the_runs(node: Path) -> None:
    done = command("export", node / "out.safetensors", "--data-dir", node, "--run", "flod")
    bad_input(done, "unnamed-1, fold, last")
    assert printed_code(done.stderr) is ErrorCode.UNKNOWN_NAME


def test_commands_use_a_loop_only_if_it_is_the_only_node(tmp_path: Path) -> None:
    default = tmp_path / "p2pnode"
    default.mkdir(mode=0o700)
    home = {"XDG_DATA_HOME": str(tmp_path)}
    create_swarm_ahead(default / LOOPS / "garden", "garden", MODELS_MODE)
    assert decode(command("invite", **home).stdout).swarm == "garden"
    assert command("invite", "--data-dir", default, **home).returncode == ExitStatus.NOT_RUNNING
    create_swarm_ahead(default, "daemon", MODELS_MODE)
    assert decode(command("invite", **home).stdout).swarm == "daemon"


@pytest.mark.parametrize("verb", ["status", "invite", "export out.safetensors", "plot"])
def test_commands_list_several_loops(tmp_path: Path, verb: str) -> None:
    loops = [tmp_path / "p2pnode" / LOOPS / swarm for swarm in ("garden", "meadow")]
    for loop in loops:
        create_swarm_ahead(loop, loop.name, MODELS_MODE)
    done = command(*verb.split(), cwd=tmp_path, XDG_DATA_HOME=str(tmp_path))
    assert done.returncode != ExitStatus.OK
    assert all(str(loop) in done.stderr for loop in loops)


@pytest.mark.long
def test_daemon_starts_another_run_and_reports_the_member_that_stays(tmp_path: Path) -> None:
    ann = tmp_path / "ann"
    bob = tmp_path / "bob"
    with daemon(ann, "--run", "first"):
        with daemon(bob, "--join", ask(ann, {"do": "invite"})["invitation"]):
            wait_for(lambda: fetch_status(bob).merges, "a merge")
        first = export(bob)
        assert first[0] == "first"

        with daemon(bob, "--run", "second"):
            wait_for(lambda: fetch_status(bob).visitors, "a member in another run")
            text = command("status", "--data-dir", bob).stdout
            assert "run second" in text
            assert "'first'" in text
            assert export(bob)[0] == "second"
            assert export(bob, "--run", "first") == first

        assert not fetch_status(ann).faults


@pytest.mark.long
def test_split_is_reported_and_a_restart_ends_it(tmp_path: Path) -> None:
    ann = tmp_path / "ann"
    bob = tmp_path / "bob"

    def join(directory: Path, invitation: str | None = None) -> p2pnode.Swarm:
        config = {"listen": [LOOPBACK], "mdns": False, "upnp": False}
        model = nn.Linear(2, 2)
        return p2pnode.join(
            model, steps=math.inf, data_dir=directory, invitation=invitation, config=config
        )

    def is_split(swarm: p2pnode.Swarm) -> bool:
        return any(alert.code is AlertCode.RUN_SPLIT for alert in swarm.status().alerts)

    with join(ann) as creator:
        join(bob, creator.invite()).close(wait=False)
    with join(ann) as creator:
        node_process = creator.status().pid
        assert node_process is not None
        os.kill(node_process, signal.SIGSTOP)  # So the guest finds nobody, and starts its own run.
        try:
            guest = join(bob)
        finally:
            os.kill(node_process, signal.SIGCONT)
        with guest:
            wait_for(lambda: is_split(creator) and is_split(guest), "the alert on both sides")
            guest.suspend()
        with join(bob) as guest:
            wait_for(lambda: creator.status().peers, "a link")
            assert not is_split(creator)
            guest.close(wait=False)
