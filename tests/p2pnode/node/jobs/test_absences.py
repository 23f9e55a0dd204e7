"""A node names the members whose data its model is forgetting, and no others."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from p2pnode import AlertCode, Node, Shard, Task
from p2pnode.node.jobs.absences import Absences
from p2pnode.protocols.api.jobs import Apply, Drift, StepsTaken, TakeSteps
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import author_of
from p2pnode.status.serialization import to_json
from p2pnode.tasks.digits import digits
from tests.support.core import log_of
from tests.support.nodes_with_ledger import make as make
from tests.support.nodes_with_ledger import together
from tests.support.waiting import until

BOB = author_of(log_of(1))
WITH_BOB = TakeSteps(0, 1, authors=2, peers=(BOB,))
ALONE = TakeSteps(0, 1)
UPDATE = Apply((EntryRange(log_of(1), 0, b"entry"),))


def at(steps: int, drift: Drift = Drift.NONE) -> StepsTaken:
    return StepsTaken(0, b"", 1.0, steps=steps, drift=drift)


def after_updates(*rounds: StepsTaken) -> Absences:
    absences = Absences()
    for result in rounds:
        absences.record_round(WITH_BOB, result)
        absences.record_updates(UPDATE)
    return absences


@pytest.mark.parametrize("drift", Drift)
def test_a_member_is_absent_under_its_name_until_its_next_update(drift: Drift) -> None:
    absences = after_updates(at(1000, Drift.CORRECTED), at(1030, drift))
    absences.record_names({BOB: "bob"})
    absences.record_round(ALONE, at(1200, drift))
    absences.record_names({})
    assert absences.absent == {BOB: "bob"}
    absences.record_updates(UPDATE)
    assert not absences.absent


def test_a_member_that_finishes_slightly_earlier_is_not_absent() -> None:
    absences = after_updates(at(100, Drift.CORRECTED), at(1000, Drift.CORRECTED))
    absences.record_round(ALONE, at(1140))
    assert not absences.absent


def test_a_slow_member_is_not_absent() -> None:
    absences = after_updates(at(1000, Drift.CORRECTED))
    absences.record_round(WITH_BOB, at(5000, Drift.CORRECTED))
    assert not absences.absent


@pytest.mark.parametrize("earlier", Drift)
def test_nobody_is_absent_without_recent_drift(earlier: Drift) -> None:
    absences = after_updates(at(100, earlier), at(1000))
    absences.record_round(ALONE, at(5000))
    assert not absences.absent


def odd_or_even_digits(shard: Shard) -> Task:
    task = digits(Shard())
    inputs, labels = task.train_data  # type: ignore[misc]
    is_local = labels % 2 == shard.index
    return replace(task, train_data=(inputs[is_local], labels[is_local]))


@pytest.mark.long
async def test_a_node_shows_drift_and_names_a_member_that_left(make: Callable[..., Node]) -> None:
    alice = make("alice", odd_or_even_digits, mode="sparse", shard_index=0)
    bob = make("bob", odd_or_even_digits, mode="sparse", shard_index=1)
    async with together(alice, bob):
        await until(lambda: to_json(alice.status())["drift"] == "corrected")
        await until(lambda: len(alice.status().members) == 2)
        assert not alice.status().absent_members
        await bob.stop()
        await until(lambda: alice.status().absent_members)
        status = alice.status()
    assert [member.name for member in status.absent_members] == ["bob"]
    assert AlertCode.MEMBER_ABSENT in {alert.code for alert in status.alerts}
