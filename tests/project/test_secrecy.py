"""Invitation secrets and swarm keys appear only where the user requested them.

These tests use real processes.
"""

import json
import os
import pty
import re
import subprocess
import sys
import textwrap
import time
from pathlib import Path
from typing import Any

import pytest

from p2pnode.cli import main
from p2pnode.cli.render import ExitStatus
from p2pnode.config.invitation import decode, encode
from p2pnode.network.access.key_file import save
from p2pnode.network.access.keyring import create_keyring
from p2pnode.node.trainers.supervisor import TrainerSupervisor
from p2pnode.protocols.wire.identity import Identity
from p2pnode.storage.directory import prepare_directory
from tests.support.commands import command
from tests.support.processes import (
    P2PNODE,
    P2PNODE_PLAIN,
    PLAIN,
    descendants,
    environment,
    plain_daemon,
    running,
)
from tests.support.secrecy import FLAGS, nothing_of, started, status
from tests.support.secrecy import alice as alice
from tests.support.waiting import COME_S, wait_for

pytestmark = pytest.mark.realtime

MAKER = Identity(b"a" * 32)


def of_process(pid: int, file: str) -> str:
    return (
        (Path("/proc") / str(pid) / file).read_bytes().replace(b"\0", b" ").decode(errors="replace")
    )


@pytest.mark.long
@pytest.mark.parametrize("way", ["flag", "environment"])
def test_invited_node_never_shows_the_secret(
    alice: dict[str, Any], tmp_path: Path, way: str
) -> None:
    invitation = alice["join"]
    directory = tmp_path / "bob"
    flags, env = (
        (["--join", invitation], {}) if way == "flag" else ([], {"P2PNODE_JOIN": invitation})
    )
    with plain_daemon("--data-dir", directory, *FLAGS, *flags, env=env) as process:
        startup = started(process)
        wait_for(lambda: bool(status(directory).get("peers")), "a link to the one who invited")
        shown = {
            "status": json.dumps(status(directory)),
            "text": command("status", "-v", "--data-dir", directory).stdout,
        }
        for pid, line in {
            process.pid: of_process(process.pid, "cmdline"),
            **descendants(process.pid),
        }.items():
            shown[f"the command line of {pid}"] = line
            if pid != process.pid:
                shown[f"the environment of {pid}"] = of_process(pid, "environ")
        assert ("p2pnode1***" in shown[f"the command line of {process.pid}"]) == (way == "flag")
        process.terminate()
        shown["the log"] = process.communicate(timeout=COME_S)[1]
    assert "is now a member" in shown["the log"]
    assert decode(startup["join"]).peer != decode(invitation).peer, "it is admitted at startup"
    for where, text in shown.items():
        nothing_of(invitation, directory, text, where)
        nothing_of(startup["join"], directory, text, where)


@pytest.mark.long
def test_invitation_is_printed_to_a_terminal_but_not_to_a_log(
    alice: dict[str, Any], tmp_path: Path
) -> None:
    """Containers and services store a daemon's output where many people can read it."""
    mail = tmp_path / "mail.txt"
    directory = tmp_path / "bob"
    mail.write_text(f"Come in:\n\n> {alice['join'][:70]}\n> {alice['join'][70:]}\n")
    flags = ["--data-dir", str(directory), *FLAGS[:-1], "--join", f"@{mail}"]
    with plain_daemon(*flags) as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert re.fullmatch(
            r"`p2pnode invite --data-dir \S+/bob` prints an invitation for others.*\n", line
        ), line
        process.terminate()
        nothing_of(
            alice["join"], directory, "".join(process.communicate(timeout=COME_S)), "the log"
        )
    ours, theirs = pty.openpty()
    words = [*P2PNODE_PLAIN, "run", "--set", "mode=models", *flags]
    with (
        open(ours, "rb") as screen,
        subprocess.Popen(
            words, env=environment(), stdout=theirs, stderr=subprocess.DEVNULL
        ) as process,
    ):
        os.close(theirs)
        line = screen.readline().decode()
        process.kill()
    assert decode(line).swarm == "greenhouse"
    assert line.startswith("p2pnode run --join p2pnode1")


@pytest.mark.parametrize(
    "flags",
    [
        ["run", "{}"],
        ["run", "--shard-index", "{}"],
        ["run", "--jion", "{}"],
        ["run", "--join", "{cut}"],
        ["run", "--join", "{cut}", "{lines}", "--swarm", "other"],
        ["run", "--join", "{lines}", "--swarm", "other"],
        ["run", "—join", "{}", "--open"],
        ["run", "{lines}"],
        ["run", "--shard-index", "{lines}"],
        ["run", "--task", "{lines}"],
        ["run", "--join", "{}", "--open"],
        ["run", "--join", "{}", "--swarm", "other"],
        ["run", "--set", "join={}", "--set", "local_steps={}"],
        ["run", "--set", "{}"],
        ["run", "--set", "{}=1"],
        ["run", "--task", "{}"],
        ["run", "--listen", "{}"],
        ["run", "--config", "{}"],
        ["{}"],
        ["peers", "ban", "{}"],
        ["invite", "--expires", "{}"],
        ["export", "{}/no/such"],
    ],
    ids=" ".join,
)
@pytest.mark.parametrize("debug", ["", "1"])
def test_errors_never_quote_an_invitation(
    tmp_path: Path,
    flags: list[str],
    debug: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    prepare_directory(tmp_path / "alice")
    ring = create_keyring(MAKER, "greenhouse")
    save(tmp_path / "alice", ring)
    text = encode(ring.invite(MAKER, ("/ip4/192.0.2.7/tcp/4001",), int(time.time()) + 3600))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PNODE_DEBUG", debug)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr(TrainerSupervisor, "program", PLAIN)
    monkeypatch.setenv("P2PNODE_MODE", "models")
    forms = {"{}": text, "{cut}": text[:-1], "{lines}": "\n> ".join(textwrap.wrap(text, 20))}
    words = [
        next((word.replace(form, value) for form, value in forms.items() if form in word), word)
        for word in flags
    ]
    monkeypatch.setattr(sys, "argv", ["p2pnode", *words])
    with pytest.raises(SystemExit) as ended:
        main.main()
    printed = "".join(capsys.readouterr())
    assert ended.value.code in (ExitStatus.BAD_INPUT, ExitStatus.NOT_RUNNING), printed
    assert printed
    nothing_of(text, tmp_path / "alice", printed, "the complaint")


def test_a_config_file_with_an_invitation_is_private(tmp_path: Path) -> None:
    encoded = encode(create_keyring(MAKER, "x").invite(MAKER, (), int(time.time()) + 3600))
    config = tmp_path / "bob" / "config.toml"
    # As Windows saves it.
    with running(
        "init", "--data-dir", config.parent, "--join", "-", told=f"\ufeff{encoded}\r\n"
    ) as process:
        assert process.wait(COME_S) == 0
    assert encoded in config.read_text()
    assert config.stat().st_mode & 0o777 == 0o600


def test_command_line_is_hidden_at_startup(tmp_path: Path) -> None:
    """A command that is still waiting for stdin has already hidden its arguments."""
    invitation = encode(create_keyring(MAKER, "x").invite(MAKER, (), int(time.time()) + 3600))
    words = [*P2PNODE, "run", "--data-dir", str(tmp_path), "--join", invitation, "--join", "-"]
    began = time.monotonic()
    with subprocess.Popen(words, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            wait_for(
                lambda: "--join p2pnode1**" in of_process(process.pid, "cmdline"),
                "an overwritten command line",
            )
            print(f"hidden after {time.monotonic() - began:.2f} s")
            assert invitation[8:] not in of_process(process.pid, "cmdline")
            assert str(tmp_path) in of_process(process.pid, "cmdline"), "the rest is still there"
        finally:
            process.kill()


LAUNCHER = """
import subprocess, sys
import p2pnode
from p2pnode.config.invitation import read_join

if sys.argv[-1] == "child":
    print(*read_join(sys.argv[-2].removeprefix("--join=").removeprefix("swarm.join=")))
else:
    print(sys.argv, sys.orig_argv, open("/proc/self/cmdline").read(), file=sys.stderr)
    subprocess.run([sys.executable, *sys.argv, "child"], check=True)
"""


@pytest.mark.parametrize("form", ["{}", "--join={}", "swarm.join={}", "/ip4/127.0.0.1/tcp/1,{}"])
def test_script_passes_an_invitation_on_without_having_it_in_its_arguments(
    tmp_path: Path, form: str
) -> None:
    """Lightning starts the other ranks like this."""
    prepare_directory(tmp_path / "alice")
    ring = create_keyring(MAKER, "greenhouse")
    save(tmp_path / "alice", ring)
    invitation = encode(ring.invite(MAKER, (), int(time.time()) + 3600))
    (tmp_path / "launcher.py").write_text(LAUNCHER)
    result = subprocess.run(
        [sys.executable, tmp_path / "launcher.py", form.format(invitation)],
        env=environment(TMPDIR=str(tmp_path)),
        capture_output=True,
        text=True,
        check=True,
        timeout=COME_S,
    )
    assert invitation in result.stdout.split()
    nothing_of(invitation, tmp_path / "alice", result.stderr, "the arguments")
    assert {path.name for path in tmp_path.iterdir()} == {"alice", "launcher.py"}
