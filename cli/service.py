"""`p2pnode service install | remove`: a daemon that systemd starts with the machine.

Owns the unit file: `p2pnode.service` beside this module, with the paths of this installation. Never
touches the data directory, and sets nothing of the node: its task and its swarm are in its config
file, which `p2pnode init` writes.
"""

from __future__ import annotations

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
from p2pnode.errors import ConfigError

UNIT = "p2pnode.service"
SYSTEM_UNITS = Path("/etc/systemd/system")
# `StateDirectory` in the unit: systemd gives it to the service's user.
SYSTEM_DATA = Path("/var/lib/p2pnode")
BOOTED = Path("/run/systemd/system")  # is there when systemd runs this machine (sd_booted(3))
_MACHINE_ONLY = re.compile(r"# --- only for the whole machine.*?# --- end\n", re.DOTALL)

ForUser = Annotated[
    bool,
    typer.Option("--user", help="A service of yours instead of the machine's; it needs no root."),
]

group = typer.Typer(
    no_args_is_help=True,
    rich_markup_mode=None,
    help="Have systemd run the daemon, from the start of the machine.",
)


@group.command()
def install(user: ForUser = False, data_dir: DataDir = None, as_json: AsJson = False) -> None:
    """Write the unit file, and start the service.

    The machine's service runs as a user without rights and keeps its data in /var/lib/p2pnode. Run
    `p2pnode init` on that directory first, unless the defaults will do.
    """
    if sys.platform != "linux":
        raise ConfigError(
            "services need Linux with systemd; on macOS, have launchd start `p2pnode run`"
        )
    if not user and data_dir not in (None, SYSTEM_DATA):
        raise ConfigError(
            f"the machine's service keeps its data in {SYSTEM_DATA}; move the directory there, or "
            "use --user"
        )
    directory = data_directory(data_dir).absolute() if user else SYSTEM_DATA
    path = _units(user) / UNIT
    if not user:
        _check_readable_for_all(
            Path(__file__).resolve().parent, Path(sys.prefix), Path(sys.base_prefix)
        )
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(unit_text(Path(sys.executable), directory, user=user), "utf-8")
    except OSError as error:
        raise ConfigError(
            f"{path} can't be written ({error.strerror}); run this as root, or with --user"
        ) from None
    started = _systemctl(user, ["daemon-reload"], ["enable", UNIT], ["restart", UNIT])
    journal = f"journalctl {'--user ' if user else ''}-u p2pnode"
    runs = f"the daemon runs; {command('status', directory)} tells of it, `{journal}` shows its log"
    told = [
        f"wrote {path}",
        runs
        if started
        else "systemd doesn't run here; where it does, the service starts with the machine",
    ]
    told += (
        ["it ends when you log out, unless you run `loginctl enable-linger` once"] if user else []
    )
    Screen(as_json).answer(
        {"unit": str(path), "data_dir": str(directory), "started": started}, message="\n".join(told)
    )


@group.command()
def remove(user: ForUser = False, as_json: AsJson = False) -> None:
    """Stop the service and remove its unit file. The data directory stays."""
    path = _units(user) / UNIT
    if not path.exists():
        raise ConfigError(f"there is no {path}; look {'without' if user else 'with'} --user")
    _systemctl(user, ["disable", "--now", UNIT])
    try:
        path.unlink()
    except OSError as error:
        raise ConfigError(f"{path} can't be removed ({error.strerror}); run this as root") from None
    _systemctl(user, ["daemon-reload"])
    Screen(as_json).answer(
        {"removed": str(path)}, message=f"removed {path}; the node's data directory stays"
    )


def unit_text(python: Path, directory: Path, *, user: bool) -> str:
    """Return the unit file of a daemon that `python` runs on the data directory `directory`."""
    text = Path(__file__).with_name(UNIT).read_text("utf-8")
    start = f"ExecStart={_quoted(python)} -m p2pnode run --data-dir {_quoted(directory)}\n"
    text = re.sub(r"ExecStart=.*\n", lambda _: start, text)
    return (
        _MACHINE_ONLY.sub("", text).replace("multi-user.target", "default.target") if user else text
    )


def _quoted(path: Path) -> str:
    """Quote a path as one word of a command line in a unit file (systemd.service(5), "Command
    lines").
    """
    text = str(path).replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return text if re.fullmatch(r"[\w./%$+-]+", text) else f'"{text}"'


def _units(user: bool) -> Path:
    return Path("~/.config/systemd/user").expanduser() if user else SYSTEM_UNITS


def _check_readable_for_all(*places: Path) -> None:
    """Raise ConfigError when the service's user couldn't even start Python."""
    for place in places:
        for directory in (place, *place.parents):
            if not directory.stat().st_mode & stat.S_IXOTH:
                raise ConfigError(
                    f"the service would need {place}, and its user may not look into {directory}; "
                    "install p2pnode and its Python in a directory that is open to all, such as "
                    "/opt/p2pnode, or use --user"
                )


def _systemctl(user: bool, *calls: list[str]) -> bool:
    """Call `systemctl` with each of `calls`; return False where systemd doesn't run.

    Ends the command when a call fails.
    """
    if not BOOTED.is_dir():
        return False
    for words in calls:
        whole = ["systemctl", *(["--user"] if user else []), *words]
        if subprocess.run(whole).returncode:  # systemctl has printed the reason
            print(f"p2pnode: `{' '.join(whole)}` failed", file=sys.stderr)
            raise typer.Exit(ExitStatus.FAILED)
    return True
