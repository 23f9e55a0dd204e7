"""The systemd units and the command lines in deploy/.

Neither systemd nor containers run where these tests do. systemd's own checker reads the units where
it is installed.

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

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import typer

from p2pnode.cli import commands
from tests.support.processes import ROOT

UNITS = sorted(path.name for path in ROOT.glob("deploy/*.service"))


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd isn't installed here")
@pytest.mark.parametrize("name", UNITS)
def test_unit_passes_systemd_verification(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    text = (ROOT / "deploy" / name).read_text()
    path.write_text(re.sub(r"^ExecStart=\S+", "ExecStart=/bin/sh", text, flags=re.MULTILINE))
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", path], capture_output=True, text=True
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(
    ("name", "groups"), [("p2pnode.service", "video render"), ("p2pnode-user.service", None)]
)
def test_unit_leaves_gpus_accessible(name: str, groups: str | None) -> None:
    text = (ROOT / "deploy" / name).read_text()
    settings = dict(re.findall(r"^(\w+)=(.*)", text, re.MULTILINE))
    assert not settings.keys() & {"ProtectClock", "PrivateDevices", "DeviceAllow", "DevicePolicy"}
    assert settings.get("SupplementaryGroups") == groups
    assert settings["ExecStartPre"].startswith("-+"), "outside the sandbox, and optional"


def test_unit_lets_compiled_kernels_load_from_its_home() -> None:
    text = (ROOT / "deploy/p2pnode.service").read_text()
    settings = dict(re.findall(r"^(\w+)=(.*)", text, re.MULTILINE))
    assert settings["Environment"] == f"HOME=/var/lib/{settings['StateDirectory']}"
    assert settings["ExecPaths"] == f"-/var/lib/private/{settings['StateDirectory']}"


def _command_lines() -> list[list[str]]:
    """Return the `p2pnode` command lines in deploy/."""
    unit = re.findall(
        r"^ExecStart=(?:\S+ -m )?p2pnode (.*)",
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
    assert len(lines) == 8, "three units, health check, image, and three nodes"
    verb: Any = typer.main.get_command(commands.application())
    for name, *flags in lines:
        verb.commands[name].make_context(name, list(flags))  # raises for an unknown flag
