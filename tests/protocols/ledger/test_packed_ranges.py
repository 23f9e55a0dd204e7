"""A restart and a rollback decode the ledger in pieces of a bounded size."""

from __future__ import annotations

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.ledger import packed_ranges
from tests.support.core import ledger_mode
from tests.support.ledger_swarm import TINY, LedgerSwarm

PIECE_ENTRIES = 7


@pytest.fixture
def swarm(monkeypatch: pytest.MonkeyPatch) -> LedgerSwarm:
    """Two paused nodes, each with several pieces' worth of entries."""
    monkeypatch.setattr(packed_ranges, "DECODED_BYTES_MAX", PIECE_ENTRIES * TINY.entry_bytes)
    made: LedgerSwarm = LedgerSwarm.of(2, sparse=TINY, cycle_s=0.25)
    made.run(10)
    made.converge()
    made.history.clear()
    return made


def entries_per_job(swarm: LedgerSwarm) -> list[int]:
    return [
        sum(len(entries.codes) for entries in job.add) // TINY.entry_bytes
        for job in swarm.effects(fx.Apply, 0)
    ]


def test_restart_applies_the_stored_entries_in_pieces(swarm: LedgerSwarm) -> None:
    entries = swarm.status(0).entries
    swarm.crash(0)
    swarm.restart(0)
    swarm.pause()
    for_new_trainer = ledger_mode(swarm.cores[0]).entries()
    assert sum(len(span.codes) for span in for_new_trainer) == entries * TINY.entry_bytes
    swarm.settle(20)
    assert sum(entries_per_job(swarm)) == entries
    assert max(entries_per_job(swarm)) == PIECE_ENTRIES
