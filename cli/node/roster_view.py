"""Show a swarm's members as a tree of invitations, with large branches collapsed."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path

from p2pnode.cli.render import Document, counted
from p2pnode.config.config import command
from p2pnode.config.invitation import USES

# A member that has brought more than `USES` others gets about this many lines for them.
BRANCH_LINES_MAX = 20


def roster_lines(roster: Sequence[Document], directory: Path) -> list[str]:
    """Return a line for each member, below its inviter.

    Args:
        roster: The members in order of rank, as the daemon reports them.
        directory: The node's data directory, for the suggested commands.
    """
    brought: defaultdict[str | None, list[Document]] = defaultdict(list)
    for member in roster:
        brought[member["brought_by"]].append(member)
    totals = Counter[str | None]()
    for member in reversed(roster):
        totals[member["brought_by"]] += 1 + totals[member["peer_id"]]

    def lines(member: Document, depth: int, room: float) -> Iterator[str]:
        peer = member["peer_id"]
        indent = "  " * depth
        yield indent + _describe(member)
        if depth and totals[peer] > USES:
            room = min(room, BRANCH_LINES_MAX)
            yield (
                f"{indent}  brought {totals[peer]} members, {len(brought[peer])} of them directly; "
                f"if they are fake: {command(f'peers ban {peer}', directory)}"
            )
        active = [other for other in brought[peer] if not other["dormant"]]
        share = (room - 3) / max(1, len(active))  # This member takes up to three lines.
        listed = active if share >= 1 else []
        for other in listed:
            yield from lines(other, depth + 1, share)
        if hidden := totals[peer] - sum(1 + totals[other["peer_id"]] for other in listed):
            reason = ", inactive for a month" if listed == active else ""
            yield f"{indent}  {counted(hidden, 'member')} not shown{reason}; --json lists all"

    return [line for creator in brought[None] for line in lines(creator, 0, math.inf)]


def _describe(member: Document) -> str:
    if not member["invited_by"]:
        return f"{member['name']}  created the swarm"
    joined = datetime.fromtimestamp(member["at"]).astimezone().strftime("%Y-%m-%d %H:%M")
    return f"{member['name']}  invited by {member['inviter']}, joined {joined}"
