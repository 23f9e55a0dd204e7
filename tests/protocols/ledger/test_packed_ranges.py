"""A restart and a rollback decode the ledger in pieces of a bounded size."""

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.ledger import packed_ranges
from tests.support.core import ledger_mode
from tests.support.fake_ledgers import TINY, ledger_swarm
from tests.support.swarm import Swarm

PIECE_ENTRIES = 7


@pytest.fixture
def swarm(monkeypatch: pytest.MonkeyPatch) -> Swarm:
    """Two paused nodes, each with several pieces' worth of entries."""
    monkeypatch.setattr(packed_ranges, "DECODED_BYTES_MAX", PIECE_ENTRIES * TINY.entry_bytes)
    made = ledger_swarm(2, sparse=TINY, cycle_s=0.25)
    made.run(10)
    made.converge()
    made.history.clear()
    return made


def entries_per_job(swarm: Swarm) -> list[int]:
    return [
        sum(len(entries.codes) for entries in job.add) // TINY.entry_bytes
        for job in swarm.effects(fx.Apply, 0)
    ]


def test_restart_applies_the_stored_entries_in_pieces(swarm: Swarm) -> None:
    entries = swarm[0].status.entries
    swarm.stop(0)
    swarm.start(0)
    swarm.pause_all()
    for_new_trainer = ledger_mode(swarm[0].core).entries()
    assert sum(len(span.codes) for span in for_new_trainer) == entries * TINY.entry_bytes
    swarm.settle(20)
    assert sum(entries_per_job(swarm)) == entries
    assert max(entries_per_job(swarm)) == PIECE_ENTRIES
