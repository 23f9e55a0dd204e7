"""The demo reaches its target with real daemons or reports failure, and leaves no process.

`.ci/run --full` runs the demo as a user does, and checks that nodes learn from each other.
"""

import json
import os
import pty
import re
import select
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from p2pnode.cli.demo import nodes as demo_nodes
from p2pnode.cli.demo.display import COLUMNS, cells, show_comparison
from p2pnode.cli.demo.nodes import DemoNode
from p2pnode.cli.demo.targets import DemoTarget
from p2pnode.cli.render import ExitStatus, Screen
from p2pnode.config.config import Config
from p2pnode.errors import ErrorCode
from p2pnode.status.node import NodeStatus
from p2pnode.status.serialization import from_json
from tests.support.commands import command
from tests.support.errors import printed_code
from tests.support.processes import (
    ROOT,
    alive,
    bad_input,
    descendants,
    environment,
    p2pnode,
    running,
    state_of,
)
from tests.support.waiting import COME_S, NEVER_S, wait_for

NODE_KEYS = {
    "name",
    "pid",
    "peer_id",
    "peers",
    "age",
    "merges",
    "bytes_sent",
    "bytes_received",
    "test_loss",
    "test_accuracy",
    "alone_accuracy",
}
REDRAWN = re.compile(rb"\x1b\[\d*A")


ENDLESS = ("demo", "--nodes", "2", "--seconds", "600", "--target-accuracy", "1", "--json")
# The demo with `actor.py` in place of its daemons. It waits STOP_S before killing them.
WITH_ACTORS = (
    *(sys.executable, "-c"),
    """
import os, sys
from p2pnode.cli.demo import nodes as demo_nodes
demo_nodes.STOP_S_MAX = float(os.environ["STOP_S"])
sys.executable = os.environ["ACTOR"]
from p2pnode.cli.main import main
main()
""",
)
ACTOR = "tests.support.actor"
Played = Callable[..., AbstractContextManager[subprocess.Popen[str]]]


@pytest.fixture
def actor(tmp_path: Path) -> str:
    """A fake Python executable for the demo, whose process handling does not depend on training."""
    path = tmp_path / "actor"
    path.write_text(f'#!/bin/sh\nexec {sys.executable} -m {ACTOR} "$@"\n')
    path.chmod(0o755)
    return str(path)


@pytest.fixture
def played(tmp_path: Path, actor: str) -> Played:
    """Start a demo with fake daemons that never reach the target, and wait until both run."""

    @contextmanager
    def start(stop_s: float = COME_S, silent: str = "") -> Iterator[subprocess.Popen[str]]:
        env = {"TMPDIR": str(tmp_path), "ACTOR": actor, "STOP_S": str(stop_s), "SILENT": silent}
        with running(*ENDLESS, env=env, command=WITH_ACTORS) as process:
            wait_for(
                lambda: (
                    [state_of(directory) for directory in tmp_path.glob("*/node?")]
                    == ["running"] * 2
                ),
                "two running nodes",
            )
            yield process

    return start


def none_left(family: Iterable[int], directory: Path) -> None:
    """Check that no process or file is left."""
    wait_for(
        lambda: not any(alive(pid) for pid in family),
        "the end of every daemon and training process",
    )
    assert not list(directory.glob("p2pnode-demo-*"))


@pytest.mark.quality
def test_nodes_end_with_the_same_bits(tmp_path: Path) -> None:
    done = p2pnode("demo", "--nodes", "2", "--target-accuracy", "0.5", "--json", "--keep", tmp_path)
    assert done.returncode == ExitStatus.OK, done.stderr
    document = json.loads(done.stdout)
    assert document["ok"] is True
    assert document["digests_equal"] is True
    nodes = document["nodes"]
    for key in ("state_digest", "ledger_entries", "test_loss"):
        assert len({node[key] for node in nodes}) == 1, f"all have the same {key}"
    for node in nodes:
        assert node.keys() >= NODE_KEYS
        assert node["test_accuracy"] >= document["target_accuracy"]
        assert not alive(node["pid"])
    logs = [(tmp_path / node["name"] / "daemon.log").read_text("utf-8") for node in nodes]
    assert not [log for log in logs if "Traceback" in log]


def team(*statuses: dict[str, Any]) -> list[DemoNode]:
    rest = {"paused": True, "ledger": {"settled": True}, "evaluated": True}
    figures = {
        "state_digest": "ab",
        "ledger_digest": "cd",
        "start_loss": 2.0,
        "test_loss": 1.0,
        "test_accuracy": 0.8,
        "ledger_entries": 9,
    }
    return [
        DemoNode(
            Config(name="n"),
            status=from_json(NodeStatus, {"state": "running", **figures, **rest, **status}),
        )
        for status in statuses
    ]


async def test_resumes_if_the_last_updates_undo_the_target(monkeypatch: pytest.MonkeyPatch) -> None:
    ask = AsyncMock()
    monkeypatch.setattr("p2pnode.cli.demo.targets.ask_async", ask)
    target = DemoTarget(accuracy=0.93)
    nodes = team({"test_accuracy": 0.89}, {"test_accuracy": 0.89})
    assert not target.is_over(nodes, 21, 80)
    assert target.is_over(nodes, 70, 80)
    await target.steer(nodes, 21, 80)
    assert [call.args[1] for call in ask.await_args_list] == [{"do": "resume"}] * 2


@pytest.mark.parametrize(
    ("statuses", "words"),
    [
        (({}, {}), "identical weights"),
        (({}, {"test_accuracy": 0.6}), "did not reach 70.0 %"),
        (({}, {"state_digest": "ac"}), "did not converge"),
        (({}, {"ledger_digest": "ce"}), "did not converge"),
        (
            ({}, {"ledger": {"settled": False}}),
            "did not converge",
        ),
        (({}, {"state_digest": None, "test_accuracy": None}), "did not reach"),
    ],
)
def test_target_requires_equal_state_and_the_accuracy(
    statuses: tuple[dict[str, Any], ...], words: str
) -> None:
    target = DemoTarget(accuracy=0.7)
    nodes = team(*statuses)
    assert target.reached(nodes) == (words == "identical weights")
    assert words in target.verdict(nodes, 10, 60)


@pytest.mark.long
def test_fails_if_target_is_missed(actor: str) -> None:
    """The fake daemons never report an accuracy."""
    flags = ("demo", "--nodes", "2", "--seconds", "1", "--target-accuracy", "1")
    with running(*flags, env={"ACTOR": actor, "STOP_S": str(COME_S)}, command=WITH_ACTORS) as demo:
        _, stderr = demo.communicate(timeout=2 * COME_S)
    assert demo.returncode == ExitStatus.FAILED
    assert "node1, node2 did not reach 100.0 %" in stderr


def test_stops_within_documented_time() -> None:
    assert demo_nodes.STOP_S_MAX + 1.0 < 5.0, (
        "whatever is still running is then killed, which leaves a second for the rest"
    )


@pytest.mark.realtime
@pytest.mark.parametrize(
    "number", [pytest.param(signal.SIGINT, marks=pytest.mark.long), signal.SIGTERM]
)
def test_signal_stops_nodes_cleanly(played: Played, tmp_path: Path, number: signal.Signals) -> None:
    """tests/p2pnode/node/test_daemon.py covers how daemons handle the signal."""
    with played() as demo:
        assert list(tmp_path.glob("p2pnode-demo-*/node2/control.sock")), (
            "the nodes live in the temporary directory"
        )
        family = descendants(demo.pid)
        assert len(family) == 4, family
        demo.send_signal(number)
        stdout, stderr = demo.communicate(timeout=2 * COME_S)
    assert demo.returncode == ExitStatus.INTERRUPTED
    assert json.loads(stdout)["error"] == "interrupted"
    assert "had to kill" not in stderr
    assert "Traceback" not in stderr
    none_left(family, tmp_path)


@pytest.mark.long
def test_ctrl_c_during_startup_stops_nodes(played: Played, tmp_path: Path) -> None:
    with played(silent="node1 node2") as demo:
        family = descendants(demo.pid)
        demo.send_signal(signal.SIGINT)
        assert demo.wait(COME_S) == ExitStatus.INTERRUPTED
    none_left(family, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("times", [1, 2], ids=["waits, then kills", "a second Ctrl-C kills"])
def test_hung_daemon_does_not_block_exit(played: Played, tmp_path: Path, times: int) -> None:
    with played(0.5 if times == 1 else NEVER_S) as demo:
        family = descendants(demo.pid)
        os.kill(next(pid for pid, line in family.items() if "node2" in line), signal.SIGSTOP)
        demo.send_signal(signal.SIGINT)
        assert demo.stderr is not None
        assert any("stopping the nodes" in line for line in iter(demo.stderr.readline, ""))
        if times == 2:
            demo.send_signal(signal.SIGINT)
        _, stderr = demo.communicate(timeout=COME_S)
    assert demo.returncode == ExitStatus.INTERRUPTED
    assert bool(re.search("had to kill .*node2", stderr)) == (times == 1)
    none_left(family, tmp_path)


@pytest.mark.long
def test_a_killed_demo_leaves_no_process_behind(played: Played) -> None:
    """Daemons end with their stdin: test_commands.py::test_a_daemon_ends_when_its_stdin_closes."""
    with played() as demo:
        family = descendants(demo.pid)
        demo.kill()
        wait_for(
            lambda: not any(alive(pid) for pid in family),
            "the end of every daemon and training process",
        )


@pytest.mark.long
def test_fails_if_a_daemon_dies(played: Played, tmp_path: Path) -> None:
    with played() as demo:
        family = descendants(demo.pid)
        os.kill(next(pid for pid, line in family.items() if "node2" in line), signal.SIGKILL)
        stdout, _ = demo.communicate(timeout=COME_S)
    assert demo.returncode == ExitStatus.FAILED
    assert "node2 ended by SIGKILL" in json.loads(stdout)["error"]
    none_left(family, tmp_path)


def test_rejects_an_unwritable_directory() -> None:
    done = command("demo", "--nodes", "2", "--keep", "LICENSE/demo", "--json")
    bad_input(done, "LICENSE/demo")
    assert printed_code(done.stderr) is ErrorCode.UNWRITABLE_FILE


def test_rejects_a_task() -> None:
    done = command("demo", "--task", "mnist")
    assert done.returncode == ExitStatus.BAD_INPUT
    assert "--task" in done.stderr


@pytest.mark.long
def test_live_table_honors_no_color(actor: str) -> None:
    controller, terminal = pty.openpty()
    words = [*WITH_ACTORS, "demo", "--nodes", "2", "--seconds", "60", "--target-accuracy", "1"]
    env = environment(
        TERM="xterm-256color", COLUMNS="120", NO_COLOR="1", ACTOR=actor, STOP_S=str(COME_S)
    )
    with subprocess.Popen(
        words, cwd=ROOT, env=env, stdin=subprocess.DEVNULL, stdout=terminal, stderr=subprocess.PIPE
    ) as process:
        os.close(terminal)
        seen = b""
        enough = False
        for data in _read_to_the_end(controller):
            seen += data
            if not enough and b"running" in seen and len(REDRAWN.findall(seen)) > 2:
                enough = True
                process.send_signal(signal.SIGINT)
        screen = seen.decode()
        process.communicate(timeout=COME_S)
    os.close(controller)
    for column in COLUMNS:
        assert column.split()[0] in screen
    assert "node1" in screen
    assert REDRAWN.search(seen), "the table is redrawn in its place"
    assert not re.search(r"\x1b\[[0-9;]*[349][0-7]m", screen), "NO_COLOR is honored"


def _read_to_the_end(terminal: int) -> Iterator[bytes]:
    while select.select([terminal], [], [], COME_S)[0]:
        try:
            data = os.read(terminal, 65536)
        except OSError:  # Linux: the other end is closed
            return
        if not data:
            return
        yield data


def test_cells_show_placeholder_for_unknown_values() -> None:
    status: dict[str, Any] = {
        "state": "running",
        "peers": 3,
        "steps": 1200,
        "bytes_sent": 1_500_000,
    }
    node = DemoNode(Config(name="n"), status=from_json(NodeStatus, status))
    columns = (*COLUMNS, "sent")
    row = dict(zip(columns, cells(columns, node), strict=True))
    assert (row["steps"], row["sent"], row["loss"], row["accuracy"]) == (
        "1,200",
        "1.5 MB",
        "-",
        "-",
    )


def test_comparison_needs_every_nodes_accuracy_alone(capsys: pytest.CaptureFixture[str]) -> None:
    measured = {"steps": 300, "alone_accuracy": 0.615, "test_accuracy": 0.955}
    show_comparison(Screen(), team(measured, {}))
    assert not capsys.readouterr().out

    show_comparison(Screen(), team(measured))
    header, row = (re.split(" {2,}", line) for line in capsys.readouterr().out.splitlines()[-2:])
    shown = dict(zip(header, row, strict=True))
    assert (shown["steps"], shown["alone"][:4], shown["together"][:4]) == ("300", "61.5", "95.5")


@pytest.mark.parametrize(("accuracy", "fraction"), [(0.8, 0.5), (0.0, 1.0)])
def test_progress_is_relative_to_the_target(accuracy: float, fraction: float) -> None:
    nodes = team({"test_accuracy": 0.4, "paused": False}, {"test_accuracy": 0.7, "paused": False})
    target = DemoTarget(accuracy=accuracy)
    assert target.progress(nodes).fraction == fraction
