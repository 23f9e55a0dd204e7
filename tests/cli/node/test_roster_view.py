"""`p2pnode peers` lists members below their inviters, and collapses a flood of members."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from p2pnode.cli.node.roster_view import roster_lines
from p2pnode.cli.render import Document


def row(name: str, by: str | None, *, dormant: bool = False) -> Document:
    sponsors = dict.fromkeys(("invited_by", "inviter", "brought_by"), by)
    return {"peer_id": name, "name": name, "at": 1_800_000_000, "dormant": dormant, **sponsors}


def test_lists_members_below_their_inviters_and_folds_dormant_members() -> None:
    roster = [row("alice", None), row("bob", "alice"), row("old", "alice", dormant=True)]
    first, second, third = roster_lines(roster, Path("node"))
    assert first == "alice  created the swarm"
    assert re.fullmatch(r"  bob  invited by alice, joined 2027-01-1\d \d\d:\d\d", second)
    assert "1 member not shown" in third


@pytest.mark.parametrize("width", [1, 3, 20, 1000])
def test_flood_is_folded_below_the_ban_that_ends_it(width: int) -> None:
    names = ["eve", *(f"key{number}" for number in range(1000))]
    roster = [row("alice", None), row("eve", "alice"), row("bob", "alice")]
    roster += [row(name, names[index // width]) for index, name in enumerate(names[1:])]
    lines = roster_lines(roster, Path("node"))
    assert "brought 1000 members" in lines[2]
    assert "p2pnode peers ban eve" in lines[2]
    assert lines[-1].startswith("  bob")
    assert len(lines) < 50
