"""`p2pnode status | peers | invite | pause | resume | stop | export`: talk to the daemon of a data
directory.

Owns the requests; `status_view.py` formats the answers for people. Works through the control socket
(`p2pnode.node.control`), so that the socket's permissions decide who may use it. Where no daemon
runs, `invite`, `peers allow` and `peers ban` change the data directory, and the other members learn
of it when the daemon runs again. An invitation is printed only on request, on stdout.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from p2pnode.cli import status_view
from p2pnode.cli.options import AsJson, ConfigFile, DataDir
from p2pnode.cli.render import Document, ExitStatus, Screen, counted, duration, size, table
from p2pnode.config.config import check_peer, command
from p2pnode.config.invitation import USES
from p2pnode.config.loading import data_directory, load
from p2pnode.errors import ConfigError, NotRunning
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.monitoring.serialization import from_json, to_json
from p2pnode.monitoring.status import LinkStatus
from p2pnode.storage.directory import ADAPTER_FILE, BUDGET_FILE
from p2pnode.storage.safetensors import read_header, rename

# A clean stop of a small model takes 5 s at most; a large one's takes as long as the daemon says.
STOP_S_MAX = 10.0
# In a model's keys, not in PEFT's files.
PEFT_ADAPTER_NAME = rb"\.modules_to_save\.\w+|(\.lora_\w+)\.\w+|\.default\b"
PEFT_WEIGHTS = "adapter_model.safetensors"
EXPORT_S_MAX = 130.0  # the daemon itself gives up after 120 s (control.WORK_S_MAX), and says why
WATCH_S = 2.0  # between two questions to the daemon

PeerText = Annotated[
    str,
    typer.Argument(
        metavar="ID",
        help="Peer id, such as 12D3KooW…, or a member's name; `p2pnode peers` lists them.",
    ),
]
_UNITS = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400, "w": 604_800}
_LIFE = re.compile(r"(\d+(?:\.\d+)?) ?(s|min|m|h|d|w)")

group = typer.Typer(
    invoke_without_command=True,
    rich_markup_mode=None,
    help="List connected peers; allow or ban one.",
)


def status(
    data_dir: DataDir = None,
    config: ConfigFile = None,
    swarm: Annotated[
        bool, typer.Option("--swarm", help="All members heard of lately, and how each is doing.")
    ] = False,
    watching: Annotated[bool, typer.Option("--watch", help="Redraw it until Ctrl-C.")] = False,
    as_json: AsJson = False,
) -> None:
    """Show what the node does and how well it learns."""
    screen = Screen(as_json)
    directory = data_directory(data_dir, file=config)
    node_status = fetch_status(directory)
    if as_json:
        screen.document(to_json(node_status))
    elif watching:
        _watch(screen, directory, swarm=swarm)
    elif swarm:
        screen.show_table(status_view.MEMBER_COLUMNS, status_view.member_rows(node_status.members))
    else:
        screen.text("\n".join(status_view.status_lines(node_status, directory)))


def _watch(screen: Screen, directory: Path, *, swarm: bool) -> None:
    """Redraw the status, or the swarm, until Ctrl-C. Raises ConfigError without a terminal."""
    if not screen.animated:
        raise ConfigError("--watch redraws a terminal, and there is none; leave it out")
    from rich.live import Live
    from rich.text import Text

    def look() -> Any:
        node_status = fetch_status(directory)
        if swarm:
            return table(status_view.MEMBER_COLUMNS, status_view.member_rows(node_status.members))
        return Text(
            "\n".join(status_view.status_lines(node_status, directory)),
            no_wrap=True,
            overflow="ellipsis",
        )

    with (
        suppress(KeyboardInterrupt),
        Live(console=screen.console(), auto_refresh=False, vertical_overflow="crop") as live,
    ):
        while True:
            live.update(look(), refresh=True)
            time.sleep(WATCH_S)


@group.callback()
def peers(
    ctx: typer.Context, data_dir: DataDir = None, config: ConfigFile = None, as_json: AsJson = False
) -> None:
    """List connected peers; allow or ban one."""
    if ctx.invoked_subcommand is not None:
        return
    document = ask(data_directory(data_dir, file=config), {"do": "peers"})
    links = [from_json(LinkStatus, peer) for peer in document["peers"]]
    lines = [line for link in links for line in status_view.peer_lines(link)]
    lines += status_view.roster_lines(document["roster"])
    notes = [] if document["peers"] else ["no peers yet; the node keeps trying"]
    notes += [f"banned: {ban['peer_id']}, by {ban['by']}" for ban in document["banned"]]
    Screen(as_json).answer(document, "\n".join(lines), "\n".join(notes))


@group.command()
def allow(
    ctx: typer.Context,
    peer: PeerText,
    data_dir: DataDir = None,
    config: ConfigFile = None,
    as_json: AsJson = False,
) -> None:
    """Let one peer in here by its id, without an invitation.

    Prints the string that its `p2pnode run --join` takes. There is no secret in it: the peer id is
    what lets it in.
    """
    document = request({"do": "allow", "peer": peer}, data_dir, config, ctx)
    message = f"{peer} may come in with `p2pnode run --join` and this string, which is no secret"
    Screen(as_json).answer(document, document["join"], message)


@group.command()
def ban(
    ctx: typer.Context,
    peer: PeerText,
    all_invited: Annotated[
        bool | None,
        typer.Option(
            "--all-invited/--only",
            help="Also ban members that joined by the same invitation. [default: ask]",
        ),
    ] = None,
    data_dir: DataDir = None,
    config: ConfigFile = None,
    as_json: AsJson = False,
) -> None:
    """Ban one peer from the swarm, for all members.

    They change the swarm's key, so that the peer can't return under another id, and all invitations
    become void. What it contributed until now stays in the model.
    """
    screen = Screen(as_json)
    if all_invited is None:
        others = request({"do": "came_with", "peer": peer}, data_dir, config, ctx)["came_with"]
        if others:
            names = {
                one["peer_id"]: one["name"]
                for one in _roster(data_directory(data_dir, file=config))
            }
            listed = ", ".join(names.get(one, one) for one in others)
            screen.message(f"joined with the same invitation, or were invited by those: {listed}")
        asks = bool(others) and sys.stdin.isatty() and not as_json
        all_invited = asks and typer.confirm(
            f"Ban {counted(len(others), 'other')} as well?", err=True
        )
    document = request(
        {"do": "ban", "peer": peer, "all_invited": all_invited}, data_dir, config, ctx
    )
    when = " when the daemon runs" if "at_rest" in document else ""
    screen.answer(
        document, message=f"banned: {', '.join(document['banned'])}; members hear of it{when}"
    )


def invite(
    expires: Annotated[
        str, typer.Option(metavar="TIME", help="How long it lasts: 30min, 12h, 7d, 4w.")
    ] = "7d",
    uses: Annotated[
        int,
        typer.Option(
            metavar="NODES", help="How many nodes it admits, with those that they invite."
        ),
    ] = USES,
    data_dir: DataDir = None,
    config: ConfigFile = None,
    as_json: AsJson = False,
) -> None:
    """Print an invitation into the swarm.

    A node with this string can join until it expires, by `p2pnode run --join STRING`.
    `p2pnode peers` shows the inviter of each member. A ban ends all invitations.
    """
    if (found := _LIFE.fullmatch(expires.strip().lower())) is None:
        raise ConfigError(f"--expires is '{expires}', which is no time; write 30min, 12h, 7d or 4w")
    seconds = float(found[1]) * _UNITS[found[2]]
    document = request({"do": "invite", "seconds": seconds, "uses": uses}, data_dir, config)
    nowhere = (
        ""
        if document["addresses"]
        else "; it names no address, because the node has never listened: give one as well"
    )
    message = (
        f"for `p2pnode run --join`, within {duration(seconds)}, for {counted(uses, 'node')}; keep "
        f"it secret{nowhere}"
    )
    Screen(as_json).answer(document, document["invitation"], message)


def request(
    asked: Document,
    data_dir: Path | None,
    file: Path | None = None,
    ctx: typer.Context | None = None,
) -> Document:
    """Have the daemon carry out what is `asked`, or do it on the data directory when no daemon
    runs.

    Raises ConfigError.

    The flags of the group `peers` apply to its commands too.
    """
    above: Document = ctx.parent.params if ctx is not None and ctx.parent is not None else {}
    data_dir = data_dir or above.get("data_dir")
    file = file or above.get("config")
    directory = data_directory(data_dir, file=file)
    if "peer" in asked:
        asked["peer"] = peer_called(asked["peer"], directory)
        check_peer(asked["peer"], directory)
    try:
        return ask(directory, asked)
    except NotRunning:
        from p2pnode.network.access.offline import do_offline

        return do_offline(load({"data_dir": data_dir}, file=file), asked)


def peer_called(text: str, directory: Path) -> str:
    """Return the id of the one member with this name, else `text` itself."""
    with suppress(ConfigError):
        check_peer(text, directory)
        return text  # a peer id counts before a name that looks the same
    named = [str(one["peer_id"]) for one in _roster(directory) if one["name"] == text]
    if len(named) > 1:
        raise ConfigError(
            f"{len(named)} members are called '{text}'; give the id of one: {', '.join(named)}"
        )
    return named[0] if named else text


def _roster(directory: Path) -> list[Document]:
    """Return the members and who invited them; empty while no daemon runs."""
    with suppress(NotRunning):
        return list(ask(directory, {"do": "peers"})["roster"])
    return []


def pause(data_dir: DataDir = None, config: ConfigFile = None, as_json: AsJson = False) -> None:
    """Learn no more, and begin no exchange, until `resume`.

    What is here is still offered, served and applied.
    """
    Screen(as_json).answer(
        ask(data_directory(data_dir, file=config), {"do": "pause"}), message="paused"
    )


def resume(data_dir: DataDir = None, config: ConfigFile = None, as_json: AsJson = False) -> None:
    """Learn again."""
    Screen(as_json).answer(
        ask(data_directory(data_dir, file=config), {"do": "resume"}), message="learning"
    )


def stop(data_dir: DataDir = None, config: ConfigFile = None, as_json: AsJson = False) -> None:
    """Stop the node, save its model, and wait until its process has ended."""
    import psutil  # no other command needs it

    directory = data_directory(data_dir, file=config)
    asked = time.time()
    answer = ask(directory, {"do": "stop"})
    within_s = max(STOP_S_MAX, 2 * answer.get("within_s", 0.0))  # twice, for a machine under load
    end = time.monotonic() + within_s
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(answer["pid"])
        # A zombie has ended, though its parent hasn't noticed yet.
        while process.status() != psutil.STATUS_ZOMBIE:
            if time.monotonic() > end:
                raise TimeoutError(
                    f"the daemon in {directory} has not stopped within {within_s:.0f} s; its log "
                    "says why"
                )
            time.sleep(0.02)
    # Imports numpy, which other commands don't need.
    from p2pnode.storage.checkpoints import DIRECTORY, list_checkpoints

    saved = not answer["saves"] or any(
        one.created >= asked for one in list_checkpoints(directory / DIRECTORY, [])
    )
    message = (
        "stopped"
        if saved
        else "stopped without a last checkpoint: its log says why; the one before stays"
    )
    Screen(as_json).answer(
        {"stopped": True, "saved": saved, "data_dir": str(directory)}, message=message
    )
    if not saved:
        raise typer.Exit(ExitStatus.FAILED)


def export(
    out: Annotated[
        Path,
        typer.Argument(
            metavar="OUT.safetensors", help="File to write; for a PEFT adapter, a directory."
        ),
    ],
    data_dir: DataDir = None,
    config: ConfigFile = None,
    best: Annotated[
        bool,
        typer.Option(
            "--best", help="The one that did best on this node's test data, in place of the newest."
        ),
    ] = False,
    for_me: Annotated[
        bool,
        typer.Option(
            "--for-me",
            help="The shared model fine-tuned on this node's own data, if that does better there.",
        ),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Write the model as safetensors.

    The current one, or the last saved one when no daemon runs.
    """
    directory = data_directory(data_dir, file=config)
    path = out.expanduser().absolute()
    if best and for_me:
        raise ConfigError("--best and --for-me name two models; give one of them")
    if best and (directory / BUDGET_FILE).exists():
        raise ConfigError(
            "a private node keeps no best model, since that choice would tell of its test data; "
            "leave --best out"
        )
    is_adapter = (directory / ADAPTER_FILE).exists()
    if is_adapter and path.suffix != ".safetensors":
        with suppress(OSError):  # the next check says it
            path.mkdir(exist_ok=True)
        path /= PEFT_WEIGHTS
    if path.is_dir() or not path.parent.is_dir() or not os.access(path.parent, os.W_OK):
        raise ConfigError(
            f"can't write {path}; give the path of a file in a directory you may write to"
        )
    if path.exists() and not _replaceable(path):
        raise ConfigError(
            f"{path} is there already and is no earlier export; give another path, or remove it "
            "first"
        )
    try:
        asked = {"do": "export", "path": str(path), "for_me": for_me}
        document = _export_best(directory, path) if best else ask(directory, asked, EXPORT_S_MAX)
    except NotRunning:
        if for_me:
            raise ConfigError(
                "a model is fitted to your data by a running node; start it: "
                f"{command('run', directory)}"
            ) from None
        document = _export_saved(directory, path)
    told = read_header(path).metadata
    strict = ", strict=False" if told.get("partial") else ""  # then the task brings the rest
    message = (
        f"wrote {path}, {size(document['bytes'])}; to use it:\n"
        "  from safetensors.torch import load_file\n"
    )
    if for_me:
        which = (
            f"of three models, {told['chosen']} does best on your test data: {told['metric']} "
            f"{float(told['value']):.4g}"
        )
        if (directory / BUDGET_FILE).exists():
            which += "\nthe privacy budget doesn't cover this file; keep it as you keep your data"
        message = f"{which}\n{message}"
        document |= {
            "chosen": told["chosen"],
            "metric": told["metric"],
            "value": float(told["value"]),
        }
    message += f'  model.load_state_dict(load_file("{path}"){strict})'
    if is_adapter and path.name == PEFT_WEIGHTS:
        shutil.copyfile(directory / ADAPTER_FILE, path.with_name(ADAPTER_FILE))
        rename(path, PEFT_ADAPTER_NAME, rb"\1")
        message = (
            f'wrote {path.parent}; to use it:\n  PeftModel.from_pretrained(base, "{path.parent}")'
        )
    elif is_adapter:
        message += "\nPEFT reads a directory: give its name, without .safetensors"
    Screen(as_json).answer(document, message=message)


def _replaceable(path: Path) -> bool:
    """Return True if `path` may be overwritten: only an earlier export, or an empty file."""
    try:
        if path.is_file() and path.stat().st_size:
            read_header(path)
        return path.is_file()
    except (OSError, ValueError):
        return False


def _export_best(directory: Path, path: Path) -> Document:
    """Export the best model so far, with or without a daemon."""
    from p2pnode.storage.best_model import export_best

    try:
        size = export_best(directory, path)
    except FileNotFoundError:
        raise ConfigError(
            f"no model was tested yet in {directory}; wait for the first test, or leave --best out"
        ) from None
    told = read_header(path).metadata
    return {
        "path": str(path),
        "bytes": size,
        "metric": told.get("metric"),
        "value": float(told.get("value", "nan")),
    }


def _export_saved(directory: Path, path: Path) -> Document:
    """Export the model of the last checkpoint. Raises NotRunning without a checkpoint."""
    from p2pnode.storage import checkpoints  # imports numpy, which other commands don't need

    try:
        return {"path": str(path), "bytes": checkpoints.export(directory, path)}
    except FileNotFoundError:
        start = command("run", directory)
        raise NotRunning(
            f"no daemon runs in {directory} and none has saved a model there; start one with "
            f"{start}"
        ) from None
    except ValueError as error:
        start = command("run", directory)
        raise ConfigError(
            f"the model in {directory} can't be read ({error}); {start} goes on from the one before"
        ) from None
    except OSError as error:
        raise ConfigError(f"can't write {path} ({error.strerror}); give another path") from None
