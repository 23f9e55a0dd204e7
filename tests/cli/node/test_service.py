"""Files for administrators: the unit that `p2pnode service` writes, and the command lines in
deploy/.

Neither systemd nor containers run where these tests do. systemd's own checker reads the unit where
it is installed, and a program in the place of `systemctl` records its arguments.

After a change in deploy/, try both by hand. On Debian this boots systemd in a directory:

    apt-get install debootstrap systemd-container buildah
    packages=systemd-sysv,dbus,python3-venv,python3-pip
    debootstrap --variant=minbase --include=$packages stable /tmp/box
    systemd-nspawn -D /tmp/box passwd -d root
    systemd-nspawn -D /tmp/box --boot --register=no --keep-unit  # Log in as root; then poweroff.

Run the commands of docs/how-to/deployment.md in there. `buildah bud --isolation chroot -f
deploy/Containerfile .` builds the image without a daemon, and `buildah run --isolation chroot` runs
it.
"""

from __future__ import annotations

import grp
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import typer

from p2pnode.cli import commands
from p2pnode.cli.node import service
from p2pnode.cli.render import ExitStatus
from p2pnode.errors import ErrorCode
from tests.support.commands import command
from tests.support.errors import printed_code
from tests.support.processes import ROOT


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """A home directory for user units."""
    (tmp_path / "home").mkdir()
    return tmp_path / "home"


@pytest.fixture
def systemctl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulate a machine that runs systemd.

    The file records the arguments of each call. A call with `restart` fails while `fails` exists.
    """
    calls = tmp_path / "calls"
    program = tmp_path / "bin" / "systemctl"
    program.parent.mkdir()
    program.write_text(
        "#!/bin/sh\n"
        f'echo "$@" >> {calls}\n'
        f'case "$*" in *restart*) test ! -e {tmp_path}/fails;; esac\n'
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{program.parent}:/usr/bin:/bin")
    monkeypatch.setattr(service, "BOOTED", tmp_path)
    return calls


def test_a_service_is_installed_started_and_removed(home: Path, systemctl: Path) -> None:
    directory = home / "my node"
    done = command(
        "service", "install", "--user", "--data-dir", directory, "--json", HOME=str(home)
    )
    unit = home / ".config/systemd/user" / service.UNIT
    assert (done.returncode, json.loads(done.stdout)) == (
        0,
        {"unit": str(unit), "data_dir": str(directory), "started": True},
    )
    text = unit.read_text()
    assert f'ExecStart={sys.executable} -m p2pnode run --data-dir "{directory}"\n' in text
    assert "DynamicUser" not in text, "a user's service is that user's"
    assert command("service", "remove", "--user", HOME=str(home)).returncode == 0
    assert not unit.exists()
    words = [
        "daemon-reload",
        "enable p2pnode.service",
        "restart p2pnode.service",
        "disable --now p2pnode.service",
        "daemon-reload",
    ]
    assert systemctl.read_text().splitlines() == [f"--user {call}" for call in words]
    again = command("service", "remove", "--user", HOME=str(home))
    assert again.returncode == ExitStatus.BAD_INPUT
    assert printed_code(again.stderr) is ErrorCode.SERVICE_NOT_INSTALLED


def test_fails_if_service_does_not_start(home: Path, systemctl: Path) -> None:
    (systemctl.parent / "fails").touch()
    done = command("service", "install", "--user", "--data-dir", home, HOME=str(home))
    assert (done.returncode, "restart p2pnode.service` failed" in done.stderr) == (
        ExitStatus.FAILED,
        True,
    )


def test_system_service_requires_world_readable_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "SYSTEM_UNITS", tmp_path)
    (tmp_path / "closed" / "venv").mkdir(parents=True)
    (tmp_path / "closed").chmod(0o700)
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "closed" / "venv"))
    done = command("service", "install")
    assert done.returncode == ExitStatus.BAD_INPUT
    assert printed_code(done.stderr) is ErrorCode.UNREADABLE_FILE
    assert str(tmp_path / "closed") in done.stderr
    assert not (tmp_path / service.UNIT).exists()
    assert command("service", "install", "--data-dir", tmp_path).returncode == ExitStatus.BAD_INPUT


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd isn't installed here")
@pytest.mark.parametrize("directory", ["/var/lib/p2pnode", '/srv/100 % "mine"/$HOME'])
def test_unit_passes_systemd_verification(tmp_path: Path, directory: str) -> None:
    path = tmp_path / service.UNIT
    path.write_text(service.unit_text(Path("/bin/sh"), Path(directory), user=False))
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", path], capture_output=True, text=True
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd isn't installed here")
def test_relay_unit_passes_systemd_verification(tmp_path: Path) -> None:
    path = tmp_path / "p2pnode-relay.service"
    text = (ROOT / "deploy" / path.name).read_text()
    path.write_text(text.replace("/opt/p2pnode/bin/python", "/bin/sh"))
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", path], capture_output=True, text=True
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("user", [False, True])
@pytest.mark.parametrize("groups", [["video", "render"], ["video"], []])
def test_unit_leaves_gpus_accessible(
    monkeypatch: pytest.MonkeyPatch, groups: list[str], user: bool
) -> None:
    entries = [grp.struct_group((name, "x", 1, [])) for name in ["root", *groups]]
    monkeypatch.setattr(grp, "getgrall", lambda: entries)
    text = service.unit_text(Path("/bin/sh"), service.SYSTEM_DATA, user=user)
    settings = dict(re.findall(r"^(\w+)=(.*)", text, re.MULTILINE))
    assert not settings.keys() & {"ProtectClock", "PrivateDevices", "DeviceAllow", "DevicePolicy"}
    assert settings.get("SupplementaryGroups") == (None if user else " ".join(groups))
    assert settings["ExecStartPre"].startswith("-+"), "outside the sandbox, and optional"


def _command_lines() -> list[list[str]]:
    """Return the `p2pnode` command lines in deploy/."""
    unit = re.findall(
        r"^ExecStart=\S+ -m p2pnode (.*)",
        "".join(path.read_text() for path in ROOT.glob("deploy/*.service")),
        re.MULTILINE,
    )
    image = re.findall(
        r"^(?:HEALTHCHECK.*)?CMD (\[.*\])",
        (ROOT / "deploy/Containerfile").read_text(),
        re.MULTILINE,
    )
    swarm = re.findall(
        r"^ +command: (\[.*\])", (ROOT / "deploy/compose.yaml").read_text(), re.MULTILINE
    )
    lists = [json.loads(text) for text in (*image, *swarm)]
    return [line.removesuffix("$RELAY_FLAGS").split() for line in unit] + [
        words[1:] if words[0] == "p2pnode" else words for words in lists
    ]


def test_deploy_files_use_valid_command_lines() -> None:
    lines = _command_lines()
    assert len(lines) == 7, "two units, health check, image, and three nodes"
    verb: Any = typer.main.get_command(commands.application())
    for name, *flags in lines:
        verb.commands[name].make_context(name, list(flags))  # raises for an unknown flag
