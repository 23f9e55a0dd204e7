"""The number of participants follows departures, and ignores authors with negligible entries."""

import pytest

from p2pnode.protocols.api.effects import TakeSteps
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.settings import adapt_limits
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.rounds.participants import SILENT_ROUNDS_MAX, Participants
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.entries import CHAIN_BYTES, PrefixHash
from p2pnode.protocols.wire.identity import log_id
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.core import identity
from tests.support.fake_ledgers import ledger_swarm, sparse_entry
from tests.support.ledgers import SCOPE, vector_of
from tests.support.swarm import Swarm

CODE = SparseCode(2000)
LIMITS = adapt_limits(CODE, LAPTOP)
ME = 1
HONEST = range(1, 5)
MADE_UP = range(100, 105)


def filled(me: int = ME) -> Participants:
    """Return a node's view after 20 rounds of honest authors, and 100 negligible ones of Sybils."""
    ledger = Ledger(identity(me).peer, SCOPE, CODE, LIMITS, start=1)
    participants = Participants(ledger, identity(me).peer, LIMITS, entries_per_round=1, now=0.0)
    for authors, level, count in ((HONEST, 150, 20), (MADE_UP, 0, 100)):
        payload = CODE.pack(sparse_entry(CODE, level))
        for author in authors:
            for step in range(count):
                assert ledger.add(sign_batch(identity(author), SCOPE, step, 1, payload), 0.0)
            participants.on_update(identity(author).peer, 0.0)
    return participants


def counts(swarm: Swarm) -> list[int]:
    return [status.participants for status in swarm.statuses()]


def test_negligible_authors_are_not_participants() -> None:
    assert filled().count(1.0) == len(HONEST)
    assert filled(me=9).count(1.0) == len(HONEST) + 1, "a node without entries agrees"


def test_forged_size_of_an_old_log_hides_no_participants() -> None:
    """A checkpoint's sizes are unverified, and stay in the ledger even if its source is banned."""
    participants = filled()
    ledger = participants._ledger
    huge = PrefixHash(log_id(identity(ME).peer, 7), 1, b"\xff" * CHAIN_BYTES)
    ledger.adopt((*vector_of(ledger), huge))
    ledger.append_own(sparse_entry(CODE, 150))
    ledger.sign(identity(ME), 1, 1)
    assert participants.count(1.0) == len(HONEST)


def test_one_long_absence_is_not_a_slow_round() -> None:
    participants = filled()
    day_s = 86_400.0
    participants.on_update(identity(2).peer, day_s)
    assert participants.count(day_s) == 2
    assert participants.count(day_s + 20) == 1


@pytest.mark.parametrize("cycle_s", [1.0, 30.0])
def test_count_follows_departures_within_a_few_rounds(cycle_s: float) -> None:
    swarm = ledger_swarm(5, sparse=CODE, cycle_s=cycle_s)
    swarm.run(5.5 * cycle_s)
    assert counts(swarm) == [5] * 5
    swarm.stop(2, 3, 4)
    swarm.run(cycle_s)
    assert counts(swarm) == [5, 5], "one missed round is no departure"
    swarm.run((SILENT_ROUNDS_MAX + 1) * cycle_s)
    assert counts(swarm) == [2, 2]
    assert swarm.effects(TakeSteps, 0)[-1].authors == 2


def test_restarted_node_counts_only_active_members() -> None:
    swarm = ledger_swarm(5, sparse=CODE, cycle_s=1.0)
    swarm.run(6)
    swarm.stop(*range(5))
    swarm.start(0)
    swarm.run(2)
    assert (swarm[0].status.authors, counts(swarm)) == (5, [1])
    swarm.start(1)
    swarm.run(3 + SILENT_ROUNDS_MAX)
    assert counts(swarm) == [2, 2]


def test_member_that_is_100_times_slower_still_counts() -> None:
    """Its first few rounds teach the node how slow it is."""
    participants = filled()
    seen = []
    for second in range(1, 800):
        participants.on_update(identity(ME).peer, second)
        if second % 100 == 0:
            participants.on_update(identity(2).peer, second)
        seen.append(participants.count(second))
    assert set(seen[300:]) == {2}
    assert participants.count(700 + SILENT_ROUNDS_MAX * 100 + 1) == 1
