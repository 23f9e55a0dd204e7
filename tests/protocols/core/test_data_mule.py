"""Progress reaches nodes that are never connected to its author."""

from __future__ import annotations

from p2pnode.protocols.wire.identity import log_id
from tests.support.core import (
    identity,
)
from tests.support.ledger_swarm import LedgerSwarm, ledger_core


def test_ledger_entry_travels_along_a_chain_of_meetings() -> None:
    swarm = LedgerSwarm({i: ledger_core(i, cycle_s=2.0) for i in range(4)}, seed=1)
    swarm.join()
    swarm.run(5)
    author = log_id(identity(0).peer, 0)
    swarm.part([0, 1], [2], [3])
    swarm.run(25)
    published = swarm.status(0).own_steps
    for pair, alone in (([1, 2], [[0], [3]]), ([2, 3], [[0], [1]])):
        swarm.frozen.add(0)
        swarm.part(pair, *alone)
        swarm.run(25)
    assert max(step for who, step in swarm.trainers[1].sum if who == author) > published - 50
    for step in range(published - 50):
        assert (author, step) in swarm.trainers[3].sum
    assert not any("FAULT" in key for key in swarm.counts), swarm.counts
