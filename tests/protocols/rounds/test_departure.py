"""After `Finish`, a node publishes its last updates at once, and knows when peers have them."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.rounds.status import DepartureStatus
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.status.progress import SwarmProgress, collect_progress
from tests.support.core import identity, ledger_mode, log_of
from tests.support.ledger_swarm import LedgerSwarm

SMALL = SparseCode(1000)
LARGE = SparseCode(400_000)
LAST_UPDATES = 12
SLOW_CYCLE_S = 1000.0  # No regular round starts during a test, except for the first.


class FinishingSwarm(LedgerSwarm):
    """After `finish`, a node's trainer has `LAST_UPDATES` more updates."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.updates_left: Counter[int] = Counter()
        super().__init__(*args, **kwargs)

    def finish(self, number: int) -> None:
        self.updates_left[number] = LAST_UPDATES
        self.at(self.now, number, ev.Finish())
        self.run(0.001)

    def departure(self, number: int) -> DepartureStatus:
        departure = self.status(number).departure
        assert departure is not None
        return departure

    def progress(self, number: int) -> SwarmProgress:
        return collect_progress(
            self.cores[number].status(self.now), peer_text(identity(number).peer)
        )

    def count(self, number: int, *, author: int) -> int:
        return ledger_mode(self.cores[number]).ledger.count(log_of(author))

    def _train(self, number: int, job: fx.TakeSteps) -> tuple[float, ev.Event]:
        if number in self.updates_left:
            job = job if self.updates_left[number] > 0 else replace(job, count=0)
            self.updates_left[number] -= 1
        return super()._train(number, job)


@pytest.mark.parametrize(
    ("code", "bytes_per_s"),
    [(SMALL, 1e3), (LARGE, 1e5), (LARGE, 1e9)],
    ids=["slow", "large", "fast"],
)
def test_last_updates_skip_the_schedule_and_count_as_delivered_once_they_have_arrived(
    code: SparseCode, bytes_per_s: float
) -> None:
    swarm = FinishingSwarm.of(2, sparse=code, cycle_s=SLOW_CYCLE_S)
    swarm.bytes_per_s = bytes_per_s
    swarm.run(20)
    before = swarm.count(0, author=0)
    swarm.finish(0)
    swarm.run_until(lambda: swarm.departure(0).is_published, 5, step_s=0.01)
    assert swarm.count(0, author=0) == before + LAST_UPDATES * code.slices
    transfer_s = LAST_UPDATES * code.update_bytes / bytes_per_s
    swarm.run_until(lambda: swarm.departure(0).is_delivered, 3 + 2 * transfer_s, step_s=0.01)
    assert swarm.count(1, author=0) == swarm.count(0, author=0)
    assert swarm.progress(0).online == (peer_text(identity(1).peer),)

    rounds = swarm.status(0).rounds
    swarm.run(2 * SLOW_CYCLE_S)
    assert swarm.status(0).rounds == rounds
