"""Pacing in `sparse` mode never stops a node from publishing for long."""

import pytest

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.replication.messages import VectorKind, VersionVector
from p2pnode.protocols.rounds.participants import ROUND_S_MIN, SILENT_ROUNDS_MAX
from p2pnode.protocols.sparse.code import SLICE, SparseCode
from p2pnode.protocols.wire.entries import AuthorSummary
from p2pnode.protocols.wire.limits import EDGE, LAPTOP
from tests.support.core import ledger_mode, log_of
from tests.support.fake_ledgers import ledger_swarm, mute
from tests.support.swarm import Swarm

# At the last size, an entry exceeds the initial congestion window.
SMALL = SparseCode(16)
LARGE = SparseCode(SLICE)
CYCLE_S = 0.25


def own_entries(swarm: Swarm) -> list[int]:
    return [status.own_steps for status in swarm.statuses()]


def rounds_in(swarm: Swarm, seconds: float) -> list[int]:
    before = own_entries(swarm)
    swarm.run(seconds)
    return [now - then for now, then in zip(own_entries(swarm), before, strict=True)]


def swarm_that_learned(count: int, code: SparseCode = SMALL, cycle_s: float = CYCLE_S) -> Swarm:
    """Return an idle, connected swarm whose nodes have the same ledger."""
    swarm = ledger_swarm(count, sparse=code, cycle_s=cycle_s)
    swarm.run(20)
    swarm.pause_all(True)
    swarm.run(20)
    assert len({ledger_mode(core).ledger.digest for core in swarm.cores.values()}) == 1
    return swarm


@pytest.mark.long
@pytest.mark.parametrize("count", [2, 4])
def test_publishing_resumes_after_links_break(count: int) -> None:
    """Regression test: entries that all nodes had were never acknowledged, so all nodes waited."""
    swarm = swarm_that_learned(count)
    for number in range(count):
        for other in range(number):
            swarm.cut(number, other)
    swarm.run(60)
    swarm.pause_all(False)
    assert min(rounds_in(swarm, 20 * CYCLE_S)) >= 10


@pytest.mark.long
def test_peer_that_never_requests_delays_publishing_only_briefly() -> None:
    swarm = swarm_that_learned(2)
    then = swarm[0].ledger.logs[log_of(0)].row
    swarm.pause_all(False)
    swarm.run(1)
    swarm.pause_all(True)
    swarm.run(1)
    mute(swarm, 1)
    swarm.cut(0, 1)
    swarm.run(20)
    swarm.inject(1, 0, VersionVector((then,), VectorKind.AGREE))
    before = own_entries(swarm)[0]
    swarm.pause_all(False)
    swarm.run(LAPTOP.silence_s_max)
    assert own_entries(swarm)[0] > before


@pytest.mark.long
def test_single_peers_claim_does_not_block_training() -> None:
    """The claim may concern the local log, other logs or a checkpoint.

    Regression test: a claim blocked a node for a minute, and trickled answers for hours.
    """
    swarm = swarm_that_learned(4)
    swarm.pause_all(False)
    swarm.run(5)
    mute(swarm, 1)
    ledger = swarm[0].ledger
    before = own_entries(swarm)[0]
    claims = [
        AuthorSummary(ledger.tag(log_of(author)), base, 1 << 40, bytes(16))
        for author, base in ((0, 0), (8, 0), (9, 1 << 20))
    ]
    for turn in range(60):
        claim = VersionVector((claims[turn % 3],), VectorKind.AGREE)
        swarm.inject(1, 0, claim, delay_s=turn / 3)
    swarm.run(20)
    assert own_entries(swarm)[0] >= before + 0.95 * 20 / CYCLE_S


def test_publishing_resumes_soon_after_a_network_stall() -> None:
    """The pongs sent during the stall are late, and none follow until more is published."""
    cycle_s = 10.0
    swarm = swarm_that_learned(3, LARGE, cycle_s)
    swarm.pause_all(False)
    swarm.run(cycle_s)
    for number in range(3):  # Each node produces one entry in this time.
        swarm.interrupt(number, 1.4 * cycle_s, is_silent=True)
    swarm.run(1.4 * cycle_s)
    assert min(rounds_in(swarm, 3 * cycle_s)) > 0


@pytest.mark.long
def test_early_rounds_follow_the_slowest_member() -> None:
    swarm = swarm_that_learned(3, cycle_s=1.0)
    swarm.pause_all(False)
    for number in (0, 1):
        swarm.post(number, ev.ModelImproving(True))
    ours, _, slow = rounds_in(swarm, 20)
    assert 19 <= slow <= ours <= slow + 4
    swarm.post(2, ev.ModelImproving(True))
    assert min(rounds_in(swarm, 20)) > 5 * slow
    swarm.post(2, ev.Pause(True))
    assert rounds_in(swarm, 2)[0] <= 5, "a silent member may be behind a slow link"
    swarm.run(SILENT_ROUNDS_MAX * ROUND_S_MIN)
    assert rounds_in(swarm, 5)[0] > 5 * 5, "it has left"
    swarm.post(0, ev.ModelImproving(False))
    assert rounds_in(swarm, 20)[0] <= 22


@pytest.mark.quality
def test_dense_updates_of_a_large_model_are_replicated_and_compacted() -> None:
    """A round of one author is 64 entries, 0.1 MB on the wire, and the ledger holds 12 MB."""
    code = SparseCode(1 << 20)
    swarm = ledger_swarm(3, limits=EDGE, sparse=code, cycle_s=10.0)
    swarm.run_until(lambda: swarm[0].status.compactions, 400, step_s=20)
    swarm.settle(60)
    assert min(own_entries(swarm)) >= 10 * code.slices
    for status in swarm.statuses():
        assert (status.compactions, status.adoptions) == (1, 0)
