"""`p2pnode service install | remove`: let systemd start the daemon at boot.

The unit file is `p2pnode.service` from this directory, with the paths of this installation. The
commands never touch the data directory. The node's settings come from its config file.
"""

from __future__ import annotations

import grp
import re
import stat
import subprocess
import sys
from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli.options import AsJson, DataDir
from p2pnode.cli.render import ExitStatus, Screen
from p2pnode.config.config import command
from p2pnode.config.loading import data_directory
from p2pnode.errors import ConfigError, ErrorCode

UNIT = "p2pnode.service"
SYSTEM_UNITS = Path("/etc/systemd/system")
# `StateDirectory` in the unit: systemd gives it to the service's user.
SYSTEM_DATA = Path("/var/lib/p2pnode")
BOOTED = Path("/run/systemd/system")  # Exists if systemd is running; see sd_booted(3).
_MACHINE_ONLY = re.compile(r"# --- only for the whole machine.*?# --- end\n", re.DOTALL)

ForUser = Annotated[
    bool,
    typer.Option("--user", help="Use a per-user service, which does not need root."),
]

group = typer.Typer(
    no_args_is_help=True,
    rich_markup_mode=None,
    help="Install or remove a systemd service for the daemon.",
)


@group.command()
def install(user: ForUser = False, data_dir: DataDir = None, as_json: AsJson = False) -> None:
    """Install and start the systemd service.

    The system service starts at boot, runs as an unprivileged user, and keeps its data in
    /var/lib/p2pnode. To change its settings, run `p2pnode init` on that directory first.
    """
    if sys.platform != "linux":
        raise ConfigError(
            "services need Linux with systemd; on macOS, have launchd start `p2pnode run`",
            code=ErrorCode.UNSUPPORTED_PLATFORM,
        )
    if not user and data_dir not in (None, SYSTEM_DATA):
        raise ConfigError(
            f"the system service keeps its data in {SYSTEM_DATA}; move the directory there, or "
            "use --user",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="--data-dir",
        )
    directory = data_directory(data_dir).absolute() if user else SYSTEM_DATA
    path = _unit_directory(user) / UNIT
    if not user:
        _check_readable_for_all(
            Path(__file__).resolve().parent, Path(sys.prefix), Path(sys.base_prefix)
        )
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(unit_text(Path(sys.executable), directory, user=user), "utf-8")
    except OSError as error:
        raise ConfigError(
            f"{path} can't be written ({error.strerror}); run this as root, or with --user",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(path),
        ) from None
    started = _systemctl(user, ["daemon-reload"], ["enable", UNIT], ["restart", UNIT])
    journal = f"journalctl {'--user ' if user else ''}-u p2pnode"
    lines = [f"wrote {path}"]
    if started:
        status = command("status", directory)
        lines.append(f"the daemon runs; {status} shows its status, `{journal}` shows its log")
    else:
        lines.append("systemd is not running, so the service was not started")
    if user:
        lines.append("it stops when you log out, unless you run `loginctl enable-linger` once")
    Screen(as_json).answer(
        {"unit": str(path), "data_dir": str(directory), "started": started},
        message="\n".join(lines),
    )


@group.command()
def remove(user: ForUser = False, as_json: AsJson = False) -> None:
    """Stop the service and remove its unit file. The data directory is kept."""
    path = _unit_directory(user) / UNIT
    if not path.exists():
        raise ConfigError(
            f"{path} does not exist; try {'without' if user else 'with'} --user",
            code=ErrorCode.SERVICE_NOT_INSTALLED,
        )
    _systemctl(user, ["disable", "--now", UNIT])
    try:
        path.unlink()
    except OSError as error:
        raise ConfigError(
            f"{path} can't be removed ({error.strerror}); run this as root",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(path),
        ) from None
    _systemctl(user, ["daemon-reload"])
    Screen(as_json).answer(
        {"removed": str(path)}, message=f"removed {path}; the node's data directory was kept"
    )


def unit_text(python: Path, directory: Path, *, user: bool) -> str:
    """Return the unit file of a daemon that `python` runs on the data directory `directory`."""
    text = Path(__file__).with_name(UNIT).read_text("utf-8")
    start = f"ExecStart={_quoted(python)} -m p2pnode run --data-dir {_quoted(directory)}\n"
    text = re.sub(r"ExecStart=.*\n", lambda _: start, text)
    text = re.sub(r"(?<=SupplementaryGroups=).*", _existing_groups, text)
    if user:
        text = _MACHINE_ONLY.sub("", text).replace("multi-user.target", "default.target")
    return text


def _existing_groups(names: re.Match[str]) -> str:
    """Drop the groups that this machine lacks, with which systemd would not start the service."""
    existing = {entry.gr_name for entry in grp.getgrall()}
    return " ".join(name for name in names[0].split() if name in existing)


def _quoted(path: Path) -> str:
    """Quote a path for a command line in a unit file; see "Command lines" in systemd.service(5)."""
    text = str(path).replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return text if re.fullmatch(r"[\w./%$+-]+", text) else f'"{text}"'


def _unit_directory(user: bool) -> Path:
    return Path("~/.config/systemd/user").expanduser() if user else SYSTEM_UNITS


def _check_readable_for_all(*paths: Path) -> None:
    """Raise ConfigError when the service's user couldn't even start Python."""
    for path in paths:
        for directory in (path, *path.parents):
            if not directory.stat().st_mode & stat.S_IXOTH:
                raise ConfigError(
                    f"the service would need {path}, and its user cannot access {directory}; "
                    "install p2pnode and its Python in a world-readable directory, such as "
                    "/opt/p2pnode, or use --user",
                    code=ErrorCode.UNREADABLE_FILE,
                    subject=str(directory),
                )


def _systemctl(user: bool, *calls: list[str]) -> bool:
    """Run each of `calls`, and exit if one fails. Return False if systemd is not running."""
    if not BOOTED.is_dir():
        return False
    systemctl = ["systemctl", "--user"] if user else ["systemctl"]
    for arguments in calls:
        argv = [*systemctl, *arguments]
        if subprocess.run(argv).returncode:  # systemctl has printed the reason.
            print(f"p2pnode: `{' '.join(argv)}` failed", file=sys.stderr)
            raise typer.Exit(ExitStatus.FAILED)
    return True
