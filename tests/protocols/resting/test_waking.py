"""A satisfied member serves unsatisfied peers, but each only within a limit."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pnode.protocols.api.events import Pause, PauseReason
from p2pnode.protocols.resting.waking import ROUNDS_PER_UPDATE, SERVED_ROUNDS_MIN, WakeRule
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.core import identity

ANN, BOB = identity(1).peer, identity(2).peer


class Member:
    """Its rounds take a second."""

    def __init__(self, *, own_rounds: int = 0, reason: PauseReason = PauseReason.IDLE) -> None:
        self.model = SimpleNamespace(satisfied=frozenset())
        self.rule = WakeRule(cast(Any, SimpleNamespace(model=self.model, limits=LAPTOP, now=0.0)))
        self.now = 0.0
        self.run(own_rounds)
        self.rule.on_pause(Pause(True, reason))

    def run(self, seconds: int, *publishers: Any) -> int:
        """Return the number of its rounds, while some peers publish every second."""
        rounds = 0
        for _ in range(seconds):
            for peer in publishers:
                self.rule.on_update(peer, self.now)
            self.now += 1
            if self.rule.may_train:
                self.rule.on_round(self.now)
                rounds += 1
        return rounds


def test_a_peer_that_falls_silent_costs_only_a_few_rounds() -> None:
    member = Member()
    assert member.run(1, ANN) + member.run(100) == ROUNDS_PER_UPDATE


def test_rests_as_soon_as_the_peer_is_satisfied() -> None:
    member = Member()
    assert member.run(10, ANN) == 10
    member.model.satisfied = frozenset({ANN})
    assert member.run(10, ANN) == 0


@pytest.mark.parametrize("reason", [PauseReason.USER, PauseReason.WAITING])
def test_no_peer_ends_another_pause(reason: PauseReason) -> None:
    assert Member(reason=reason).run(10, ANN) == 0


@pytest.mark.parametrize("lies", [False, True], ids=["tireless", "satisfied now and then"])
def test_one_peer_gets_less_than_a_tenth_of_the_time(lies: bool) -> None:
    member = Member()
    rounds = 0
    for _ in range(1000):
        member.model.satisfied = frozenset()
        rounds += member.run(19, ANN)
        member.model.satisfied = frozenset({ANN} if lies else ())
        rounds += member.run(1, ANN)
    assert SERVED_ROUNDS_MIN < rounds < 0.1 * member.now


def test_a_newcomer_is_served_while_another_peer_is_ignored() -> None:
    member = Member()
    assert member.run(500, ANN) == SERVED_ROUNDS_MIN
    assert member.run(50, ANN, BOB) == 50


def test_a_member_that_has_needed_long_itself_serves_longer() -> None:
    assert Member(own_rounds=500).run(1500, ANN) == 1500


def test_a_peer_that_is_satisfied_at_the_end_of_each_round_is_limited_too() -> None:
    member = Member()
    rounds = 0
    for _ in range(20_000):
        member.model.satisfied = frozenset()
        member.rule.on_update(ANN, member.now)
        has_begun = member.rule.may_train
        member.now += 1
        member.model.satisfied = frozenset({ANN})
        if has_begun:
            member.rule.on_round(member.now)
            rounds += 1
    assert SERVED_ROUNDS_MIN < rounds < 0.1 * member.now
