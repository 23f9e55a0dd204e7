"""Invite the members of an old swarm to the swarm that `p2pnode renew` has created."""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import TYPE_CHECKING

from p2pnode.cli.control import request
from p2pnode.cli.render import counted
from p2pnode.config.config import command
from p2pnode.errors import ConfigError, NotRunning
from p2pnode.protocols.wire.members import USES_MAX

if TYPE_CHECKING:
    from p2pnode.node.node import Node

log = logging.getLogger("p2pnode.run")

# Lists the members to invite into a swarm that was created again (`renew`).
RENEWED_FILE = "renewed.json"


def invite_members(node: Node) -> None:
    """Send the old swarm's members an invitation to `node`'s swarm. This blocks."""
    path = node.config.data_dir / RENEWED_FILE
    try:
        renewal = json.loads(path.read_bytes())
        invitation = node.admission.invite(uses=USES_MAX)
        answer = request(
            {"do": "renew", "invitation": invitation, "without": renewal["without"]},
            Path(renewal["directory"]),
        )
        if "at_rest" in answer:
            start = command("run", Path(renewal["directory"]))
            log.warning(
                "the members of the old swarm learn of this one when the old node runs again: %s",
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
            "the members of the old swarm can't be notified (%s); give them an invitation yourself",
            error,
        )
