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
import json
import logging
import os
import queue
import shlex
import signal
import socket
import stat
import threading
import time
import tomllib
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, get_type_hints

import typer

from p2pnode.cli.argv import read_invitations
from p2pnode.cli.control import peer_called, request
from p2pnode.cli.dashboard import page_beside, stop_when_stdin_closes
from p2pnode.cli.options import AsJson, ConfigFile, Dashboard, DataDir
from p2pnode.cli.render import Document, Screen, counted
from p2pnode.config.config import DEFAULT_SWARM, Config, check_peer, command, key_of
from p2pnode.config.invitation import AUTO, OPEN, USES_MAX
from p2pnode.config.loading import (
    CONFIG_FILE,
    commented_toml,
    data_directory,
    load,
    parse,
    toml_value,
)
from p2pnode.errors import ConfigError, NotRunning, redact
from p2pnode.monitoring.client import ask
from p2pnode.storage.directory import BUDGET_FILE, HANDED_ON_FILE, peer_id, prepare_directory
from p2pnode.storage.durable import FILE_MODE, write_whole

if TYPE_CHECKING:
    from p2pnode.node.node import Node


log = logging.getLogger("p2pnode.run")

# Environment variables by which `run` finds the data directory.
DIRECTORY_VARIABLES = ("HOME", "XDG_DATA_HOME", "P2PNODE_DATA_DIR")
START_KEYS = ("name", "pid", "peer_id", "swarm", "task", "mode", "data_dir", "addresses", "access")


Sets = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Any key of the config file; may be repeated."),
]
Swarm = Annotated[str | None, typer.Option(help="Name of the swarm; nodes of others are refused.")]
Name = Annotated[str | None, typer.Option(help="What people call this node.")]
TaskName = Annotated[
    str | None,
    typer.Option(
        "--task",
        help=(
            "digits, fashion-mnist, mnist, sentiment, or yours: module:function, path.py:function."
        ),
    ),
]
ModeOption = Annotated[
    str | None,
    typer.Option(
        help=(
            "What nodes exchange: auto (what the invitation says), models, sparse updates, "
            "scalars (a byte a gradient) or modest (models; a few nodes train at a time)."
        )
    ),
]
Join = Annotated[
    list[str] | None,
    typer.Option(
        metavar="INVITATION",
        help=(
            "An invitation, as a member's `p2pnode invite` prints it and mail or chat may have "
            "changed it, or a member's multiaddr; may be repeated. @FILE reads it from a file, - "
            "from stdin: so it isn't in the list of processes."
        ),
    ),
]
Open = Annotated[
    bool | None,
    typer.Option("--open", help="Admit all nodes that know the swarm's name and train its model."),
]
MaxUpload = Annotated[
    str | None, typer.Option(metavar="SIZE", help="Most that is sent in a second, such as 200 kB.")
]
MaxDownload = Annotated[
    str | None,
    typer.Option(metavar="SIZE", help="Most that is received in a second, such as 1.5 MB."),
]
DataCap = Annotated[
    str | None,
    typer.Option(
        metavar="SIZE", help="Most that is sent and received in a day (UTC), such as 2 GB."
    ),
]
Relay = Annotated[
    bool | None,
    typer.Option(
        "--relay",
        help="Serve as a public relay: forward connections, answer lookups, dial back.",
    ),
]
Via = Annotated[
    list[str] | None,
    typer.Option(
        metavar="MULTIADDR",
        help=(
            "A public relay (a node with --relay) that makes us reachable from afar; may be "
            "repeated."
        ),
    ),
]
Track = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME[:TARGET]",
        help=(
            "Log measurements to tensorboard, wandb, mlflow or trackio (TARGET: a directory, "
            "project or server); may be repeated."
        ),
    ),
]
MetricsAddress = Annotated[
    str | None,
    typer.Option(
        "--metrics",
        metavar="HOST:PORT",
        help="Serve measurements to Prometheus there, at /metrics.",
    ),
]
ShardIndex = Annotated[
    int | None, typer.Option(min=0, help="Which part of the data is this node's, from 0.")
]
ShardCount = Annotated[
    int | None, typer.Option(min=1, help="How many parts the data is cut into; the same for all.")
]
Listen = Annotated[
    list[str] | None,
    typer.Option(
        metavar="MULTIADDR",
        help=(
            "Where to listen; may be repeated. /ip4/127.0.0.1/tcp/0 keeps other machines out. "
            "[default: /ip4/0.0.0.0/tcp/0, every IPv4 address, on a free port]"
        ),
    ),
]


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
    config = _config(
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
            file.write(commented_toml(config))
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
    config_of_run = _config(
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
    is_open = status["access"] == OPEN
    join = status["join"] if is_open else node.admission.invitation
    if screen.as_json:
        screen.document({**{key: status[key] for key in START_KEYS}, "join": join})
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


def assignments(sets: Sequence[str] | None) -> Document:
    """Return the values of `--set` by config key.

    Raises ConfigError; `p2pnode.config.loading.load` reports unknown keys.
    """
    hints = {key_of(name): hint for name, hint in get_type_hints(Config).items()}
    values: Document = {}
    for text in sets or ():
        key, equals, value = text.partition("=")
        if not equals:
            raise ConfigError(f"--set {text} has no value; write --set {text}=VALUE")
        try:
            if (inner := key.strip().removeprefix("private.")) != key.strip():
                values["private"] = values.get("private", {}) | parse(
                    hints["private"], f"{inner} = {value}"
                )
            else:
                values[key.strip()] = parse(hints.get(key.strip(), str), value.strip())
        except ValueError as error:
            raise ConfigError(f"--set {key} is '{value}', {error}") from None
    return values


def _config(
    sets: list[str] | None,
    file: Path | None,
    environ: Mapping[str, str] = os.environ,
    /,
    **flags: Any,
) -> Config:
    given = {key: value for key, value in flags.items() if value not in (None, [])}
    return load({**assignments(sets), **given}, environ, file)


LAST_RUN_FILE = "last-run.json"
# Lists the members to invite into a swarm that was created again (`renew`).
RENEWED_FILE = "renewed.json"
# Settings that the data directory itself keeps, once a node is in a swarm.
KEPT_BY_DIRECTORY = ("data_dir", "join", "swarm")
# What the swarm exchanges: the keys of an invited one say so.
KEPT_BY_KEYS = ("mode", "byzantine_max")
HARMLESS = ("log_level",)


def _changed_settings(config: Config) -> dict[str, str]:
    """Return the settings that differ from their defaults, as lines of a config file."""
    chosen = [one.name for one in fields(config) if getattr(config, one.name) != one.default]
    kept = (*KEPT_BY_DIRECTORY, *HARMLESS, *(() if config.open else KEPT_BY_KEYS))
    return {name: toml_value(getattr(config, name)) for name in chosen if name not in kept}


def dropped_settings(config: Config) -> list[str]:
    """Return the settings of the last run that this run leaves at their defaults, as lines of a
    config file.
    """
    return _last_run(config.data_dir, _changed_settings(config))


def _last_run(directory: Path, but: Container[str] = ()) -> list[str]:
    """Return the settings of the last run in `directory`, `but` some, as lines of a config file."""
    with suppress(OSError, ValueError, TypeError):
        last = dict(json.loads((directory / LAST_RUN_FILE).read_bytes()))
        return [f"{name} = {value}" for name, value in last.items() if name not in but]
    return []


def save_run_settings(config: Config) -> None:
    """Remember the settings of this run for the next one."""
    with suppress(OSError):
        write_whole(
            config.data_dir / LAST_RUN_FILE,
            json.dumps(_changed_settings(config), indent=1).encode(),
        )


QUEUED_LINES_MAX = 1000  # lines, about 200 kB
FLUSH_S_MAX = 0.5  # for writing the last lines when the process ends


class StderrHandler(logging.Handler):
    """Writes log lines to stderr in a thread of its own, with invitations removed."""

    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
        self._dropped = 0
        self._queue: queue.Queue[str] = queue.Queue(QUEUED_LINES_MAX)
        threading.Thread(target=self._write_for_ever, name="log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a line, or drop it when the queue is full. Never waits."""
        lost = f" ({self._dropped} lines before this one were lost)" if self._dropped else ""
        try:
            self._queue.put_nowait(redact(self.format(record)) + lost)
            self._dropped = 0
        except queue.Full:
            self._dropped += 1

    def flush(self) -> None:
        """Wait for the last lines when the process ends."""
        end = time.monotonic() + FLUSH_S_MAX
        while self._queue.unfinished_tasks and time.monotonic() < end:
            time.sleep(0.005)

    def _write_for_ever(self) -> None:
        while True:
            data = self._queue.get().encode(errors="replace") + b"\n"
            try:
                while data:
                    data = data[os.write(2, data) :]
            except OSError:  # a full disk, or a closed pipe
                pass
            self._queue.task_done()


# --- renew ----------------------------------------------------------------------------------------
# Creates the swarm of a node again after damage, or goes with a member that has done so.
#
# Owns the new data directory: its settings are the old one's, and its first model is the best that
# the old node has kept. The old directory and its swarm stay as they are, until a person stops that
# node.


def renew(
    directory: Annotated[
        Path,
        typer.Argument(metavar="NEW_DIR", help="Data directory for the node of the new swarm."),
    ],
    without: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PEER", help="Member to leave out, beside those banned before; may be repeated."
        ),
    ] = None,
    with_: Annotated[
        str | None,
        typer.Option(
            "--with", metavar="PEER", help="Join the new swarm that this member has created."
        ),
    ] = None,
    data_dir: DataDir = None,
    config: ConfigFile = None,
) -> None:
    """Found the swarm again, from the best model that this node has kept, and run a node of it.

    All members but those you leave out are invited, and each decides. The old swarm goes on until
    then; stop its node when you want.
    """
    old = data_directory(data_dir, file=config)
    directory = directory.expanduser().absolute()
    if directory.exists() and any(directory.iterdir()):
        raise ConfigError(
            f"{directory} isn't empty; give another directory, or go on there with "
            f"{command('run', directory)}"
        )
    flags = Document()  # of the last run there
    with suppress(ValueError):
        flags = tomllib.loads("\n".join(_last_run(old)))
    settings = replace(load({**flags, "data_dir": old}, file=config), data_dir=directory, join=())
    if with_ is not None:
        invitation = _invitation_of(peer_called(with_, old), old)
        with _handing_on_budget(old, directory):
            _write(replace(settings, join=(invitation,)))
    else:
        left_out = [peer_called(peer, old) for peer in without or ()]
        for peer in left_out:
            check_peer(peer, old)
        from p2pnode.node.renewal import recreate

        with suppress(NotRunning):
            if settings.mode == AUTO and (ask(old, {"do": "status"}).get("ledger") or {}).get(
                "outgrown"
            ):
                settings = replace(settings, mode="modest")
        with _handing_on_budget(old, directory):
            settings = recreate(old, settings)
            _write(settings)
        kept = "last" if (old / BUDGET_FILE).exists() else "best"
        Screen().message(
            f"created '{settings.swarm}' again in {directory}, from the {kept} model in {old}"
        )
        write_whole(
            directory / RENEWED_FILE,
            json.dumps({"directory": str(old), "without": left_out}).encode(),
        )
    run(data_dir=directory)


def _write(settings: Config) -> None:
    prepare_directory(settings.data_dir)
    write_whole(settings.data_dir / CONFIG_FILE, commented_toml(settings).encode())


@contextmanager
def _handing_on_budget(old: Path, new: Path) -> Iterator[None]:
    """Move the privacy budget, if any, to the node that this context makes; after a failure it
    stays.

    Raises ConfigError.
    """
    if not (old / BUDGET_FILE).exists():
        yield
        return
    if (mark := old / HANDED_ON_FILE).exists():
        raise ConfigError(
            f"the node in {old} has handed its privacy budget on to {mark.read_text()}; use that "
            f"node, or, if it has made no step, delete its directory and {mark}"
        )
    status: dict[str, Any] = {}
    with suppress(NotRunning):
        status = ask(old, {"do": "status"})
    if (status.get("privacy") or {}).get("state") in (None, "waiting"):
        raise ConfigError(
            f"the node in {old} must hear from a peer what it has spent; run it until it has met "
            "one, then renew"
        )

    def copy() -> None:
        with suppress(NotRunning):
            ask(old, {"do": "checkpoint"})  # answered after the last round
        write_whole(new / BUDGET_FILE, (old / BUDGET_FILE).read_bytes())

    prepare_directory(new)
    ask(old, {"do": "pause"})
    try:
        copy()
        yield
        write_whole(mark, bytes(new))
        copy()  # a restart or the active hours may have ended the pause
    except BaseException:
        for path in (new / BUDGET_FILE, mark):
            path.unlink(missing_ok=True)
        raise
    finally:
        with suppress(NotRunning):
            ask(old, {"do": "pause" if status["paused"] else "resume"})
    Screen().message(
        f"the new node continues the privacy budget; the node in {old} will train no more"
    )


def _invitation_of(peer: str, directory: Path) -> str:
    """Return the invitation of a member that has created the swarm again.

    Raises ConfigError if it has sent none.
    """
    renewals = request({"do": "renewals"}, directory)["renewals"]
    for one in renewals:
        if one["by"] == peer:
            return str(one["invitation"])
    by = ", ".join(one["by"] for one in renewals) or "nobody"
    raise ConfigError(f"{peer} hasn't invited this node into a new swarm; {by} has")


def invite_members(node: Node) -> None:
    """Invite the members of the old swarm into the one that `node` has created in its place: once,
    in a thread of its own.
    """
    path = node.config.data_dir / RENEWED_FILE
    try:
        told = json.loads(path.read_bytes())
        invitation = node.admission.invite(uses=USES_MAX)
        answer = request(
            {"do": "renew", "invitation": invitation, "without": told["without"]},
            Path(told["directory"]),
        )
        if "at_rest" in answer:
            start = command("run", Path(told["directory"]))
            log.warning(
                "the members of the old swarm hear of this one when the old node runs again: %s",
                start,
            )
        else:
            log.info(
                "invited %s of the old swarm; `p2pnode peers` lists those that join",
                counted(answer["invited"], "member"),
            )
        path.unlink()
    except (ConfigError, NotRunning, OSError, ValueError) as error:
        log.warning(
            "the members of the old swarm can't be told (%s); give them an invitation yourself",
            error,
        )
