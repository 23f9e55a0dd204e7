"""What a start means: each row of the guide's table, and the claims that must reset nobody."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pnode.errors import ConfigError
from p2pnode.node.startup.start_rules import (
    Begin,
    Decision,
    Join,
    Recall,
    Reported,
    Resume,
    Stated,
    Stored,
    Wait,
    decide_start,
    needs_reports,
)
from p2pnode.protocols.membership.rollback import sign_rollback
from p2pnode.protocols.membership.run_choice import Follow
from p2pnode.protocols.membership.visits import Visitor
from p2pnode.protocols.wire.limits import PLANNED_MEMBERS_MAX
from p2pnode.protocols.wire.messages import RollbackOrder, RunKind, RunNotice, RunStage
from p2pnode.storage.runs import Run, RunEnd, RunState
from tests.support.core import SWARM_ID, identity, roster_of
from tests.support.processes import ROOT

CREATOR, ME, BOB, CAT, STRANGER, BANNED = range(6)
ROSTER = roster_of(ME, BOB, CAT, STRANGER)
OLD = b"old run."
NEW = b"new run."
RUN = Run(
    directory=Path("0001-unnamed"),
    name="",
    id=OLD,
    state=RunState.SHARED,
    kind=RunKind.PLANNED,
    plan=100,
    partners=tuple(identity(each).peer for each in (BOB, CAT, BANNED)),
)
FINISHED = replace(RUN, end=RunEnd.FINAL, final_steps=100)
NAMED = replace(FINISHED, name="main")
ARCHIVED = replace(NAMED, is_archived=True)
OPEN_ENDED = replace(RUN, kind=RunKind.OPEN_ENDED, plan=0, partners=())
LEFT = replace(OPEN_ENDED, end=RunEnd.LEFT)
ALONE = replace(RUN, state=RunState.ALONE, partners=())
FROZEN = replace(RUN, end=RunEnd.AGREED)
ORDER = sign_rollback(identity(CREATOR), SWARM_ID, RollbackOrder(run=NEW, replaces=(OLD,)))
NO_RUN = "has its run"
PLAN_CHANGED = "steps in the run .* but now"
OTHER_KIND = "the run is (open-ended|planned)"
DAEMON = {"is_script": False, "continue_finished": True, "resume_step": "run"}


def choosing(number: int, run: bytes = OLD, **fields: Any) -> Visitor:
    notice = RunNotice(RunStage.CHOOSING, run, is_shared=bool(run), **fields)
    return Visitor(peer=identity(number).peer, notice=notice)


def at_zero(number: int, run: bytes = OLD, **fields: Any) -> Visitor:
    return choosing(number, run, starts_over=True, **fields)


def training(number: int, run: bytes = OLD, **fields: Any) -> Visitor:
    return Visitor(peer=identity(number).peer, notice=RunNotice(run=run, **fields))


def ahead(number: int) -> Visitor:
    return training(number, NEW, abandoned=(OLD,))


def start(
    run: Run | None,
    *visitors: Visitor,
    stored: dict[str, Any] | None = None,
    expects_more: bool = False,
    **arguments: Any,
) -> Decision | str:
    """Decide as a node does. By default, a script of three sites starts at step 0."""
    defaults = {"name": run.name if run else "", "plan": 100, "resume_step": 0, "min_members": 3}
    facts = Stored(data_dir=Path("data"), runs=[run] if run else [], run=run, **stored or {})
    stated = Stated(**defaults | arguments)
    me = identity(ME).peer
    reported = Reported(me=me, roster=ROSTER, visitors=visitors, expects_more=expects_more)
    decision = decide_start(facts, stated, reported if needs_reports(facts, stated) else None)
    if not isinstance(decision, ConfigError):
        return decision
    (refusal,) = (
        each for each in (NO_RUN, PLAN_CHANGED, OTHER_KIND) if re.search(each, str(decision))
    )
    return refusal


@pytest.mark.parametrize(("plan", "is_refused"), [(100, True), (0, False)])
def test_only_an_open_ended_run_may_have_more_members_than_a_plan_can_track(
    plan: int, is_refused: bool
) -> None:
    roster = roster_of(*range(1, PLANNED_MEMBERS_MAX + 1))
    stored = Stored(data_dir=Path("data"), runs=[], run=None)
    stated = Stated(name="", plan=plan, resume_step=0, min_members=1)
    reported = Reported(me=identity(ME).peer, roster=roster, visitors=(FRESH,), expects_more=False)
    decision = decide_start(stored, stated, reported)
    assert (isinstance(decision, ConfigError) and "256 members" in str(decision)) is is_refused


ALL = (at_zero(BOB), at_zero(CAT))
FRESH = at_zero(BOB, b"")
IN_RUN = training(BOB)
MOVED_ON = training(BOB, NEW, left=(OLD,), ended=(OLD,))
IN_OPEN_RUN = training(BOB, kind=RunKind.OPEN_ENDED, trains=False)
ROLLED_BACK = training(BOB, NEW, rollback=ORDER)
STARTS_OVER = Begin(abandoned=RUN)
RETURNS = Join(IN_RUN, known=RUN)

# By the first three columns of the guide's table: what is decided, and what should be.
TABLE = {
    "none | without a checkpoint |": lambda: [
        (start(None, FRESH), Begin()),
        (start(None, at_zero(CREATOR, b"")), Follow(at_zero(CREATOR, b""))),
        (start(None), Wait.PARTNER),
        (start(None, IN_RUN), Join(IN_RUN)),
        (start(RUN, FRESH, stored={"fits": False}), Begin()),
        (start(ALONE, FRESH, resume_step="run"), Begin()),
        (start(FINISHED, FRESH), Begin()),
    ],
    "none | at a checkpoint |": lambda: [
        (start(None, IN_RUN, resume_step=40), Join(IN_RUN)),
        (start(None, choosing(BOB), resume_step=40), Follow(choosing(BOB))),
        (start(None, resume_step=40, stored={"is_guest": True}), Wait.ADMISSION),
        (start(None, FRESH, resume_step=40), NO_RUN),
        (start(None, resume_step=40), NO_RUN),
        (start(RUN, stored={"fits": False}, resume_step=40), NO_RUN),
    ],
    "rolled back | without a checkpoint | are in the new run": lambda: [
        (start(RUN, ROLLED_BACK), Join(ROLLED_BACK)),
        (start(RUN, *ALL, stored={"rollback": RollbackOrder(run=OLD)}), Resume(RUN)),
    ],
    "finished | with `continue_finished=True` | do the same": lambda: [
        (
            start(FINISHED, FRESH, plan=200, resume_step=100, continue_finished=True),
            Begin(continued=FINISHED),
        ),
        (start(LEFT, plan=0, continue_finished=True), Resume(LEFT)),
    ],
    "finished | with its name, or at a checkpoint |": lambda: [
        (start(NAMED), Resume(NAMED, has_final_model=True)),
        (start(NAMED, plan=0), Resume(NAMED, has_final_model=True)),
        (start(FINISHED, resume_step=100), Resume(FINISHED, has_final_model=True)),
        (start(ARCHIVED), Recall(ARCHIVED)),
        (start(NAMED, plan=200), PLAN_CHANGED),
        (start(ARCHIVED, plan=200, resume_step=100), PLAN_CHANGED),
    ],
    "interrupted, and planned | at step 0 | are all at step 0, or there are none": lambda: [
        (start(RUN, *ALL), STARTS_OVER),
        (start(RUN, *ALL, plan=7), STARTS_OVER),
        (start(RUN, *ALL, training(STRANGER, trains=False)), STARTS_OVER),
        (start(RUN, FRESH, at_zero(CAT)), STARTS_OVER),
        (start(RUN, ahead(BOB), at_zero(CAT)), Join(ahead(BOB), abandoned=RUN)),
        (start(RUN, ahead(CREATOR)), Join(ahead(CREATOR), abandoned=RUN)),
        (start(ALONE, min_members=1), Begin(abandoned=ALONE)),
        (start(RUN, *ALL, may_start_over=False), Resume(RUN)),
        (start(FROZEN, *ALL), Resume(FROZEN)),
    ],
    "interrupted, and planned | at step 0 | are at step 0, but some stay away": lambda: [
        (start(RUN, at_zero(BOB)), Wait.RETURN),
        (start(RUN, at_zero(BOB), min_members=2, expects_more=True), Wait.RETURN),
        (start(RUN, at_zero(BOB), min_members=2), Resume(RUN)),
    ],
    "interrupted | only to evaluate | have started over": lambda: [
        (start(RUN, ahead(BOB), plan=0, trains=False), Join(ahead(BOB), abandoned=RUN))
    ],
    "interrupted, without a name | without a checkpoint | have all left, or seen it end": lambda: [
        (start(RUN, MOVED_ON), Join(MOVED_ON)),
        (start(RUN, MOVED_ON, resume_step=40), Resume(RUN)),
    ],
    "interrupted | | do anything else": lambda: [
        (start(RUN, IN_RUN, at_zero(CAT)), RETURNS),
        (start(RUN, choosing(BOB)), Resume(RUN)),
        (start(RUN, *ALL, choosing(STRANGER)), Resume(RUN)),
        (start(RUN, *ALL, resume_step=40), Resume(RUN)),
        (start(RUN, *ALL, resume_step="run"), Resume(RUN)),
        (start(RUN, *ALL, **DAEMON), Resume(RUN)),
        (start(OPEN_ENDED, *ALL, plan=0), Resume(OPEN_ENDED)),
        (start(RUN, IN_RUN, plan=200), RETURNS),
        (start(RUN, IN_RUN, plan=50, resume_step="run"), RETURNS),
        (start(RUN, IN_RUN, plan=200, resume_step=40), PLAN_CHANGED),
        (start(RUN, plan=200, **DAEMON), PLAN_CHANGED),
    ],
}


@pytest.mark.parametrize("run", [RUN, OPEN_ENDED], ids=["planned", "open-ended"])
@pytest.mark.parametrize(
    "leaver",
    [
        training(BOB, NEW, left=(OLD,)),
        training(CREATOR, NEW, left=(OLD,)),
        at_zero(BOB, b"", left=(OLD,)),
    ],
)
def test_nobody_follows_a_member_that_has_only_left(run: Run, leaver: Visitor) -> None:
    assert start(run, leaver, plan=run.plan, resume_step="run") == Resume(run)


def test_a_member_moves_on_once_all_its_partners_have_left() -> None:
    pair = replace(RUN, partners=(identity(BOB).peer,))
    gone = training(BOB, NEW, left=(OLD,))
    assert start(pair, gone, resume_step="run") == Join(gone)
    assert start(pair, choosing(BOB, b"", left=(OLD,)), resume_step="run") == Begin()
    assert start(pair, gone, resume_step=40) == Resume(pair)


def test_nobody_returns_to_an_open_ended_run_that_its_creator_has_ended() -> None:
    forgone = replace(OPEN_ENDED, end=RunEnd.FORGONE)
    assert start(forgone, plan=0, min_members=1, continue_finished=True) == Begin(continued=forgone)


def test_a_run_keeps_its_kind_once_it_is_shared() -> None:
    assert start(None, IN_OPEN_RUN) == OTHER_KIND
    assert start(OPEN_ENDED) == OTHER_KIND
    assert start(LEFT, continue_finished=True) == OTHER_KIND
    assert start(RUN, plan=0, **DAEMON) == OTHER_KIND
    assert start(RUN, plan=0, trains=False) == Resume(RUN)
    assert start(ALONE, plan=0, min_members=1) == Resume(ALONE)


@pytest.mark.parametrize("row", TABLE)
def test_decides_as_the_guide_says(row: str) -> None:
    decided, expected = zip(*TABLE[row](), strict=True)
    assert decided == expected


def test_the_guide_has_the_same_rows() -> None:
    guide = (ROOT / "docs/how-to/runs.md").read_text("utf-8")
    section = guide.partition("## Start again")[2].partition("\n## ")[0]
    without_links = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", section)
    _header, *rows = re.findall(r"^\| (.*) \| [^|]+ \|$", without_links, re.MULTILINE)
    assert rows == list(TABLE)


@pytest.mark.parametrize(
    "visitors",
    [
        pytest.param([], id="one member"),
        pytest.param([at_zero(BOB), at_zero(STRANGER, member="cat")], id="a new identity"),
        pytest.param([ahead(BOB)], id="a partner's false claim"),
        pytest.param([ahead(STRANGER), at_zero(BOB)], id="a stranger's false claim"),
        pytest.param([ahead(CREATOR), choosing(BOB)], id="the creator's, while one resumes"),
        pytest.param([at_zero(BOB), replace(at_zero(CAT), absent_s=1.0)], id="one has left"),
        pytest.param([at_zero(BOB), at_zero(CAT, NEW, name="other")], id="one has another name"),
        pytest.param([training(STRANGER, NEW, left=(OLD,), ended=(OLD,))], id="a stranger's end"),
        pytest.param([MOVED_ON, choosing(CAT)], id="only one partner has finished"),
    ],
)
def test_nothing_but_all_partners_resets_a_run(visitors: list[Visitor]) -> None:
    assert start(RUN, *visitors, min_members=1) == Resume(RUN)


def test_a_named_run_that_one_member_has_finished_does_not_start_over() -> None:
    run = replace(RUN, name="main")
    continuing = at_zero(BOB, b"", name="main", left=(OLD,))
    assert start(run, continuing, at_zero(CAT, name="main")) == Resume(run)
