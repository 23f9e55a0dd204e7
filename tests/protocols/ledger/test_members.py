"""Only members can add entries. A ban stops new entries, and removes none."""

from __future__ import annotations

import pytest

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.ledger.settings import ScalarsSettings
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.messages import RecordKind
from tests.support.core import (
    SWARM_ID,
    address,
    arrival,
    identity,
    ledger_mode,
    log_of,
    make_core,
    roster_of,
)
from tests.support.ledger_swarm import CODE, LedgerSwarm

OUT = 3
NEWCOMER = 4


def make_swarm(rosters: list[Roster]) -> LedgerSwarm:
    """Create nodes in `scalars` mode, each with its own roster."""
    settings = ScalarsSettings(CODE, cycle_s=2.0)
    swarm = LedgerSwarm(
        {
            n: make_core(n, models=False, scalars=settings, roster=roster)
            for n, roster in enumerate(rosters)
        }
    )
    swarm.attackers.add(OUT)
    return swarm


def ban(swarm: LedgerSwarm, by: int, member: int = OUT) -> None:
    swarm.at(swarm.now, by, ev.BanPeer(identity(member).peer, b"next key"))


def meet(swarm: LedgerSwarm, joiner: int, *others: int) -> None:
    for other in others:
        swarm.at(swarm.now, joiner, ev.Join((address(other),)))


def entries(swarm: LedgerSwarm, number: int, author: int) -> int:
    """How many of an author's entries count for a node."""
    return (
        ledger_mode(swarm.cores[number])
        .ledger.author_counts(identity(author).peer)
        .get(log_of(author), 0)
    )


def test_ban_stops_new_entries_and_removes_none() -> None:
    swarm = make_swarm([roster_of(1, 2, OUT) for _ in range(4)])
    swarm.join()
    swarm.run(8)
    before = entries(swarm, 0, OUT)
    ban(swarm, 0)
    swarm.run(1)
    at_ban = max(entries(swarm, number, OUT) for number in range(3))
    swarm.run(8)
    swarm.pause()
    swarm.settle(60, (0, 1, 2))
    assert 0 < before <= entries(swarm, 1, OUT) <= at_ban < swarm.status(OUT).own_steps


@pytest.mark.parametrize("is_training", [False, True])
@pytest.mark.parametrize("near", [(4,), (2, 4), (1, 2, 4)])
def test_converges_after_different_amounts_of_a_banned_members_entries(
    near: tuple[int, ...], is_training: bool
) -> None:
    """The nodes `near` the banned member go on applying its entries until they meet the creator."""
    honest = (0, 1, 2, 4)
    swarm = make_swarm([roster_of(1, 2, 3, 4) for _ in range(5)])
    swarm.join()
    swarm.run(8)
    for number in honest:
        swarm.at(swarm.now, number, ev.Pause(not is_training))
    swarm.run(1)
    swarm.part(set(honest) - set(near), [OUT, *near])
    ban(swarm, 0)
    swarm.run(8)
    few = entries(swarm, 0, OUT)
    assert 0 < few < entries(swarm, 4, OUT)

    swarm.meet(0, *near)
    swarm.run(5)
    swarm.pause()
    swarm.settle(120, honest)
    assert entries(swarm, 0, OUT) >= few


def test_entries_of_a_new_member_count_everywhere() -> None:
    swarm = make_swarm([*(roster_of(1, 2, 3) for _ in range(4)), Roster(SWARM_ID)])
    for number in (1, 2, 3):
        meet(swarm, number, 0)
    swarm.run(5)
    swarm.at(swarm.now, 1, arrival(NEWCOMER, at=1))
    swarm.run(0.1)
    meet(swarm, NEWCOMER, 1)
    swarm.run(8)
    swarm.pause()
    swarm.settle(20)
    assert entries(swarm, 0, NEWCOMER) == swarm.status(NEWCOMER).own_steps > 0


def test_node_with_empty_ledger_fetches_entries_from_before_a_ban() -> None:
    """After disk damage, membership records are recovered, and entries come from peers."""
    swarm = make_swarm([roster_of(1, 2, 3, NEWCOMER) for _ in range(5)])
    swarm.frozen.add(NEWCOMER)
    for number in (1, 2, 3):
        meet(swarm, number, 0)
    swarm.run(8)
    ban(swarm, 0)
    swarm.run(1)
    known = swarm.cores[0]._roster.roster.records_for(RecordKind.BAN, identity(1).peer).values()
    roster = roster_of(1, 2, 3, NEWCOMER)
    roster.add(RecordKind.BAN, [record.signed for record in known])
    settings = ScalarsSettings(CODE, cycle_s=2.0)
    swarm.cores[NEWCOMER] = make_core(
        NEWCOMER, models=False, scalars=settings, roster=roster, now=swarm.now
    )
    swarm.frozen.clear()
    meet(swarm, NEWCOMER, 0, 1)
    swarm.run(5)
    swarm.pause()
    swarm.settle(20, (0, 1, 2, NEWCOMER))
    assert entries(swarm, NEWCOMER, OUT) == entries(swarm, 0, OUT) > 0


def test_entries_of_non_members_do_not_count() -> None:
    swarm = make_swarm([roster_of(1, 2) for _ in range(4)])
    swarm.join()
    swarm.run(8)
    assert swarm.status(OUT).own_steps > 0
    assert [entries(swarm, number, OUT) for number in range(3)] == [0] * 3
    swarm.pause()
    swarm.settle(20, (0, 1, 2))
