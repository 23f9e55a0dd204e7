"""`p2pnode init`, `run` and `renew`: create a node, run its daemon, and found its swarm again.

Owns the flags of a daemon's start, its log on stderr and the address it prints. The daemon itself
is `p2pnode.node.daemon`. Never prints a second answer: after the address everything is log.

Flags hold for one run only: without `--shard-count` a node learns from all data, and without
`--data-cap` it may use up a metered line. So settings of the last run that are missing in this one
are logged before anything is sent. Logging never waits: a pipe that nobody reads, or a terminal
after Ctrl-S, would stop the whole node.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import shlex
import signal
import socket
import stat
import threading
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.argv import read_invitations
from p2pnode.cli.dashboard import page_beside, stop_when_stdin_closes
from p2pnode.cli.last_run import (
    dropped_settings,
    save_run_settings,
)
from p2pnode.cli.log_handler import StderrHandler
from p2pnode.cli.node_options import (
    DataCap,
    Join,
    Listen,
    MaxDownload,
    MaxUpload,
    MetricsAddress,
    ModeOption,
    Name,
    Open,
    Relay,
    Sets,
    ShardCount,
    ShardIndex,
    Swarm,
    TaskName,
    Track,
    Via,
    load_config,
)
from p2pnode.cli.options import AsJson, ConfigFile, Dashboard, DataDir
from p2pnode.cli.render import Screen
from p2pnode.cli.renew_invitations import RENEWED_FILE, invite_members
from p2pnode.config.config import DEFAULT_SWARM, command
from p2pnode.config.loading import CONFIG_FILE
from p2pnode.config.template import render_config_file
from p2pnode.errors import ConfigError
from p2pnode.network.status import AccessState
from p2pnode.storage.directory import peer_id, prepare_directory
from p2pnode.storage.durable import FILE_MODE

if TYPE_CHECKING:
    from p2pnode.node.node import Node


log = logging.getLogger("p2pnode.run")

# Environment variables by which `run` finds the data directory.
DIRECTORY_VARIABLES = ("HOME", "XDG_DATA_HOME", "P2PNODE_DATA_DIR")
START_KEYS = ("name", "pid", "peer_id", "swarm", "task", "mode", "data_dir", "addresses", "access")


def init(
    data_dir: DataDir = None,
    swarm: Swarm = None,
    name: Name = None,
    task: TaskName = None,
    mode: ModeOption = None,
    join: Join = None,
    sets: Sets = None,
    as_json: AsJson = False,
) -> None:
    """Create an identity and a commented config file.

    Flags given here go into the file. An existing key or file is never overwritten.
    """
    where = {name: os.environ[name] for name in DIRECTORY_VARIABLES if name in os.environ}
    config = load_config(
        sets,
        None,
        where,
        data_dir=data_dir,
        swarm=swarm,
        name=name,
        task=task,
        mode=mode,
        join=read_invitations(join),
    )  # other variables hold for a process, not for the file
    path = config.data_dir / CONFIG_FILE
    prepare_directory(config.data_dir)
    peer = peer_id(config.data_dir)
    try:
        # It may hold an invitation.
        with open(path, "x", encoding="utf-8", opener=partial(os.open, mode=FILE_MODE)) as file:
            file.write(render_config_file(config))
    except FileExistsError:
        raise ConfigError(
            f"{path} is there already; edit it, or remove it and run init again"
        ) from None
    except OSError as error:
        raise ConfigError(
            f"{path} can't be written ({error.strerror}); choose another --data-dir"
        ) from None
    message = f"edit the config, then start the node with {command('run', config.data_dir)}"
    document = {"peer_id": peer, "data_dir": str(config.data_dir), "config": str(path)}
    Screen(as_json).answer(document, f"peer id  {peer}\nconfig   {path}", message)


def run(
    data_dir: DataDir = None,
    config: ConfigFile = None,
    join: Join = None,
    open_: Open = None,
    task: TaskName = None,
    mode: ModeOption = None,
    swarm: Swarm = None,
    name: Name = None,
    listen: Listen = None,
    via: Via = None,
    relay: Relay = None,
    max_upload: MaxUpload = None,
    max_download: MaxDownload = None,
    data_cap: DataCap = None,
    shard_index: ShardIndex = None,
    shard_count: ShardCount = None,
    track: Track = None,
    metrics: MetricsAddress = None,
    sets: Sets = None,
    dashboard: Dashboard = None,
    as_json: AsJson = False,
    until_stdin_closes: Annotated[bool, typer.Option("--until-stdin-closes", hidden=True)] = False,
    loop_fd: Annotated[int | None, typer.Option("--loop-fd", hidden=True)] = None,
) -> None:
    """Run the daemon. On a terminal it prints one line by which others join it, valid for 7 days.

    Without an invitation or the keys of an earlier run, the node creates a swarm. It starts even
    when no peer is reachable, and keeps trying. Ctrl-C, SIGTERM or `p2pnode stop` stop it cleanly
    and save its model; the next run, with the same flags, continues.
    """
    config_of_run = load_config(
        sets,
        config,
        data_dir=data_dir,
        join=read_invitations(join),
        open=open_,
        task=task,
        mode=mode,
        swarm=swarm,
        name=name,
        listen=listen,
        via=via,
        relay=relay,
        shard_index=shard_index,
        shard_count=shard_count,
        max_upload=max_upload,
        max_download=max_download,
        data_cap=data_cap,
    )
    sinks = (*(track or ()), *([f"prometheus:{metrics}"] if metrics else []))
    settings = replace(config_of_run, metrics=(*config_of_run.metrics, *sinks))
    os.environ.pop("P2PNODE_JOIN", None)  # the training process needs no invitation
    if until_stdin_closes:
        stop_when_stdin_closes()
    logging.basicConfig(handlers=[StderrHandler()], level=logging.WARNING)
    logging.getLogger("p2pnode").setLevel(settings.log_level.upper())
    if lines := dropped_settings(settings):
        log.warning(
            "the last run here was told %s, this one isn't; say it again, or write it into %s",
            ", ".join(lines),
            settings.data_dir / CONFIG_FILE,
        )
    try:
        from p2pnode.node.daemon import run_daemon
        from p2pnode.training.attached import AttachedLoop

        trainer = (
            None if loop_fd is None else partial(AttachedLoop, loop=socket.socket(fileno=loop_fd))
        )
        with page_beside(settings.data_dir, dashboard) as show:

            def ready(node: Node) -> None:
                # With the flags as given: the data directory keeps what the swarm settles later.
                save_run_settings(settings)
                _try_to_announce(node, Screen(as_json))
                if (settings.data_dir / RENEWED_FILE).exists():
                    threading.Thread(target=invite_members, args=(node,), daemon=True).start()
                show()

            asyncio.run(run_daemon(settings, ready, trainer=trainer))
    except KeyboardInterrupt:  # stopped while loading, or a second time while stopping
        pass
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # nothing is left that could be stopped


def _try_to_announce(node: Node, screen: Screen) -> None:
    """Print how others join.

    A full disk behind stdout, or a reader that has left, must not stop the node.
    """
    try:
        _announce(node, screen)
    except OSError as error:
        log.warning(
            "how to join can't be printed (%s); %s says it too",
            error,
            command("invite", node.config.data_dir),
        )
        # Else Python tries again when it exits.
        os.dup2(os.open(os.devnull, os.O_WRONLY), screen.stdout.fileno())


def _announce(node: Node, screen: Screen) -> None:
    """Print how others join, the only answer of `run`.

    Logs have many readers, so an invitation needs a terminal, `--json`, or a file of its own
    (`p2pnode run > join.txt`).
    """
    status = node.status()
    is_open = status.access is AccessState.OPEN
    join = status.join if is_open else node.admission.invitation
    if screen.as_json:
        screen.document({**{key: getattr(status, key) for key in START_KEYS}, "join": join})
    elif is_open:
        swarm = (
            ""
            if node.config.swarm == DEFAULT_SWARM
            else f"--swarm {shlex.quote(node.config.swarm)} "
        )
        screen.text(f"p2pnode run --open {swarm}--join {join}")
    elif join is not None and (screen.stdout.isatty() or _is_own_file(screen.stdout.fileno())):
        screen.text(f"p2pnode run --join {join}")
    else:
        when = "" if join else ", once a member has admitted this node"
        screen.text(
            f"{command('invite', node.config.data_dir)} prints an invitation for others{when}"
        )


def _is_own_file(fd: int) -> bool:
    """Return True if `fd` is a file that was opened again, and isn't the log.

    Containers and services have pipes, or one file.
    """
    found = os.fstat(fd)
    is_appended = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND
    return (
        stat.S_ISREG(found.st_mode) and not is_appended and not os.path.samestat(found, os.fstat(2))
    )
