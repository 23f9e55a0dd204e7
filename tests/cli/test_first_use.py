"""First use: typos, two nodes on one machine, existing files, and an early Ctrl-C."""

import asyncio
import os
import pty
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from p2pnode.cli.render import ExitStatus
from p2pnode.config.invitation import decode
from p2pnode.config.swarm_mode import MODELS_MODE
from p2pnode.errors import ErrorCode
from p2pnode.network.access.key_file import create_swarm_ahead
from p2pnode.node.control import Handler, control_server
from p2pnode.status.serialization import to_json
from p2pnode.storage.checkpoints import FORM_METADATA, Checkpoint
from p2pnode.storage.directory import peer_id
from p2pnode.storage.lock import Lock
from p2pnode.storage.safetensors import Entry, read_header, write_tensors
from tests.support.commands import command
from tests.support.processes import P2PNODE, ROOT, SOMEBODY, bad_input, environment
from tests.support.runs import open_store
from tests.support.statuses import status_with
from tests.support.waiting import COME_S

pytestmark = pytest.mark.realtime


@pytest.fixture
def alice(tmp_path: Path) -> Path:
    """The data directory of a stopped node with a saved model."""
    with closing(open_store(tmp_path / "alice")) as store:
        number, path = store.checkpoints.next()
        digest, size = write_tensors(
            path, [Entry("model.weight", "U8", (3,), lambda: [b"abc"])], FORM_METADATA
        )
        store.checkpoints.commit(
            Checkpoint(number, digest, size, sequence=1, age=9, steps=7, schema="ab", created=0.0)
        )
    return tmp_path / "alice"


@contextmanager
def answering(directory: Path, answer: Handler) -> Iterator[None]:
    """Serve only a daemon's control socket, in a thread."""
    loop = asyncio.new_event_loop()
    ready = threading.Event()

    async def serve() -> None:
        async with control_server(directory, answer):
            ready.set()
            await over.wait()

    over = asyncio.Event()
    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),))
    thread.start()
    try:
        assert ready.wait(COME_S)
        yield
    finally:
        loop.call_soon_threadsafe(over.set)
        thread.join()
        loop.close()


def ended_process() -> int:
    """Return the ID of a process that has exited."""
    process = subprocess.Popen(["true"])
    process.wait()
    return process.pid


# --- existing files -------------------------------------------------------------------------------


def test_export_overwrites_only_earlier_exports(alice: Path, tmp_path: Path) -> None:
    thesis = tmp_path / "thesis"
    out = tmp_path / "model.safetensors"
    thesis.write_text("years of work\n" * 100)
    bad_input(
        command("export", "--data-dir", alice, thesis),
        str(thesis),
        f"[{ErrorCode.ALREADY_EXISTS}]",
    )
    assert thesis.read_text() == "years of work\n" * 100
    out.touch()  # as `mktemp` leaves it
    for _ in range(2):
        done = command("export", "--data-dir", alice, out)
        assert done.returncode == ExitStatus.OK, done.stderr
        assert read_header(out).metadata["steps"] == "7"
        assert list(read_header(out).places) == ["weight"]


# --- settings -------------------------------------------------------------------------------------


@pytest.mark.parametrize("text", ['swrm = "greenhouse"\n', "models.fan_out = 0\n", "swarm = \n"])
def test_commands_reach_running_node_despite_invalid_config(alice: Path, text: str) -> None:
    """Requests reach a stub of the daemon's control socket, regardless of the config."""
    asked: list[str] = []

    async def answer(request: dict[str, Any]) -> dict[str, Any]:
        asked.append(request["do"])
        return {
            "status": to_json(status_with()),
            "peers": {"peers": [], "roster": [], "banned": []},
            "ban": {"banned": SOMEBODY, "members": 1},
            "stop": {"pid": ended_process(), "saves": False},
        }.get(request["do"], {})

    (alice / "config.toml").write_text(text)
    with answering(alice, answer):
        ended = [
            command(*verb, "--data-dir", alice)
            for verb in (["status"], ["peers"], ["peers", "ban", SOMEBODY], ["stop"])
        ]
    assert [done.returncode for done in ended] == [ExitStatus.OK] * 4, ended
    assert list(dict.fromkeys(asked)) == ["status", "peers", "ban", "stop"]


def test_stop_fails_if_model_was_not_saved(alice: Path) -> None:
    """As on a full disk: Alice's checkpoint is much older."""

    async def answer(request: dict[str, Any]) -> dict[str, Any]:
        return {"stopping": True, "pid": ended_process(), "saves": True}

    with answering(alice, answer):
        done = command("stop", "--data-dir", alice)
    assert done.returncode == ExitStatus.FAILED
    assert "stopped without a last checkpoint" in done.stderr + done.stdout


def test_stopped_creator_can_invite_and_ban(alice: Path) -> None:
    create_swarm_ahead(alice, "greenhouse", MODELS_MODE)
    bad_input(
        command("invite", "--data-dir", alice, "--uses", "0"),
        f"[{ErrorCode.INVALID_VALUE}]",
        "1 to 1,000",
    )
    made = command("invite", "--data-dir", alice, "--uses", "3", "--expires", "2h")
    assert "it admits 3 nodes in all, so keep it secret" in made.stderr
    assert decode(made.stdout).uses == 3
    assert decode(made.stdout).expires == pytest.approx(time.time() + 7200, abs=600)
    done = command("peers", "ban", SOMEBODY, "--force", "--data-dir", alice)
    assert f"banned: {SOMEBODY}" in done.stderr, done
    assert "when the daemon runs" in done.stderr
    bad_input(
        command("peers", "ban", peer_id(alice), "--data-dir", alice), "that is this node itself"
    )


def test_rejects_invalid_peer_id(alice: Path) -> None:
    bad_input(
        command("peers", "ban", "abc", "--data-dir", alice),
        f"[{ErrorCode.UNKNOWN_PEER}]",
        "'abc'",
        f"`p2pnode peers --data-dir {alice}`",
    )


def test_dot_means_working_directory(alice: Path, tmp_path: Path) -> None:
    done = command("init", "--data-dir", ".", cwd=alice, XDG_DATA_HOME=str(tmp_path))
    assert done.returncode == ExitStatus.OK, done.stderr
    assert (alice / "identity.key").is_file()
    assert not (tmp_path / "p2pnode").exists(), "that directory belongs to another node"


# --- interrupts -----------------------------------------------------------------------------------

AS_MODULE = ("-m", "p2pnode")
# What pip installs.
AS_SCRIPT = ("-c", "import sys; from p2pnode.cli.main import main; sys.exit(main())")


@pytest.mark.parametrize(
    ("start", "number", "verb", "status"),
    [
        (AS_MODULE, signal.SIGINT, "status", ExitStatus.INTERRUPTED),
        (AS_SCRIPT, signal.SIGINT, "demo", ExitStatus.INTERRUPTED),
        (AS_SCRIPT, signal.SIGTERM, "simulate", ExitStatus.INTERRUPTED),
        (AS_MODULE, signal.SIGINT, "run", ExitStatus.OK),  # a normal exit, however early
    ],
)
def test_ctrl_c_works_during_imports(
    start: tuple[str, str], number: int, verb: str, status: ExitStatus
) -> None:
    env = environment(PYTHONPROFILEIMPORTTIME="1")  # logs imports to stderr
    with subprocess.Popen(
        [sys.executable, *start, verb], cwd=ROOT, env=env, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stderr is not None
        assert any("click.core" in line for line in process.stderr)
        process.send_signal(number)
        messages = [line for line in process.stderr if not line.startswith("import time:")]
    assert (process.returncode, messages) == (status, ["p2pnode: stopped\n"])


# --- two nodes on one machine ---------------------------------------------------------------------


def test_peer_ids_are_not_wrapped_on_narrow_terminal(alice: Path) -> None:
    peer = {
        "peer_id": SOMEBODY,
        "address": f"/ip4/192.0.2.1/tcp/4001/p2p/{SOMEBODY}",
        "via": "direct",
        "active": True,
    }

    async def answer(_: dict[str, Any]) -> dict[str, Any]:
        return {"peers": [peer], "roster": [], "banned": []}

    async def look(terminal: int) -> None:
        async with control_server(alice, answer):
            words = (*P2PNODE, "peers", "--data-dir", str(alice))
            env = environment(TERM="xterm", COLUMNS="80")
            asked = await asyncio.create_subprocess_exec(*words, cwd=ROOT, env=env, stdout=terminal)
            assert await asked.wait() == ExitStatus.OK

    controller_fd, terminal_fd = pty.openpty()
    asyncio.run(look(terminal_fd))
    lines = os.read(controller_fd, 4096).decode().splitlines()
    os.close(controller_fd)
    os.close(terminal_fd)
    assert SOMEBODY in lines, "whole, and alone in its line"
    assert max(map(len, lines)) <= 80


def test_hints_name_the_right_data_directory(tmp_path: Path) -> None:
    """Without the directory, a hint would start, stop or query the node in the home directory."""
    done = command("init", "--data-dir", "my alice", cwd=tmp_path)
    assert "start the node with `p2pnode run --data-dir 'my alice'`" in done.stderr
    for verb in (["status"], ["invite"], ["export", "out.safetensors"]):
        done = command(*verb, "--data-dir", "my alice", cwd=tmp_path)
        assert done.returncode == ExitStatus.NOT_RUNNING
        assert "start one with `p2pnode run --data-dir 'my alice'`" in done.stderr
    lock = Lock(tmp_path / "my alice")
    bad_input(
        command("run", "--data-dir", "my alice", cwd=tmp_path),
        "`p2pnode stop --data-dir 'my alice'`",
    )
    lock.release()


def test_run_starts_node_created_by_init(tmp_path: Path) -> None:
    usual = {"XDG_DATA_HOME": str(tmp_path), "HOME": str(tmp_path)}
    named = {"P2PNODE_DATA_DIR": str(tmp_path / "alice")}
    done = command("init", **usual)
    assert "start the node with `p2pnode run`" in done.stderr, "the usual directory needs no flag"
    assert (tmp_path / "p2pnode" / "identity.key").is_file()
    done = command("init", **usual, **named)
    assert (tmp_path / "alice" / "identity.key").is_file(), done.stdout
