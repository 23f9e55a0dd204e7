"""The command line: exit statuses, stdout and stderr, and responses from real daemons."""

import io
import json
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pnode.cli import commands, main, render
from p2pnode.cli.render import ExitStatus
from p2pnode.config.invitation import decode, encode
from p2pnode.config.loading import load
from p2pnode.errors import ConfigError, ControlError, ErrorCode, NotRunning, split_hints
from p2pnode.node.trainers.supervisor import TrainerSupervisor
from tests.support.commands import command
from tests.support.errors import printed_code
from tests.support.invitations import ONE
from tests.support.processes import (
    P2PNODE,
    PLAIN,
    ROOT,
    SOMEBODY,
    alive,
    bad_input,
    descendants,
    environment,
    p2pnode,
    plain_daemon,
)
from tests.support.waiting import COME_S, wait_for

LOOPBACK = ("--listen", "/ip4/127.0.0.1/tcp/0")
EXPIRED = encode(replace(ONE, addresses=(), expires=1_600_000_000))


def started(process: subprocess.Popen[str]) -> dict[str, Any]:
    """Return what `run --json` prints once the node has started."""
    assert process.stdout is not None
    line = process.stdout.readline()
    if not line:
        pytest.fail(f"the daemon did not start: {process.communicate()[1]}")
    document: dict[str, Any] = json.loads(line)
    return document


# --- usage ----------------------------------------------------------------------------------------


def test_exit_statuses_are_documented() -> None:
    page = (ROOT / "docs/reference/cli.md").read_text("utf-8")
    rows = re.findall(r"^\| (\d+) \| `(\w+)` \| .+? \|$", page, flags=re.MULTILINE)
    expected = [(str(status.value), status.name) for status in ExitStatus]
    assert rows == expected, (
        "docs/reference/cli.md lists other exit statuses than cli/render.py; make the table equal"
    )


def test_help_lists_each_command_in_its_section() -> None:
    output = command("--help").stdout
    for title, names in commands.SECTIONS.items():
        section = output.partition(f"{title}:")[2].partition("\n\n")[0]
        assert re.findall(r"(?m)^  (\w+)", section) == list(names)


@pytest.mark.slow
def test_status_loads_no_other_command_and_no_part_of_a_node(tmp_path: Path) -> None:
    done = p2pnode("status", "--data-dir", tmp_path, PYTHONPROFILEIMPORTTIME="1")
    assert done.returncode == render.ExitStatus.NOT_RUNNING
    assert "p2pnode.cli.node.status_view" in done.stderr
    assert not re.findall(
        r"\| +(p2pnode\.(?:network\.(?!status)|node|cli\.dashboard|_bundled)\S*|numpy|rich)$",
        done.stderr,
        re.M,
    )


@pytest.mark.slow
def test_help_is_cheap() -> None:
    """Checks the imported modules, because timing is unreliable on a busy machine."""
    command = [sys.executable, "-X", "importtime", "-m", "p2pnode", "--help"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert "demo" in done.stdout
    loaded = re.findall(r"^import time: .*\| +([\w.]+)$", done.stderr, flags=re.MULTILINE)
    assert "p2pnode.cli.commands" in loaded
    heavy = {
        "torch",
        "p2pnode._bundled.libp2p",
        "trio",
        "sklearn",
        "numpy",
        "sqlite3",
    }.intersection(loaded)
    assert not heavy, (
        "import them inside the functions that need them (tests/project/test_house_rules.py)"
    )
    assert len(loaded) < 400, "import less at start"


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (ConfigError("say", code=ErrorCode.INVALID_VALUE), ExitStatus.BAD_INPUT),
        (NotRunning("say"), ExitStatus.NOT_RUNNING),
        (ControlError("say", code=ErrorCode.REQUEST_FAILED), ExitStatus.FAILED),
        (TimeoutError("say"), ExitStatus.TIMED_OUT),
        (KeyboardInterrupt(), ExitStatus.INTERRUPTED),
        (OSError("say"), ExitStatus.FAILED),
        (ZeroDivisionError("say"), ExitStatus.FAILED),
    ],
)
def test_every_error_has_a_status(error: BaseException, status: ExitStatus) -> None:
    found, sentence = main.explain(error)
    assert found is status
    assert sentence
    assert "\n" not in split_hints(sentence)[0]


def test_prints_version() -> None:
    done = command("--version")
    assert done.returncode == 0
    assert done.stdout.startswith("p2pnode")


@pytest.mark.realtime
def test_closed_output_pipe_is_not_an_error() -> None:
    shell = f"set -o pipefail; {' '.join(P2PNODE)} demo --help | true"
    done = subprocess.run(
        ["bash", "-c", shell],
        cwd=ROOT,
        env=environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stderr == ""


@pytest.mark.slow
def test_closed_standard_descriptors_are_not_reused() -> None:
    """Otherwise, a daemon's first files would get those descriptors and receive its output.

    The exit status is the next free descriptor.
    """
    code = (
        "import os, sys; from p2pnode.cli import main\n"
        "try: main.main()\n"
        "except SystemExit: sys.exit(os.open(os.devnull, os.O_RDONLY) if sys.stdout and not "
        "sys.stdout.isatty() else 1)"
    )
    shell = 'exec "$0" -c "$1" --version <&- >&- 2>&-'
    done = subprocess.run(
        ["sh", "-c", shell, sys.executable, code], cwd=ROOT, env=environment(), check=False
    )
    assert done.returncode == 3


@pytest.mark.slow
def test_tolerates_characters_that_the_terminal_cannot_encode(tmp_path: Path) -> None:
    done = p2pnode("init", "--data-dir", "Zoë", cwd=tmp_path, PYTHONIOENCODING="ascii")
    assert done.returncode == 0, done.stderr
    assert "Zo?/config.toml" in done.stdout


@pytest.fixture
def plain_trainer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Train without torch, which works only in `models` mode."""
    monkeypatch.setattr(TrainerSupervisor, "program", PLAIN)


def test_rejects_unknown_flag() -> None:
    done = command("run", "--swrm", "x")
    assert done.returncode == ExitStatus.BAD_INPUT
    assert done.stdout == ""
    assert "--swarm" in done.stderr, "the nearest flag is named"
    assert "Traceback" not in done.stderr


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["--set", "swrm=x"], ["swrm", "swarm"]),
        (["--set", "local_steps=many"], ["local_steps", "many"]),
        (["--set", "local_steps"], ["local_steps=VALUE"]),
        (["--join", "/ip4/127.0.0.1/tcp/4001"], ["names no peer", "paste"]),
        (["--join", f"/ip4/127.0.0.1/tcp/4001/p2p/{SOMEBODY}"], ["p2pnode invite", "`open`"]),
        (["--join", EXPIRED], ["the invitation expired on 2020-09-13", "p2pnode invite"]),
        (["--join", EXPIRED[:-1]], ["damaged", "paste it again"]),
        (["--join", EXPIRED, "--open"], ["`open`"]),
        (["--join", "-"], ["nothing on stdin"]),
        (["--task", "there_is_no.py:make_task"], ["there_is_no.py", "no file"]),
        (["--task", "digit"], ["digits"]),
        (["--set", "merge=Mode"], ["Mode", "Mean"]),
        (["--shard-index", "2", "--shard-count", "2"], ["shard_index", "shard_count"]),
    ],
)
def test_rejects_invalid_flags(
    tmp_path: Path, flags: list[str], words: list[str], plain_trainer: None
) -> None:
    bad_input(
        command("run", "--data-dir", tmp_path, *LOOPBACK, "--set", "mode=models", *flags), *words
    )


@pytest.mark.realtime
def test_missing_task_creates_no_swarm(tmp_path: Path) -> None:
    bad_input(
        command(
            "run", "--data-dir", tmp_path / "node", *LOOPBACK, "--task", "nowhere.py:make_task"
        ),
        "there is no file",
    )
    assert not (tmp_path / "node").exists()


@pytest.mark.realtime
def test_reports_port_in_use(tmp_path: Path, plain_trainer: None) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        done = command(
            "run",
            "--data-dir",
            tmp_path,
            "--listen",
            f"/ip4/127.0.0.1/tcp/{port}",
            "--set",
            "mode=models",
        )
    bad_input(done, str(port))


@pytest.mark.realtime
@pytest.mark.parametrize("verb", ["init", "run"])
def test_reports_unwritable_directory(tmp_path: Path, verb: str) -> None:
    (tmp_path / "file").write_text("in the way")
    bad_input(command(verb, "--data-dir", tmp_path / "file" / "node"), "data directory")


def test_debug_shows_the_traceback(tmp_path: Path) -> None:
    done = command("run", "--data-dir", tmp_path, "--set", "swrm=x", P2PNODE_DEBUG="1")
    assert done.returncode == ExitStatus.BAD_INPUT, "the same as without"
    assert "Traceback" in done.stderr
    assert "swarm" in done.stderr.rpartition("p2pnode: ")[2]


@pytest.mark.realtime
@pytest.mark.parametrize("verb", [["status"], ["peers"], ["stop"], ["export", "out.safetensors"]])
def test_reports_that_no_node_is_running(tmp_path: Path, verb: list[str]) -> None:
    done = command(*verb, "--data-dir", tmp_path, cwd=tmp_path)
    assert done.returncode == ExitStatus.NOT_RUNNING
    assert "p2pnode run" in done.stderr
    assert done.stdout == ""


# --- init -----------------------------------------------------------------------------------------


@pytest.mark.realtime
def test_empty_data_dir_means_the_default_and_not_the_working_directory(tmp_path: Path) -> None:
    """The config file behaves the same way. A script's variable may be empty."""
    usual = tmp_path / "p2pnode"
    done = command("init", "--data-dir", "", "--json", cwd=tmp_path, XDG_DATA_HOME=str(tmp_path))
    assert json.loads(done.stdout)["data_dir"] == str(usual)
    assert list(tmp_path.iterdir()) == [usual]


@pytest.mark.long
def test_data_directory_defaults_to_the_environment_variable(tmp_path: Path) -> None:
    """As in a container."""
    directory = tmp_path / "node"
    directory.mkdir(mode=0o700)
    (directory / "config.toml").write_text("models.fan_out = 0\n")
    environ = {"P2PNODE_DATA_DIR": str(directory), "XDG_DATA_HOME": str(tmp_path)}
    dashboard = command("dashboard", **environ)
    bad_input(dashboard, str(directory))
    assert printed_code(dashboard.stderr) is ErrorCode.NO_NODE_DATA
    assert str(directory) in command("doctor", **environ).stderr


@pytest.mark.realtime
def test_init_creates_an_identity_and_a_config(tmp_path: Path) -> None:
    directory = tmp_path / "node"
    done = command(
        "init", "--data-dir", directory, "--swarm", "greenhouse", "--set", "local_steps=7", "--json"
    )
    assert done.returncode == 0, done.stderr
    document = json.loads(done.stdout)
    assert document["peer_id"].startswith("12D3KooW")
    assert (directory / "identity.key").stat().st_mode & 0o777 == 0o600
    config = load({"data_dir": directory}, environ={})
    assert (config.swarm, config.local_steps) == ("greenhouse", 7)
    bad_input(command("init", "--data-dir", directory), "already")
    assert load({"data_dir": directory}, environ={}) == config, "a second init changes nothing"


# --- daemons --------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def process(tmp_path_factory: pytest.TempPathFactory) -> Iterator[subprocess.Popen[str]]:
    """One daemon, shared by all read-only tests."""
    directory = tmp_path_factory.mktemp("daemon") / "node"
    flags = (
        "--data-dir",
        directory,
        *LOOPBACK,
        "--name",
        "alice",
        "--json",
        "--until-stdin-closes",
    )
    with plain_daemon(*flags, told="") as process:
        yield process


@pytest.fixture(scope="module")
def daemon(process: subprocess.Popen[str]) -> dict[str, Any]:
    """The daemon's startup output."""
    return started(process)


@pytest.mark.realtime
def test_run_prints_how_to_join(daemon: dict[str, Any]) -> None:
    assert re.fullmatch(
        rf"/ip4/127\.0\.0\.1/tcp/\d+/p2p/{daemon['peer_id']}", daemon["addresses"][0]
    )
    assert decode(daemon["join"]).join == tuple(daemon["addresses"])
    assert (Path(daemon["data_dir"]) / "control.sock").stat().st_mode & 0o777 == 0o600


@pytest.mark.realtime
def test_status_describes_running_daemon(daemon: dict[str, Any]) -> None:
    done = command("status", "--data-dir", daemon["data_dir"], "--json")
    document = json.loads(done.stdout)
    assert done.stderr == ""
    assert (document["pid"], document["peer_id"]) == (daemon["pid"], daemon["peer_id"])
    assert (document["name"], document["state"]) == ("alice", "running")
    text = command("status", "--data-dir", daemon["data_dir"]).stdout
    assert "alice" in text
    assert daemon["addresses"][0] in text
    assert document["join"] == daemon["addresses"][0]
    assert document["access"] == "invited"
    assert "p2pnode invite" in text
    assert "p2pnode1" not in text + done.stdout, "only `run` and `invite` print an invitation"


@pytest.mark.realtime
def test_rejects_second_daemon_in_the_same_directory(daemon: dict[str, Any]) -> None:
    bad_input(command("run", "--data-dir", daemon["data_dir"]), str(daemon["pid"]), "p2pnode stop")


@pytest.mark.realtime
def test_export_while_running(daemon: dict[str, Any], tmp_path: Path) -> None:
    from safetensors.numpy import load_file

    done = command(
        "export", "model.safetensors", "--data-dir", daemon["data_dir"], "--json", cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["path"] == str(tmp_path / "model.safetensors")
    assert load_file(tmp_path / "model.safetensors")
    bad_input(
        command(
            "export",
            "no/such/directory/m.safetensors",
            "--data-dir",
            daemon["data_dir"],
            cwd=tmp_path,
        ),
        "can't write",
    )


@pytest.mark.long
def test_daemon_joins_stops_and_resumes(daemon: dict[str, Any], tmp_path: Path) -> None:
    directory = tmp_path / "bob"

    def status() -> dict[str, Any]:
        document: dict[str, Any] = json.loads(
            command("status", "--data-dir", directory, "--json").stdout or "{}"
        )
        return document

    flags = ("--data-dir", directory, *LOOPBACK, "--json")
    with plain_daemon(*flags, "--join", daemon["join"]) as process:
        first = started(process)
        wait_for(lambda: status().get("merges", 0) > 0, "a merge with the first daemon")
        peers = json.loads(command("peers", "--data-dir", directory, "--json").stdout)["peers"]
        assert [peer["peer_id"] for peer in peers] == [daemon["peer_id"]]
        assert daemon["peer_id"] in command("peers", "--data-dir", directory).stdout
        before = status()
        family = descendants(process.pid)
        stopped = command("stop", "--data-dir", directory, "--json")
        assert json.loads(stopped.stdout)["stopped"] is True
        assert process.wait(COME_S) == 0
        assert not [pid for pid in family if alive(pid)], (
            "the training process ends with the daemon"
        )
    done = command("export", tmp_path / "saved.safetensors", "--data-dir", directory)
    assert done.returncode == 0, "a stopped node's saved model can be exported"
    with plain_daemon(*flags) as process:
        again = started(process)
        assert again["peer_id"] == first["peer_id"]
        after = status()
        assert after["age"] >= before["age"]
        wait_for(
            lambda: status().get("sequence", 0) > before["sequence"],
            "a number that nobody has seen",
        )
        process.send_signal(signal.SIGINT)
        assert process.wait(COME_S) == 0


@pytest.mark.long
def test_join_command_of_an_open_swarm_works_when_pasted(tmp_path: Path) -> None:
    with plain_daemon(
        "--data-dir", tmp_path / "alice", *LOOPBACK, "--open", "--swarm", "my yard", "--run", "a"
    ) as alice:
        assert alice.stdout is not None
        line = alice.stdout.readline()
        assert line.startswith("p2pnode run --open --swarm 'my yard' --run a --join /ip4/"), line
        refused = command("invite", "--data-dir", tmp_path / "alice")
        assert refused.returncode == ExitStatus.FAILED
        assert "this swarm is open" in refused.stderr
        with plain_daemon(*shlex.split(line)[2:], "--data-dir", tmp_path / "bob", *LOOPBACK) as bob:
            assert bob.stdout is not None
            assert bob.stdout.readline()
            status = ("status", "--data-dir", tmp_path / "bob", "--json")
            wait_for(
                lambda: json.loads(command(*status).stdout or "{}").get("peers") == 1, "a link"
            )
            assert json.loads(command(*status).stdout)["access"] == "open"
            alice.terminate()
            assert "WARNING this swarm is OPEN" in alice.communicate()[1]


@pytest.mark.realtime
def test_a_daemon_ends_when_its_stdin_closes(
    daemon: dict[str, Any], process: subprocess.Popen[str]
) -> None:
    """This must be the last test that uses the shared daemon."""
    family = descendants(process.pid)
    assert family, "its training process"
    assert process.stdin is not None
    process.stdin.close()
    assert process.wait(COME_S) == 0
    assert not [pid for pid in family if alive(pid)]


# --- rendering ------------------------------------------------------------------------------------


class Terminal(io.StringIO):
    """A stream that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


def test_renders_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm-256color")
    columns = ("node", "accuracy")
    rows = [("[red]alice[/red]", "93.4 %"), ("bob", "-")]
    pipe = io.StringIO()
    terminal = Terminal()
    render.Screen(stdout=pipe).show_table(columns, rows)
    assert pipe.getvalue().splitlines() == [
        "node              accuracy",
        "[red]alice[/red]    93.4 %",
        "bob                      -",
    ]
    render.Screen(stdout=terminal).show_table(columns, rows)
    assert "[red]alice[/red]" in terminal.getvalue(), "a peer's name is no markup"


def test_json_output_is_valid_for_any_number() -> None:
    out = io.StringIO()
    render.Screen(as_json=True, stdout=out).document(
        {"loss": float("nan"), "list": [float("inf"), 1.5], "name": "ü"}
    )
    assert json.loads(out.getvalue()) == {"loss": None, "list": [None, 1.5], "name": "ü"}
