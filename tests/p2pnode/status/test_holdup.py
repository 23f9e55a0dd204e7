"""Each wait says who is missing, since when, and how to end it."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pnode.protocols.rounds.planned.status import MemberProgress, Wait
from p2pnode.status.holdup import GET_FINAL_MODEL, HoldupCause, find_holdup
from p2pnode.status.progress import SwarmProgress

NOW = 1000.0
WAIT = Wait(
    until=NOW + 120, silent_since=None, is_heard=True, stepped_at=NOW, first_step=0, restarts=0
)
CAT = MemberProgress(id="c", name="cat", plan=640, steps=186, is_stepping=True)
NOBODY = SwarmProgress(members=(), online=(), recent=(), ledger=None, is_paused=False)


def waiting(**changes: Any) -> SwarmProgress:
    cat = replace(CAT, wait=replace(WAIT, **changes))
    return replace(NOBODY, members=(cat,), quorum=2, present=3)


@pytest.mark.parametrize(
    ("progress", "cause", "facts"),
    [
        (waiting(silent_since=NOW - 180), HoldupCause.SILENT, ["cat", "3 min", "2 min"]),
        (replace(waiting(silent_since=NOW - 7), refused=("c",)), HoldupCause.REFUSED, ["7 s"]),
        (waiting(silent_since=NOW, is_in_transit=True), HoldupCause.SILENT, ["cat"]),
        (replace(waiting(), absent_at={"c": NOW}), HoldupCause.SILENT, ["cat", "absent"]),
        (waiting(stepped_at=NOW - 7200), HoldupCause.BUSY, ["cat", "2.0 h"]),
        (waiting(first_step=400), HoldupCause.CATCHING_UP, ["186", "400"]),
        (waiting(first_step=400, restarts=7), HoldupCause.RESTARTING, ["7"]),
        (waiting(silent_since=NOW, is_heard=False), HoldupCause.SILENT, [GET_FINAL_MODEL]),
        (replace(NOBODY, quorum=5, present=4), HoldupCause.TOO_FEW, ["4", "5"]),
    ],
)
def test_a_wait_names_its_cause_and_the_command_that_ends_it(
    progress: SwarmProgress, cause: HoldupCause, facts: list[str]
) -> None:
    holdup = find_holdup(progress, Path("site"), NOW)
    assert holdup is not None
    assert holdup.cause is cause
    assert all(fact in str(holdup) for fact in facts)
    assert "p2pnode proceed --data-dir site" in holdup.hints[-1]


def test_the_patience_is_not_promised_to_end_a_wait_for_the_quorum() -> None:
    holdup = find_holdup(replace(waiting(silent_since=NOW), quorum=3), Path("site"), NOW)
    assert "min_members" in str(holdup)
    assert "patience" not in str(holdup)


@pytest.mark.parametrize(
    ("progress", "cause"),
    [
        (waiting(), HoldupCause.SLOWER),
        (waiting(is_in_transit=True, stepped_at=NOW - 7200), HoldupCause.IN_TRANSIT),
    ],
)
def test_a_slower_member_or_link_needs_no_remedy(
    progress: SwarmProgress, cause: HoldupCause
) -> None:
    holdup = find_holdup(progress, Path("site"), NOW)
    assert holdup is not None
    assert (holdup.cause, holdup.hints) == (cause, ())
    assert find_holdup(NOBODY, Path("site"), NOW) is None


@pytest.mark.parametrize(
    ("wait", "cause"),
    [
        (replace(WAIT, silent_since=NOW - 30), HoldupCause.SILENT),
        (replace(WAIT, stepped_at=NOW - 30), HoldupCause.BUSY),
    ],
)
def test_a_long_wait_at_the_end_of_an_open_ended_run_has_a_remedy(
    wait: Wait, cause: HoldupCause
) -> None:
    cat = replace(CAT, plan=0, is_stepping=False, wait=wait)
    progress = replace(NOBODY, members=(cat,), is_ending=True, ends_run=True)
    holdup = find_holdup(progress, Path("site"), NOW)
    assert holdup is not None
    assert holdup.cause is cause
    assert "p2pnode proceed --data-dir site" in holdup.hints[-1]
    assert GET_FINAL_MODEL not in holdup.hints
