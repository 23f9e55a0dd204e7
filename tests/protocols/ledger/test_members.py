"""Only members can add entries. A ban stops new entries, and removes none."""

import pytest

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.messages import RecordKind
from tests.support.core import SWARM_ID, arrival, identity, roster_of
from tests.support.fake_ledgers import LedgerNode
from tests.support.swarm import Swarm

OUT = 3
NEWCOMER = 4


def make_swarm(rosters: list[Roster], *, joins: bool = True) -> Swarm:
    """Create nodes in `scalars` mode, each with its own roster."""
    nodes = [LedgerNode(cycle_s=2.0, roster=roster) for roster in rosters]
    swarm = Swarm.started(nodes, joins=joins)
    swarm[OUT].is_attacker = True
    return swarm


def ban(swarm: Swarm, by: int, member: int = OUT) -> None:
    swarm.post(by, ev.BanPeer(identity(member).peer, b"next key"))


def test_ban_stops_new_entries_and_removes_none() -> None:
    swarm = make_swarm([roster_of(1, 2, OUT) for _ in range(4)])
    swarm.run(8)
    before = swarm.entries(OUT, at=0)
    ban(swarm, 0)
    swarm.run(1)
    at_ban = max(swarm.entries(OUT, at=number) for number in range(3))
    swarm.run(8)
    swarm.settle(60, (0, 1, 2))
    assert 0 < before <= swarm.entries(OUT, at=1) <= at_ban < swarm[OUT].status.own_steps


@pytest.mark.parametrize("is_training", [False, True])
@pytest.mark.parametrize("near", [(4,), (2, 4), (1, 2, 4)])
def test_converges_after_different_amounts_of_a_banned_members_entries(
    near: tuple[int, ...], is_training: bool
) -> None:
    """The nodes `near` the banned member go on applying its entries until they meet the creator."""
    honest = (0, 1, 2, 4)
    swarm = make_swarm([roster_of(1, 2, 3, 4) for _ in range(5)])
    swarm.run(8)
    for number in honest:
        swarm.post(number, ev.Pause(not is_training))
    swarm.run(1)
    swarm.partition(set(honest) - set(near), [OUT, *near])
    ban(swarm, 0)
    swarm.run(8)
    few = swarm.entries(OUT, at=0)
    assert 0 < few < swarm.entries(OUT, at=4)

    swarm.meet(0, *near)
    swarm.run(5)
    swarm.settle(120, honest)
    assert swarm.entries(OUT, at=0) >= few


def test_entries_of_a_new_member_count_everywhere() -> None:
    swarm = make_swarm([*(roster_of(1, 2, 3) for _ in range(4)), Roster(SWARM_ID)], joins=False)
    for number in (1, 2, 3):
        swarm.join(number, 0)
    swarm.run(5)
    swarm.post(1, arrival(NEWCOMER, at=1))
    swarm.run(0.1)
    swarm.join(NEWCOMER, 1)
    swarm.run(8)
    swarm.settle(20)
    assert swarm.entries(NEWCOMER, at=0) == swarm[NEWCOMER].status.own_steps > 0


def test_node_with_empty_ledger_fetches_entries_from_before_a_ban() -> None:
    """After disk damage, membership records are recovered, and entries come from peers."""
    swarm = make_swarm([roster_of(1, 2, 3, NEWCOMER) for _ in range(5)])
    swarm.stop(NEWCOMER)
    swarm.run(8)
    ban(swarm, 0)
    swarm.run(1)
    known = swarm[0].core._roster.roster.records_for(RecordKind.BAN, identity(1).peer).values()
    roster = roster_of(1, 2, 3, NEWCOMER)
    roster.add(RecordKind.BAN, [record.signed for record in known])
    swarm[NEWCOMER].boot(roster=roster)
    swarm.join(NEWCOMER, 0, 1)
    swarm.run(5)
    swarm.settle(20, (0, 1, 2, NEWCOMER))
    assert swarm.entries(OUT, at=NEWCOMER) == swarm.entries(OUT, at=0) > 0


def test_entries_of_non_members_do_not_count() -> None:
    swarm = make_swarm([roster_of(1, 2) for _ in range(4)])
    swarm.run(8)
    assert swarm[OUT].status.own_steps > 0
    assert [swarm.entries(OUT, at=number) for number in range(3)] == [0] * 3
    swarm.settle(20, (0, 1, 2))
