"""Daemon processes over libp2p on loopback: starting, stopping and being killed."""

import signal
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from p2pnode.cli.node import control
from p2pnode.config.invitation import decode
from p2pnode.errors import ControlError, ErrorCode, NotRunning
from p2pnode.monitoring.client import ask
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.storage.directory import SOCKET_FILE
from tests.support.daemons import AUDIT, CODE_FROM_DATA, STOP_IDLE_S_MAX, Daemon
from tests.support.daemons import start_daemon as start_daemon
from tests.support.errors import raises
from tests.support.processes import PLAIN, alive, state_of
from tests.support.waiting import COME_S, NEVER_S, wait_for


@pytest.fixture
def daemon(start_daemon: Callable[..., Daemon]) -> Callable[..., Daemon]:
    return partial(start_daemon, trainer=PLAIN, cycle_s=0.1)


def progress(status: dict[str, Any]) -> int:
    """Return a count that grows while the node trains, in any mode."""
    return int(status["ledger"]["own_steps"] if status["ledger"] else status["age"])


@pytest.mark.parametrize(
    "code", ["import pickle; pickle.loads(b'cos\\ngetpid\\n.')", "exec('1')", "os.system('true')"]
)
def test_detects_code_execution_from_data(code: str) -> None:
    """Every daemon in this file is audited from startup (T5), and `close` checks its log."""
    done = subprocess.run(
        [sys.executable, "-c", f"{AUDIT}\nimport os\nsys.addaudithook(audit)\n{code}"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert CODE_FROM_DATA in done.stderr


@pytest.mark.long
def test_resumes_model_age_and_sequence_after_clean_stop(
    daemon: Callable[..., Daemon],
) -> None:
    """A node whose peer is offline starts anyway, and connects when the peer returns."""
    first = daemon("a", PatientDaemon)
    invitation = first.wait_ready()
    before = first.until(lambda s: s["steps"] >= 10)
    trainer = before["trainer"]["pid"]
    assert first.end() < STOP_IDLE_S_MAX
    assert first.process.returncode == 0
    assert not alive(trainer)
    assert not (first.directory / SOCKET_FILE).exists()
    assert not [path for path in first.directory.iterdir() if path.name.endswith(".tmp")]
    with pytest.raises(NotRunning):
        first.status()
    other = daemon("b", join=[invitation])
    other.wait_ready()
    other.until(lambda s: s["age"] > 0)
    second = daemon("a")
    second.wait_ready()
    assert second.address == first.address, "the address is unchanged"
    after = second.status()
    assert after["sequence"] > before["sequence"]
    assert after["age"] >= after["steps"] >= before["steps"]
    other.until(lambda s: s["peers"] == 1)
    assert second.end(signal.SIGINT) < STOP_IDLE_S_MAX
    assert second.process.returncode == 0
    assert other.end(signal.SIGHUP) < STOP_IDLE_S_MAX, "its terminal was closed"
    assert other.process.returncode == 0


class PatientDaemon(Daemon):
    """Waits for its last job and its last checkpoint, however long they take."""

    def _command(self) -> list[str]:
        python, flag, code, *arguments = super()._command()
        patch = (
            "from p2pnode.node.jobs import job_queue\n"
            f"job_queue.SETTLE_S_MIN = job_queue.SAVE_S_MIN = {NEVER_S}\n"
        )
        return [python, flag, patch + code, *arguments]


@pytest.mark.long
def test_stop_interrupts_and_saves_long_round(
    daemon: Callable[..., Daemon], tmp_path: Path
) -> None:
    """The model is 400 steps old by then. A younger model has fewer than 20 steps per cycle."""
    task = tmp_path / "slow.py"
    task.write_text(
        "import itertools, pathlib, time\n"
        "steps = itertools.count()\n"
        "def step():\n"
        "    if (number := next(steps)) >= 420:\n"
        "        pathlib.Path(__file__).with_name(f'step-{number}').touch()\n"
        "        time.sleep(1)\n"
    )
    settings = {"task": f"{task}:step", "checkpoint_every_s": 1000}
    first = daemon("a", PatientDaemon, **settings)
    first.wait_ready()
    steps = first.until(lambda s: s["steps"] >= 420)["steps"]
    wait_for((tmp_path / f"step-{steps}").exists, "a step of the next cycle")
    assert first.status()["steps"] == steps, "the next cycle isn't over"
    assert first.end() < STOP_IDLE_S_MAX
    task.write_text("import time\ndef step(): time.sleep(1)\n")
    log = first.log.read_text()
    assert not [line for line in log.splitlines() if "checkpoint" in line], "no checkpoint warnings"
    second = daemon("a", **settings)
    second.wait_ready()
    assert steps < second.status()["steps"] == second.status()["age"] < steps + 20
    assert second.end() < STOP_IDLE_S_MAX


@pytest.mark.smoke
@pytest.mark.parametrize("mode", ["models", "sparse", "scalars", "modest"])
def test_two_daemons_learn_together(start_daemon: Callable[..., Daemon], mode: str) -> None:
    """Alone, each daemon knows only one class."""
    settings = {"mode": mode} if mode == "sparse" else {"mode": mode, "local_steps": 5}
    a = start_daemon("a", shard_index=0, **settings)
    b = start_daemon("b", shard_index=1, join=[a.wait_ready()], **settings)
    b.wait_ready()
    for node, other in ((a, b), (b, a)):
        status = node.until(lambda s: s["merges"] > 2 and (s["test_accuracy"] or 0) > 0.75)
        assert status["faults"] == {}
        assert status["errors"] == 0
        assert [row["peer_id"] for row in status["peer_list"]] == [other.status()["peer_id"]]
        assert status["peer_list"][0]["bytes_received"] > 0
        roster = ask(node.directory, {"do": "peers"})["roster"]
        creator = a.status()["peer_id"]
        assert [(row["peer_id"], row["is_creator"]) for row in roster] == [
            (creator, True),
            (b.status()["peer_id"], False),
        ]
    a.end(signal.SIGKILL)
    before = b.until(lambda s: s["peers"] == 0)["steps"]
    b.until(lambda s: s["steps"] > before)  # It withholds their updates during a short outage.
    assert b.end() < STOP_IDLE_S_MAX
    assert b.process.returncode == 0


@pytest.mark.quality
def test_three_daemons_continue_without_bootstrap_node(
    daemon: Callable[..., Daemon],
) -> None:
    a = daemon("a")
    address = a.wait_ready()
    b, c = (daemon(name, join=[address]) for name in "bc")
    for node in (b, c):
        node.wait_ready()
    for node in (a, b, c):
        status = node.until(lambda s: s["peers"] == 2 and s["merges"] > 2)
        assert (status["faults"], status["errors"]) == ({}, 0)
        assert {row["peer_id"] for row in status["peer_list"]} == {
            o.status()["peer_id"] for o in (a, b, c) if o is not node
        }
    a.end(signal.SIGKILL)
    b.until(lambda s: s["peers"] == 1)
    merges = b.status()["merges"]
    b.until(lambda s: s["merges"] > merges)
    c.process.send_signal(signal.SIGSTOP)
    try:
        assert b.end() < STOP_IDLE_S_MAX, "a peer that hangs delays no stop"
        assert b.process.returncode == 0
    finally:
        c.process.send_signal(signal.SIGCONT)
    assert c.end() < STOP_IDLE_S_MAX


@pytest.mark.long
def test_control_api_handles_and_validates_requests(
    daemon: Callable[..., Daemon], tmp_path: Path
) -> None:
    """The daemon uses a directory in which an earlier daemon was stopped during startup.

    A third daemon in the same directory is refused.
    """
    node = daemon("a")
    wait_for(lambda: any(node.directory.glob("runs/*/blobs")), "the blob directory")
    assert node.end() < STOP_IDLE_S_MAX
    assert node.process.returncode == 0, "nothing is left of it"
    node = daemon("a")
    wait_for(lambda: state_of(node.directory), "the control socket")
    assert control.request({"do": "invite", "seconds": 60}, node.directory)["swarm"] == "test", (
        "a script needn't wait for the start"
    )
    invitation = node.wait_ready()
    third = daemon("a")
    assert third.process.wait(COME_S) == 1
    assert f"in use by process {node.process.pid}" in third.log.read_text()
    address = node.address
    response = ask(node.directory, {"do": "peers"})
    assert [row["peer_id"] for row in response.pop("roster")] == [node.status()["peer_id"]]
    assert response == {"peers": [], "banned": []}
    out = tmp_path / "out.safetensors"
    assert ask(node.directory, {"do": "export", "path": str(out)}) == {
        "path": str(out),
        "bytes": out.stat().st_size,
    }
    assert ask(node.directory, {"do": "join", "address": address}) == {"joining": address}
    assert ask(node.directory, {"do": "join", "address": invitation}) == {"joining": "p2pnode1…"}
    made = ask(node.directory, {"do": "invite", "seconds": 60})
    assert made["swarm"] == "test"
    assert 0 < made["expires"] - time.time() <= 60
    assert decode(made["invitation"]).join == (address,)
    peer = peer_text(Identity(b"s" * 32).peer)
    assert ask(node.directory, {"do": "ban", "peer": peer, "force": True}) == {
        "banned": peer,
        "members": 1,
    }
    status = node.status()
    assert status["access"] == "invited"
    assert status["banned"] == [peer]
    for request, code, detail in (
        ({"do": "invite", "seconds": 0}, ErrorCode.INVALID_VALUE, "366 days"),
        ({"do": "invite", "uses": 0}, ErrorCode.INVALID_VALUE, "1 to 1,000"),
        ({"do": "ban"}, ErrorCode.INVALID_REQUEST, "'ban'"),
        ({"do": "ban", "peer": "somebody"}, ErrorCode.UNKNOWN_PEER, "'somebody'"),
        ({"do": "ban", "peer": status["peer_id"]}, ErrorCode.INVALID_VALUE, "itself"),
        ({"do": "export", "path": "here"}, ErrorCode.INVALID_REQUEST, "'here'"),
        ({"do": "export"}, ErrorCode.INVALID_REQUEST, "path"),
        ({"do": "join", "address": "/ip4/1.2.3.4/tcp/1"}, ErrorCode.INVALID_ADDRESS, "1.2.3.4"),
        ({"do": "dance"}, ErrorCode.INVALID_REQUEST, "status, peers, stop, export, checkpoint"),
    ):
        with raises(code) as caught:
            ask(node.directory, request)
        assert isinstance(caught.value, ControlError)
        assert detail in str(caught.value)
    for verb, paused in (("pause", True), ("resume", False)):
        assert ask(node.directory, {"do": verb}) == {"paused": paused}
        assert (node.status()["paused"], node.status()["errors"]) == (paused, 0)
    assert ask(node.directory, {"do": "stop"}) == {
        "stopping": True,
        "pid": node.process.pid,
        "saves": True,
        "within_s": 5.0,
    }
    assert node.process.wait(COME_S) == 0
