"""What `tune` and `train` share: their node's settings, and messages that name their flags."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from p2pnode.cli.argv import read_invitations
from p2pnode.config.invitation import is_invitation
from p2pnode.config.loading import assignments
from p2pnode.errors import ConfigError, ErrorCode

NODE_DIRECTORY = "node"  # Within --out.


def read_invitation(argument: str) -> str | None:
    """Return the invitation that an argument holds, or names as @FILE. Otherwise return None."""
    if is_invitation(argument) or argument.startswith("@"):
        return read_invitations([argument])[0]
    return None


def node_config(
    sets: list[str] | None, *, name: str | None, public_network: bool | None
) -> dict[str, object]:
    """Return the node's settings for these flags."""
    config: dict[str, object] = {**assignments(sets), "mode": "sparse"}
    if name:
        config["name"] = name
    if public_network:
        config["public_network"] = True
    return config


def refuse_creator_flags(flags: dict[str, object]) -> None:
    """Raise `ConfigError` if an invited member has given one of the creator's flags."""
    if given := [f"--{name}" for name, value in flags.items() if value]:
        raise ConfigError(
            f"only the swarm's creator can choose {given[0]}; omit it",
            code=ErrorCode.UNUSED_SETTING,
            subject=given[0],
        )


@contextmanager
def naming_out_flag() -> Iterator[None]:
    """Reword a `ConfigError`, because these commands have --out where the node has --data-dir."""
    try:
        yield
    except ConfigError as error:
        message = re.sub(r"(?<=another )(with )?--data-dir", r"\1--out", str(error))
        message = message.replace("take a new data directory", "use another --out")
        raise ConfigError(message, code=error.code, subject=error.subject) from None
