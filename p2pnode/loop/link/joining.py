"""Find the invitation of a training loop, and report which swarm the loop is in.

All members can run one script: the creator prints an invitation, and the others put it into the
variable that the daemon reads too.
"""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from p2pnode.config.config import DEFAULT_SWARM, default_data_dir
from p2pnode.config.invitation import date, decode, is_invitation, read_join
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.processes import JOIN_VARIABLE
from p2pnode.notices import notify, printable, show_secret
from p2pnode.paths import exists
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.status.network import Reach
from p2pnode.status.node import NodeStatus
from p2pnode.storage.directory import LOOPS, SWARM_KEY_FILE, peer_id, prepare_directory

# Time to ask a partner to start, but less than the ten minutes for which NCCL's other ranks wait.
TIMEOUT_S = 300.0


def find_invitation(argument: str | Sequence[str] | None, swarm: str) -> tuple[str | None, str]:
    """Return the invitation to join with, if any, and the name of the swarm.

    Args:
        argument: The invitation that was passed to `join`. If it is blank, `JOIN_VARIABLE` is used.
        swarm: The name that was passed to `join`.

    Raises:
        ConfigError: The invitation is invalid, or leads to a swarm of another name.
    """
    given = _to_texts(argument)
    texts = given or _to_texts(os.environ.get(JOIN_VARIABLE))
    if not texts:
        return None, swarm
    targets = [target for text in texts for target in read_join(text)]
    invitation = ",".join(sorted(targets, key=is_invitation, reverse=True))
    if not is_invitation(invitation):
        return invitation, swarm
    name = decode(invitation).swarm
    if swarm not in (DEFAULT_SWARM, name):
        source = "invitation" if given else JOIN_VARIABLE
        raise ConfigError(
            f"{source} holds an invitation to the swarm '{name}', but this script joins '{swarm}'",
            f"use an invitation to '{swarm}'",
            "keep one swarm and name each trial with run=",
            code=ErrorCode.WRONG_SWARM,
            subject=source,
        )
    return invitation, name


def _to_texts(value: object) -> list[str]:
    """Return the strings in an invitation or a list of them, except blank ones."""
    items: Sequence[Any] = value if isinstance(value, list | tuple) else [value or ""]
    if not all(isinstance(item, str) for item in items):
        raise ConfigError(
            "invitation must be a string or a list of strings",
            "for a file, pass '@FILE'",
            code=ErrorCode.INVALID_VALUE,
            subject="invitation",
        )
    return [item.strip() for item in items if item.strip()]


def is_own_invitation(invitation: str, directory: Path) -> bool:
    """Return True if the member in `directory` has made the invitation, and so does not need it."""
    if not is_invitation(invitation) or "," in invitation:
        return False
    with suppress(ConfigError, OSError):  # The node reports an unusable directory.
        is_member = exists(directory / SWARM_KEY_FILE)
        return is_member and peer_id(directory) == peer_text(decode(invitation).peer)
    return False


def report_start(
    status: NodeStatus, *, is_resumed: bool, steps: int, trains: bool, skips: bool
) -> None:
    """Report which run the loop is in, and whether it has peers.

    Args:
        status: The status of its node.
        is_resumed: Whether the member has been in this run before.
        steps: Its steps in this run so far.
        trains: False if the member only evaluates, has no model, or can't go on alone.
        skips: True if the script starts wherever the run is, and so never starts over.
    """
    run = f"the run '{status.run}' of the swarm '{status.swarm}' as {status.name}"
    verb = "joined" if status.peers else "started"
    message = f"{'resumed' if is_resumed else verb} {run}"
    if is_resumed or steps:
        message += f" at step {steps:,}"
    if status.peers and not is_resumed:
        message += ", with the run's weights"
    if not status.peers:
        message += f", {'training alone' if trains else 'alone'} until a peer is connected"
    hint = "to start over instead, pass another name as run=, at all sites"
    hints = [hint] if is_resumed and skips else []
    notify(printable(message), *hints)


def show_invitation(answer: Mapping[str, Any]) -> None:
    """Show an `invitation_document` on stderr."""
    show_secret(f"  export {JOIN_VARIABLE}={answer['invitation']}")
    notify(
        f"keep it secret: until {date(answer['expires'])}, it lets up to {answer['uses']} "
        "nodes read and change the model"
    )
    warn_of_reach(answer)


def warn_of_reach(document: Mapping[str, Any]) -> None:
    """Show where an `invitation_document` works, unless it does so anywhere."""
    if document["warning"]:
        is_ordinary = Reach(document["reach"]).is_private_network
        _notify_once(document["warning"] if is_ordinary else f"warning: {document['warning']}")


@lru_cache(maxsize=1)  # A script may invite right after `join` has printed an invitation.
def _notify_once(message: str) -> None:
    notify(message)


def resolve_data_dir(data_dir: str | Path | None, swarm: str) -> Path:
    """Return the data directory for these arguments of `join`."""
    if data_dir := data_dir or os.environ.get("P2PNODE_DATA_DIR"):
        return Path(data_dir).expanduser().absolute()
    if os.sep in swarm or swarm.startswith("."):
        raise ConfigError(
            f"swarm name '{swarm}' is not a valid directory name",
            "pass data_dir",
            code=ErrorCode.INVALID_VALUE,
            subject="swarm",
        )
    if not exists(default_data_dir()):
        # Create it with mode 0700, or a later `p2pnode run` would refuse to use it.
        prepare_directory(default_data_dir())
    return default_data_dir() / LOOPS / swarm
