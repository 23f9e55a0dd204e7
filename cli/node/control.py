"""The commands that control a running node, such as `status`, `invite`, `pause` and `stop`.

They use the daemon's control socket, whose permissions decide who may run them. If no daemon runs,
`invite` and `peers ban` change the data directory instead, and the other members
learn of the change after the next start.
"""

import re
import time
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any

import typer

from p2pnode.cli.node import status_view
from p2pnode.cli.options import AsJson, ConfigFile, DataDir, node_directory
from p2pnode.cli.render import Document, ExitStatus, Screen, counted, table
from p2pnode.config.config import check_peer, command
from p2pnode.config.invitation import USES, describe_terms
from p2pnode.config.loading import load
from p2pnode.errors import (
    ConfigError,
    ControlError,
    DiskError,
    ErrorCode,
    NotRunning,
    split_hints,
    with_hints,
)
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.monitoring.directories import latest_run_directory
from p2pnode.protocols.core.status import LinkStatus
from p2pnode.protocols.wire.quoting import list_names
from p2pnode.status.serialization import from_json, to_json
from p2pnode.storage.lock import lock_holder

STOP_S_MAX = 10.0  # A small model stops within 5 s. For a large one, the daemon asks for more.
READY_S_MAX = 120.0  # A slow machine may need that long to import torch and load its task.
RETRY_INTERVAL_S = 0.2
WATCH_INTERVAL_S = 2.0

PeerText = Annotated[
    str,
    typer.Argument(
        metavar="ID",
        help="Peer id, such as 12D3KooW…, or a member's name; `p2pnode peers` lists them.",
    ),
]
_UNITS = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400, "w": 604_800}
_DURATION = re.compile(r"(\d+(?:\.\d+)?) ?(s|min|m|h|d|w)")

group = typer.Typer(
    invoke_without_command=True,
    rich_markup_mode=None,
    help="List or ban peers.",
)


def status(
    data_dir: DataDir = None,
    config: ConfigFile = None,
    swarm: Annotated[bool, typer.Option("--swarm", help="Show all recently seen members.")] = False,
    watching: Annotated[bool, typer.Option("--watch", help="Refresh until Ctrl-C.")] = False,
    verbose: Annotated[
        bool, typer.Option("--verbose", "-v", help="Also show the ledger, discovery and links.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Show a running node's progress, peers and alerts.

    For a stopped node, lists its runs and exits with status 3.
    """
    screen = Screen(as_json)
    directory = node_directory(data_dir, config)
    try:
        node_status = fetch_status(directory)
    except NotRunning:
        if not as_json:
            _list_runs(screen, directory)
        raise
    if as_json:
        screen.document(to_json(node_status))
    elif watching:
        _watch(screen, directory, swarm=swarm, verbose=verbose)
    elif swarm:
        screen.show_table(status_view.MEMBER_COLUMNS, status_view.member_rows(node_status))
    else:
        screen.text("\n".join(status_view.status_lines(node_status, directory, verbose=verbose)))


def _list_runs(screen: Screen, directory: Path) -> None:
    from p2pnode.storage.runs import read_runs  # A running node's status needs none of its imports.

    if runs := read_runs(directory):
        screen.show_table(status_view.RUN_COLUMNS, status_view.run_rows(runs))
        if any(run.is_finished for run in runs):
            export = command("export model.safetensors", directory)
            screen.message(f"to write a finished run's model, run {export}")


def _watch(screen: Screen, directory: Path, *, swarm: bool, verbose: bool) -> None:
    """Redraw the status, or the swarm, until Ctrl-C. Raises ConfigError without a terminal."""
    if not screen.animated:
        raise ConfigError(
            "--watch needs a terminal",
            "leave it out",
            code=ErrorCode.INVALID_VALUE,
            subject="--watch",
        )
    from rich.live import Live
    from rich.text import Text

    def render() -> Any:
        node_status = fetch_status(directory)
        if swarm:
            return table(status_view.MEMBER_COLUMNS, status_view.member_rows(node_status))
        return Text(
            "\n".join(status_view.status_lines(node_status, directory, verbose=verbose)),
            no_wrap=True,
            overflow="ellipsis",
        )

    with (
        suppress(KeyboardInterrupt),
        Live(console=screen.console(), auto_refresh=False, vertical_overflow="crop") as live,
    ):
        while True:
            live.update(render(), refresh=True)
            time.sleep(WATCH_INTERVAL_S)


@group.callback()
def peers(
    ctx: typer.Context, data_dir: DataDir = None, config: ConfigFile = None, as_json: AsJson = False
) -> None:
    """List or ban peers."""
    if ctx.invoked_subcommand is not None:  # These flags also apply to the subcommand.
        ctx.default_map = {ctx.invoked_subcommand: ctx.params}
        return
    directory = node_directory(data_dir, config)
    document = ask(directory, {"do": "peers"})
    links = [from_json(LinkStatus, peer) for peer in document["peers"]]
    lines = [line for link in links for line in status_view.peer_lines(link)]
    lines += map(_describe_member, document["roster"])
    notes = [] if document["peers"] else ["no peers yet; the node keeps trying"]
    notes += [f"banned: {peer}" for peer in document["banned"]]
    Screen(as_json).answer(document, "\n".join(lines), "\n".join(notes))


def _describe_member(member: Document) -> str:
    if member["is_creator"]:
        return f"{member['name']}  {member['peer_id']}  created the swarm"
    joined = datetime.fromtimestamp(member["at"]).astimezone().strftime("%Y-%m-%d %H:%M")
    return f"{member['name']}  {member['peer_id']}  joined {joined}"


@group.command()
def ban(
    peer: PeerText,
    force: Annotated[
        bool, typer.Option("--force", help="Ban even if this node is not connected to a member.")
    ] = False,
    data_dir: DataDir = None,
    config: ConfigFile = None,
    as_json: AsJson = False,
) -> None:
    """Ban a peer. Only the swarm's creator can do this.

    The ban revokes all invitations, and removes members that this node has not heard of, so the
    peer cannot return under another id. Its earlier updates stay in the model; see `p2pnode
    rollback`.
    """
    document = request({"do": "ban", "peer": peer, "force": force}, data_dir, config)
    when = " when the daemon runs" if "at_rest" in document else ""
    message = (
        f"banned: {document['banned']}; the other members are notified{when}\n"
        f"the swarm keeps the {counted(document['members'], 'member')} that this node knows; "
        "anyone else needs a new invitation"
    )
    Screen(as_json).answer(document, message=message)


def invite(
    expires: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Lifetime, such as 30min, 12h or 4w. [default: 7d]"),
    ] = None,
    uses: Annotated[
        int | None,
        typer.Option(metavar="NODES", help=f"How many nodes can join with it. [default: {USES}]"),
    ] = None,
    data_dir: DataDir = None,
    config: ConfigFile = None,
    as_json: AsJson = False,
) -> None:
    """Print an invitation to the swarm.

    Anyone who has the invitation can join with `p2pnode run --join INVITATION --task TASK` until
    it expires or is used up, so keep it secret. A ban revokes all invitations.

    The swarm's creator signs a new invitation. Any other member passes on the invitation that it
    was given, with its own addresses.
    """
    seconds = None if expires is None else _parse_lifetime(expires)
    document = request({"do": "invite", "seconds": seconds, "uses": uses}, data_dir, config)
    terms = describe_terms(expires=document["expires"], uses=document["uses"])
    message = (
        f"pass this to `p2pnode run --task TASK --join`, or to a script in P2PNODE_JOIN, {terms}"
    )
    screen = Screen(as_json)
    screen.answer(document, document["invitation"], message)
    if document["warning"] and not as_json:
        screen.message(f"warning: {document['warning']}")


def _parse_lifetime(text: str) -> float:
    """Return the value of `--expires` in seconds."""
    if (match := _DURATION.fullmatch(text.strip().lower())) is None:
        raise ConfigError(
            f"invalid --expires value '{text}': expected a duration such as 30min, 12h, 7d or 4w",
            code=ErrorCode.INVALID_VALUE,
            subject="--expires",
        )
    return float(match[1]) * _UNITS[match[2]]


def request(payload: Document, data_dir: Path | None, file: Path | None = None) -> Document:
    """Send a request to the daemon, or apply it to the data directory if no daemon runs."""
    directory = node_directory(data_dir, file)
    if "peer" in payload:
        payload["peer"] = resolve_peer(payload["peer"], directory)
        check_peer(payload["peer"], directory)
    try:
        return _ask_when_ready(directory, payload)
    except NotRunning:
        if lock_holder(directory) is not None:  # The daemon is running but unreachable.
            raise
        from p2pnode.network.access.offline import do_offline

        return do_offline(load({"data_dir": directory}, file=file), payload)


def _ask_when_ready(directory: Path, payload: Document) -> Document:
    """A script may run this command as soon as it has started the daemon."""
    deadline = time.monotonic() + READY_S_MAX
    while True:
        try:
            return ask(directory, payload)
        except ControlError as error:
            if error.code is not ErrorCode.NODE_NOT_READY or time.monotonic() > deadline:
                raise
        time.sleep(RETRY_INTERVAL_S)


def resolve_peer(text: str, directory: Path) -> str:
    """Return the id of the one member with this name, or else `text`."""
    with suppress(ConfigError):
        check_peer(text, directory)
        return text  # A peer id takes precedence over a name.
    named = [str(member["peer_id"]) for member in _roster(directory) if member["name"] == text]
    if len(named) > 1:
        raise ConfigError(
            f"{len(named)} members are called '{text}'",
            f"give the id of one: {', '.join(named)}",
            code=ErrorCode.UNKNOWN_PEER,
            subject=text,
        )
    return named[0] if named else text


def _roster(directory: Path) -> list[Document]:
    """Return the members; empty while no daemon runs."""
    with suppress(NotRunning):
        return list(ask(directory, {"do": "peers"})["roster"])
    return []


def pause(data_dir: DataDir = None, config: ConfigFile = None, as_json: AsJson = False) -> None:
    """Pause training.

    A paused node still serves its model and applies the updates that it receives. `p2pnode resume`
    or a restart ends the pause.
    """
    Screen(as_json).answer(ask(node_directory(data_dir, config), {"do": "pause"}), message="paused")


def resume(data_dir: DataDir = None, config: ConfigFile = None, as_json: AsJson = False) -> None:
    """Resume training."""
    Screen(as_json).answer(
        ask(node_directory(data_dir, config), {"do": "resume"}), message="learning"
    )


def proceed(data_dir: DataDir = None, config: ConfigFile = None, as_json: AsJson = False) -> None:
    """Go on without the members that a planned run or `p2pnode finish` is waiting for.

    They are not banned, and take part again when they return. The decision holds for all members
    if those are silent, or if the swarm's creator makes it. The model may forget their data.
    A script that waits at step 0 for the others to start over resumes its run instead.
    """
    answer = ask(node_directory(data_dir, config), {"do": "proceed"})
    names = list_names(answer["without"]) if answer["without"] else "the members that never came"
    message = f"going on without {names}"
    if answer.get("resumes"):
        message = "resuming the interrupted run; repeat this to go on without its missing members"
    Screen(as_json).answer(answer, message=message)


def accept(data_dir: DataDir = None, config: ConfigFile = None, as_json: AsJson = False) -> None:
    """Accept that this node's data have changed, or that absent members have left for good.

    The node stops dropping rounds that are far too long, or whose labels are outvoted, and serves
    the shared model even if that is worse on its data. Check the data first: a broken sensor looks
    the same, and would damage the model of all members. The swarm also stops serving the model
    that has the data of absent members.
    """
    answer = _ask_when_ready(node_directory(data_dir, config), {"do": "accept"})
    message = "accepted; the node publishes its next rounds, and serves the shared model"
    if not answer["was_needed"]:
        message = "accepted, although the node was neither dropping rounds nor keeping a model"
    Screen(as_json).answer(answer, message=message)


def finish(
    force: Annotated[
        bool, typer.Option("--force", help="Finish even if this node is cut off from the others.")
    ] = False,
    data_dir: DataDir = None,
    config: ConfigFile = None,
    as_json: AsJson = False,
) -> None:
    """End an open-ended run for all members.

    Only the swarm's creator can do this. Daemons then exit, and `p2pnode export` writes the model,
    which is the same for all, or in models mode nearly so. Waits until this node has it, and names
    any member that delays the end. A member that is offline gets the end from any member that it
    meets later.
    """
    from p2pnode.notices import printable
    from p2pnode.protocols.wire.quoting import list_names
    from p2pnode.storage.runs import RunEnd, read_runs

    directory = node_directory(data_dir, config)
    answer = _ask_when_ready(directory, {"do": "finish", "force": force})
    try:
        shown = 0
        explained = None
        while not answer["finished"]:
            if failure := answer.get("storage_failure"):
                raise DiskError(
                    f"the final model is not saved yet: {split_hints(failure)[0]}",
                    "free some space, and the waiting node will save it automatically",
                )
            if (left := answer.get("merges_left", 0)) not in (0, shown) and not as_json:
                shown = left
                typer.echo(f"merging: at most {counted(left, 'merge')} left", err=True)
            holdup = answer.get("holdup")
            # The message changes every second, because it has a duration.
            if holdup and holdup["hints"] and holdup["hints"] != explained:
                explained = holdup["hints"]
                typer.echo(with_hints(holdup["message"], *explained), err=True)
            time.sleep(RETRY_INTERVAL_S)
            answer = _ask_when_ready(directory, {"do": "finish", "force": True})
    except NotRunning, ControlError:  # A daemon exits at the end.
        if read_runs(directory)[-1].end is not RunEnd.FINAL:
            raise
        answer.pop("holdup", None)
    ending = f"; {answer['agreement']}" if "agreement" in answer else " with one model"
    message = f"the run has ended{ending}"
    if answer["absent"]:
        absent = printable(list_names(answer["absent"]))
        hint = f"to pass the end on to {absent}, start them and a finished member again"
        message = with_hints(message, hint)
    Screen(as_json).answer(answer | {"finished": True}, message=message)


def stop(data_dir: DataDir = None, config: ConfigFile = None, as_json: AsJson = False) -> None:
    """Save the model and stop the node.

    Waits until the process has exited. Exits with status 1 if the final checkpoint could not be
    written.
    """
    directory = node_directory(data_dir, config)
    holder = lock_holder(directory)
    requested_at = time.time()
    answer = ask(directory, {"do": "stop"})
    within_s = max(STOP_S_MAX, 2 * answer.get("within_s", 0.0))  # Doubled for a busy machine.
    deadline = time.monotonic() + within_s
    # A daemon in another container can share the socket, but its process is not visible here.
    is_remote = holder is not None and holder.is_remote
    while lock_holder(directory) == holder if is_remote else _is_running(answer["pid"]):
        if time.monotonic() > deadline:
            raise TimeoutError(
                with_hints(
                    f"the daemon in {directory} has not stopped within {within_s:.0f} s",
                    "see its log",
                )
            )
        time.sleep(0.02)
    # Imports numpy, which other commands don't need.
    from p2pnode.storage.checkpoints import list_checkpoints

    saved = not answer["saves"] or any(
        checkpoint.created >= requested_at
        for checkpoint in list_checkpoints(latest_run_directory(directory))
    )
    message = "stopped"
    if not saved:
        message += (
            " without a last checkpoint; the previous one remains, and the log has the reason"
        )
    Screen(as_json).answer(
        {"stopped": True, "saved": saved, "data_dir": str(directory)}, message=message
    )
    if not saved:
        raise typer.Exit(ExitStatus.FAILED)


def _is_running(pid: int) -> bool:
    import psutil  # No other command needs it.

    with suppress(psutil.NoSuchProcess):
        # A zombie has ended, though its parent hasn't noticed yet.
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    return False
