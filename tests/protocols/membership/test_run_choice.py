"""Which run a starting member enters, and who leads."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.protocols.membership.run_choice import Follow, Lead, choose_run, is_on_the_way
from p2pnode.protocols.membership.visits import Visitor
from p2pnode.protocols.wire.messages import RUN_BYTES, RunNotice, RunStage
from tests.support.core import identity

ROSTER = [identity(number).peer for number in range(6)]
FIRST = b"1" * RUN_BYTES
SECOND = b"2" * RUN_BYTES
ALONE = Lead(resumes=False, followers=0)
PROPOSALS = st.builds(
    RunNotice,
    stage=st.just(RunStage.CHOOSING),
    run=st.sampled_from([b"", FIRST, SECOND]),
    name=st.sampled_from(["", "fold-1"]),
    takes_any=st.booleans(),
    left=st.sampled_from([(), (FIRST,), (SECOND,), (FIRST, SECOND)]),
)


def member(number: int, stage: RunStage = RunStage.CHOOSING, **notice: Any) -> Visitor:
    return Visitor(peer=identity(number).peer, notice=RunNotice(stage, **notice))


def training(number: int, run: bytes = FIRST, **notice: Any) -> Visitor:
    return member(number, RunStage.TRAINING, run=run, **notice)


def choose(me: Visitor, *others: Visitor) -> Follow | Lead:
    return choose_run(me, others, ROSTER)


def choices_of(members: Sequence[Visitor]) -> dict[Visitor, Follow | Lead]:
    return {me: choose(me, *(other for other in members if other is not me)) for me in members}


@st.composite
def groups(draw: st.DrawFn) -> list[Visitor]:
    """Generate members that are choosing, in any order of rank."""
    peers = draw(st.lists(st.sampled_from(ROSTER), min_size=1, unique=True))
    return [Visitor(peer=peer, notice=draw(PROPOSALS)) for peer in peers]


@given(groups())
def test_members_that_see_each_other_have_exactly_one_leader_per_name(
    members: list[Visitor],
) -> None:
    choices = choices_of(members)
    leaders = [me for me, choice in choices.items() if isinstance(choice, Lead)]
    names = {me.notice.name for me in members if not me.notice.takes_any}
    assert len(leaders) == max(1, len(names))
    for me, choice in choices.items():
        if isinstance(choice, Follow) and not me.notice.takes_any:
            assert choice.leader in leaders
            assert choice.leader.notice.name == me.notice.name


@given(groups())
def test_all_follow_the_leader_before_and_after_it_enters_its_run(group: list[Visitor]) -> None:
    members = [replace(me, notice=replace(me.notice, name="")) for me in group]
    choices = choices_of(members)
    [(leader, lead)] = [(me, each) for me, each in choices.items() if isinstance(each, Lead)]
    followers = [me for me in members if me is not leader]
    assert lead.followers == len(followers)
    assert all(choices[me] == Follow(leader) for me in followers)

    run = leader.notice.run if lead.resumes else b"3" * RUN_BYTES
    entered = replace(leader, notice=replace(leader.notice, stage=RunStage.STARTING, run=run))
    choices = choices_of([entered, *followers])
    assert all(choices[me] == Follow(entered) for me in followers)


def test_the_first_in_the_roster_leads() -> None:
    assert choose(member(2), member(3), member(1)) == Follow(member(1))


def test_a_guest_that_is_not_in_its_own_roster_yet_follows() -> None:
    assert choose(member(9), member(5)) == Follow(member(5))


def test_an_interrupted_run_is_resumed_unless_a_partner_has_finished_it() -> None:
    interrupted = member(1, run=FIRST)
    assert choose(interrupted, member(0)) == Lead(resumes=True, followers=1)
    assert choose(interrupted, member(2, left=(FIRST,))) == Lead(resumes=False, followers=1)


def test_a_run_in_progress_precedes_a_run_without_partners() -> None:
    assert choose(member(0, run=SECOND), training(1)) == Follow(training(1))


def test_a_member_returns_to_a_run_in_which_it_had_partners() -> None:
    returning = member(2, run=SECOND, is_shared=True)
    partner = member(3, run=SECOND, is_shared=True)
    assert choose(returning, training(0)) == Lead(resumes=True, followers=0)
    assert choose(partner, training(0), returning) == Follow(returning)
    assert choose(member(0, run=FIRST), returning) == Follow(returning)
    assert isinstance(choose(returning, member(0, run=FIRST, is_shared=True)), Lead)


def test_a_member_follows_partners_that_have_finished_its_run() -> None:
    moved_on = training(0, left=(SECOND,), ended=(SECOND,))
    assert choose(member(2, run=SECOND, is_shared=True), moved_on) == Follow(moved_on)


def test_a_newcomer_prefers_a_waiting_partner_to_a_run_that_the_partner_has_finished() -> None:
    straggler = training(0)
    partner = member(2, left=(FIRST,), ended=(FIRST,))
    assert choose(member(3), straggler, partner) == Follow(partner)
    assert choose(member(1), straggler, partner) == Lead(resumes=False, followers=1)
    assert choose(member(3, run=FIRST), straggler, partner) == Follow(straggler)


def test_a_member_that_has_only_left_a_run_draws_nobody_out_of_it() -> None:
    leaver = member(0, left=(FIRST,))
    returning = member(2, run=FIRST, is_shared=True)
    assert choose(returning, leaver) == Lead(resumes=True, followers=1)
    assert choose(member(3), leaver, returning) == Follow(returning)
    assert choose(member(3), leaver, training(1)) == Follow(training(1))


def test_prefers_its_own_run_and_then_a_member_that_serves_weights() -> None:
    starting = member(1, RunStage.STARTING, run=SECOND)
    assert choose(member(0, run=SECOND), starting, training(2)) == Follow(starting)
    assert choose(member(0), starting, training(2)) == Follow(training(2))


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(training(0, name="other"), id="another name"),
        pytest.param(training(0, name="other", takes_any=True), id="false claim"),
        pytest.param(training(0, SECOND), id="finished"),
        pytest.param(training(0, b"short"), id="invalid id"),
        pytest.param(training(9), id="no member"),
        pytest.param(replace(training(0), absent_s=0.0), id="gone from its run"),
        pytest.param(replace(member(0), absent_s=0.0), id="gone while choosing"),
    ],
)
def test_ignores_a_member_that_it_cannot_meet(other: Visitor) -> None:
    assert choose(member(1, left=(SECOND,)), other) == ALONE


def test_a_member_that_takes_any_run_follows_any_name() -> None:
    for other in (training(1, name="fold-1"), member(1, name="fold-1")):
        assert choose(member(0, run=SECOND, takes_any=True), other) == Follow(other)


def test_does_not_wait_for_a_leader_that_has_gone() -> None:
    leader = member(0, RunStage.STARTING, run=FIRST)
    assert choose(member(1), leader) == Follow(leader)
    assert choose(member(1), replace(leader, absent_s=0.0)) == ALONE


@pytest.mark.parametrize(
    ("visitor", "is_coming"),
    [
        (member(1), True),
        (member(1, RunStage.STARTING, run=FIRST), True),
        (member(1, RunStage.STARTING, run=SECOND), False),
        (member(1, name="other"), False),
        (member(1, left=(FIRST,)), False),
    ],
)
def test_knows_who_is_on_the_way_into_its_run(visitor: Visitor, is_coming: bool) -> None:
    assert is_on_the_way(training(0).notice, visitor) == is_coming
