"""Progress reaches nodes that are never connected to its author."""

from p2pnode.protocols.wire.identity import log_id
from tests.support.core import identity
from tests.support.fake_ledgers import ledger_swarm


def test_ledger_entry_travels_along_a_chain_of_meetings() -> None:
    swarm = ledger_swarm(4, cycle_s=2.0)
    swarm.run(5)
    author = log_id(identity(0).peer, 0)
    swarm.partition([0, 1], [2], [3])
    swarm.run(25)
    published = swarm[0].status.own_steps
    for pair, alone in (([1, 2], [[0], [3]]), ([2, 3], [[0], [1]])):
        swarm.frozen.add(0)
        swarm.partition(pair, *alone)
        swarm.run(25)
    assert max(step for who, step in swarm[1].trainer.sum if who == author) > published - 50
    for step in range(published - 50):
        assert (author, step) in swarm[3].trainer.sum
    assert not swarm.faults
