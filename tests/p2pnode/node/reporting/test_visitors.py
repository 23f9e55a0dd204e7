"""Which members count as being in another run, and which of those as a split."""

from dataclasses import replace
from typing import Any

import pytest

from p2pnode.node.reporting.visitors import collect_visitors
from p2pnode.protocols.membership.visits import Visitor
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.messages import RunNotice, RunStage

PEER = Identity(bytes(32)).peer
OWN = RunNotice(run=b"this run", name="fold", left=(b"finished",))
OTHER = RunNotice(run=b"that run", name="fold")


@pytest.mark.parametrize(
    ("changes", "absent_s", "splits"),
    [
        ({}, None, [True]),
        ({}, 30.0, [True]),
        ({"name": "next"}, None, [False]),
        ({"run": b"finished"}, None, [False]),
        ({"left": (OWN.run,)}, None, [False]),
        ({"stage": RunStage.CHOOSING}, None, []),
        ({"stage": RunStage.CHOOSING, "name": "next"}, None, [False]),
        ({"stage": RunStage.CHOOSING, "name": "next"}, 30.0, []),
        ({"stage": RunStage.STARTING, "run": OWN.run}, None, []),
    ],
)
def test_classifies_visitors(
    changes: dict[str, Any], absent_s: float | None, splits: list[bool]
) -> None:
    visitor = Visitor(peer=PEER, notice=replace(OTHER, **changes), absent_s=absent_s)
    assert [status.is_split for status in collect_visitors(OWN, [visitor])] == splits


def test_names_from_a_peer_are_printable() -> None:
    notice = replace(OTHER, name="a\nb", member="\x1b[2J")
    [status] = collect_visitors(OWN, [Visitor(peer=PEER, notice=notice)])
    assert (status.name + status.run + status.text).isprintable()
