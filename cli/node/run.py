"""`p2pnode init` and `p2pnode run`: create a node, and run its daemon.

`run` prints one line to stdout, with which others can join. Everything else goes to the log on
stderr. The daemon itself is `p2pnode.node.daemon`.
"""

import asyncio
import fcntl
import logging
import os
import shlex
import signal
import stat
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pnode.cli.argv import read_invitations
from p2pnode.cli.node.dashboard import dashboard_process, stop_when_stdin_closes
from p2pnode.cli.node_options import load_config, with_node_flags
from p2pnode.cli.options import AsJson, ConfigFile, Dashboard
from p2pnode.cli.render import Screen
from p2pnode.config.config import DEFAULT_SWARM, DEFAULT_TASK, Config, command
from p2pnode.config.invitation import decode
from p2pnode.config.loading import CONFIG_FILE
from p2pnode.config.template import render_config_file
from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.ipc.processes import JOIN_VARIABLE
from p2pnode.node.reporting.log_handler import StderrHandler, log_to_stderr
from p2pnode.signals import PARENT_SIGNAL, STOP_SIGNALS, ignore
from p2pnode.status.alerts import AlertCode
from p2pnode.status.network import AccessState
from p2pnode.status.node import NodeStatus
from p2pnode.status.reach import invitation_reach, inviter_warning, widest_reach
from p2pnode.storage.directory import peer_id, prepare_directory
from p2pnode.storage.durable import FILE_MODE
from p2pnode.storage.last_start import warn_of_dropped_settings
from p2pnode.storage.lock import InUseError

if TYPE_CHECKING:
    from p2pnode.node.node import Node


log = logging.getLogger("p2pnode.run")

# Environment variables by which `run` finds the data directory.
DIRECTORY_VARIABLES = ("HOME", "XDG_DATA_HOME", "P2PNODE_DATA_DIR")
START_KEYS = (
    "name",
    "pid",
    "peer_id",
    "swarm",
    "run",
    "task",
    "mode",
    "data_dir",
    "addresses",
    "access",
)


def _load_flags(flags: dict[str, Any], file: Path | None, environ: Mapping[str, str]) -> Config:
    sinks = list(flags.pop("track") or ())
    if address := flags.pop("metrics"):
        sinks.append(f"prometheus:{address}")
    flags["join"] = read_invitations(flags["join"])
    config = load_config(flags.pop("sets"), file, environ, **flags)
    return replace(config, metrics=(*config.metrics, *sinks))


@with_node_flags
def init(as_json: AsJson = False, **flags: Any) -> None:
    """Create an identity and a commented config file.

    Takes the settings of `run`, and saves them. An existing key or file is never overwritten.
    """
    from p2pnode.monitoring.sinks.prometheus import parse_address
    from p2pnode.monitoring.sinks.registry import check_sink_name
    from p2pnode.node.startup.trainer_setup import default_trainer_factory
    from p2pnode.storage.upgrade import check_versions

    # Other variables apply to one process, and must not end up in the file.
    environ = {name: os.environ[name] for name in DIRECTORY_VARIABLES if name in os.environ}
    config = _load_flags(flags, None, environ)
    default_trainer_factory(config, config.task)  # It finds the task, the mode and the merge rule.
    for sink in config.metrics:
        name, _, target = sink.partition(":")
        check_sink_name(name)
        if name == "prometheus":
            parse_address(target)
    path = config.data_dir / CONFIG_FILE
    logging.basicConfig(handlers=[StderrHandler()], level=logging.WARNING)
    check_versions(config.data_dir)
    prepare_directory(config.data_dir)
    peer = peer_id(config.data_dir)
    try:
        # It may hold an invitation.
        with open(path, "x", encoding="utf-8", opener=partial(os.open, mode=FILE_MODE)) as file:
            file.write(render_config_file(config))
    except FileExistsError:
        raise ConfigError(
            f"{path} already exists",
            "edit it",
            "remove it and run init again",
            code=ErrorCode.ALREADY_EXISTS,
            subject=str(path),
        ) from None
    except OSError as error:
        raise ConfigError(
            f"{path} can't be written ({error.strerror})",
            "choose another --data-dir",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(path),
        ) from None
    message = f"edit the config, then start the node with {command('run', config.data_dir)}"
    document = {"peer_id": peer, "data_dir": str(config.data_dir), "config": str(path)}
    Screen(as_json).answer(document, f"peer id  {peer}\nconfig   {path}", message)


@with_node_flags
def run(
    config: ConfigFile = None,
    dashboard: Dashboard = None,
    as_json: AsJson = False,
    until_stdin_closes: Annotated[bool, typer.Option("--until-stdin-closes", hidden=True)] = False,
    **flags: Any,
) -> None:
    """Run a node as a daemon.

    Without an invitation or the keys of an earlier start, the node creates a swarm. On a terminal,
    it prints a join command to share, which is valid for 7 days. If no peer is reachable, it starts
    anyway and keeps trying.

    Ctrl-C, SIGTERM and `p2pnode stop` save the model and stop the node. Run the same command again
    to resume. Flags apply to one start; put permanent settings in the config file.
    """
    settings = _load_flags(flags, config, os.environ)
    os.environ.pop(JOIN_VARIABLE, None)  # A tracker's process must not inherit it.
    signal.signal(PARENT_SIGNAL, signal.default_int_handler)
    if until_stdin_closes:
        stop_when_stdin_closes()
    log_to_stderr(settings.log_level)
    warn_of_dropped_settings(settings)
    # Ctrl-C raises while the daemon loads, and if it is pressed again while the daemon stops.
    with suppress(KeyboardInterrupt):
        _serve(settings, Screen(as_json), dashboard=dashboard)
    ignore((*STOP_SIGNALS, PARENT_SIGNAL))  # Nothing is left to stop.


def _serve(settings: Config, screen: Screen, *, dashboard: str | None) -> None:
    from p2pnode.node.daemon import run_daemon

    with dashboard_process(settings.data_dir, dashboard) as show:

        def ready(node: Node) -> None:
            _try_to_announce(node, screen)
            show()

        try:
            asyncio.run(run_daemon(settings, ready))
        except InUseError as error:
            if error.is_other_job:
                raise
            stop = command("stop", settings.data_dir)
            hint = f"stop that node with {stop}"
            raise ConfigError(str(error), hint, code=error.code, subject=error.subject) from None


def _try_to_announce(node: Node, screen: Screen) -> None:
    """Print how to join. A full disk or a closed pipe behind stdout must not stop the node."""
    try:
        _announce(node, screen)
    except OSError as error:
        hint = f"run {command('invite', node.config.data_dir)} instead"
        log.warning("%s", with_hints(f"cannot print the join command ({error})", hint))
        # Otherwise Python retries the write when it exits.
        os.dup2(os.open(os.devnull, os.O_WRONLY), screen.stdout.fileno())


def _announce(node: Node, screen: Screen) -> None:
    """Print how to join.

    Logs have many readers, so an invitation is printed only to a terminal, with `--json`, or to a
    dedicated file (`p2pnode run > join.txt`).
    """
    status = node.status()
    is_open = status.access is AccessState.OPEN
    join = status.join if is_open else node.admission.invitation
    invitation = decode(join) if join and not is_open else None
    reach = invitation_reach(invitation) if invitation else widest_reach(status.addresses)
    # A guest passes on the invitation that it received, and is warned only if its dials fail.
    warning = inviter_warning(invitation) if invitation and status.joining is None else None
    if screen.as_json:
        start = {key: getattr(status, key) for key in START_KEYS}
        alerts = (str(alert) for alert in status.alerts if alert.code is AlertCode.NOT_ADMITTED)
        screen.document({**start, "join": join, "reach": reach, "warning": next(alerts, warning)})
    elif is_open:
        screen.text(f"p2pnode run{_task_flag(status)} {_open_swarm_flags(status)} --join {join}")
    elif join is not None and (
        screen.stdout.isatty() or _is_dedicated_file(screen.stdout.fileno())
    ):
        screen.text(f"p2pnode run{_task_flag(status)} --join {join}")
        if warning:
            log.log(logging.INFO if reach.is_private_network else logging.WARNING, "%s", warning)
    elif join is not None or status.joining is not None:
        when = "" if status.joining is None else ", once a member has admitted this node"
        screen.text(
            f"{command('invite', node.config.data_dir)} prints an invitation for others{when}"
        )


def _task_flag(status: NodeStatus) -> str:
    """A guest has the task's file in its own working directory, if anywhere."""
    if status.task == DEFAULT_TASK:
        return ""
    return f" --task {shlex.quote(status.task.removeprefix(f'{Path.cwd()}{os.sep}'))}"


def _open_swarm_flags(status: NodeStatus) -> str:
    """Members of an open swarm meet only if they name the same swarm and the same run."""
    from p2pnode.storage.runs import read_run

    flags = ["--open"]
    if status.swarm != DEFAULT_SWARM:
        flags += ["--swarm", status.swarm]
    if run_name := read_run(Path(status.run_dir)).name:
        flags += ["--run", run_name]
    return shlex.join(flags)


def _is_dedicated_file(fd: int) -> bool:
    """Return True if `fd` is a regular file that is neither appended to nor shared with stderr."""
    file_stat = os.fstat(fd)
    is_appended = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND
    return (
        stat.S_ISREG(file_stat.st_mode)
        and not is_appended
        and not os.path.samestat(file_stat, os.fstat(2))
    )
