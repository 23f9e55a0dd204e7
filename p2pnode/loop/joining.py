"""Find the invitation of a training loop, and report which swarm the loop is in.

All members can run one script: the creator prints an invitation, and the others put it into the
variable that the daemon reads too.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from p2pnode.config.config import DEFAULT_SWARM
from p2pnode.config.invitation import date, decode, is_invitation, read_join
from p2pnode.errors import ConfigError, ControlError, ErrorCode, NotRunning
from p2pnode.loop.notices import notify, show_secret
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.network.access import key_file
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.storage.directory import peer_id

JOIN_VARIABLE = "P2PNODE_JOIN"


def find_invitation(argument: str | Sequence[str] | None, swarm: str) -> tuple[str | None, str]:
    """Return the invitation to join with, if any, and the name of the swarm.

    Args:
        argument: The invitation that was passed to `join`. If it is blank, `JOIN_VARIABLE` is used.
        swarm: The name that was passed to `join`.

    Raises:
        ConfigError: The invitation is invalid, or the variable leads to a swarm of another name.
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
    # One variable must not lead all folds of a cross-validation into the same swarm.
    if not given and swarm not in (DEFAULT_SWARM, name):
        raise ConfigError(
            f"{JOIN_VARIABLE} holds an invitation to the swarm '{name}', but this script joins "
            f"'{swarm}'; unset the variable, or set it to an invitation to '{swarm}'",
            code=ErrorCode.WRONG_SWARM,
            subject=JOIN_VARIABLE,
        )
    return invitation, name


def _to_texts(value: object) -> list[str]:
    """Return the strings in an invitation or a list of them, except blank ones."""
    items: Sequence[Any] = value if isinstance(value, list | tuple) else [value or ""]
    if not all(isinstance(item, str) for item in items):
        raise ConfigError(
            "invitation must be a string or a list of strings; for a file, pass '@FILE'",
            code=ErrorCode.INVALID_VALUE,
            subject="invitation",
        )
    return [item.strip() for item in items if item.strip()]


def is_own_invitation(invitation: str, directory: Path) -> bool:
    """Return True if the member in `directory` has made the invitation, and so does not need it."""
    if not is_invitation(invitation) or "," in invitation:
        return False
    with suppress(ConfigError, OSError):  # The node reports an unusable directory.
        is_member = (directory / key_file.FILE).exists()
        return is_member and peer_id(directory) == peer_text(decode(invitation).peer)
    return False


def report_membership(directory: Path, *, trains: bool) -> None:
    """Report whether the loop has peers. Until another member has joined, show an invitation.

    Args:
        directory: The node's data directory.
        trains: False if the member only evaluates, or has no model.
    """
    alone = "training alone" if trains else "alone"
    with suppress(ControlError, NotRunning, TimeoutError):  # A node that stops is reported.
        status = fetch_status(directory)
        inviters = [row["invited_by"] for row in ask(directory, {"do": "peers"})["roster"]]
        membership = f"the swarm '{status.swarm}' as {status.name}"
        if status.peers:
            notify(f"joined {membership}")
        elif inviters != [None]:
            notify(f"joining {membership}; {alone} until a peer is connected")
        else:
            answer = ask(directory, {"do": "invite"})
            notify(f"created {membership}; {alone} until others join with this invitation:")
            show_invitation(answer)


def show_invitation(answer: Mapping[str, Any]) -> None:
    """Show the node's answer to `invite` on stderr."""
    show_secret(f"  export {JOIN_VARIABLE}={answer['invitation']}")
    notify(
        f"keep it secret: until {date(answer['expires'])}, it lets up to {answer['uses']} "
        "nodes read and change the model"
    )
    warn_of_reach(answer)


def warn_of_reach(document: Mapping[str, Any]) -> None:
    """Show the warning in the node's answer to `invite`, if there is one."""
    if document["warning"]:
        _warn_once(document["warning"])


@lru_cache(maxsize=1)  # A script may invite right after `join` has printed an invitation.
def _warn_once(warning: str) -> None:
    notify(f"warning: {warning}")
