"""After `Finish`, a node publishes its last updates at once, and knows when peers have them."""

import math
from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.status.progress import collect_progress
from tests.support.core import identity, log_of
from tests.support.fake_ledgers import LedgerNode, ledger_swarm

SMALL = SparseCode(1000)
LARGE = SparseCode(400_000)
LAST_UPDATES = 12
SLOW_CYCLE_S = 1000.0  # No regular round starts during a test, except for the first.


class FinishingNode(LedgerNode):
    updates_left = math.inf

    def train(self, job: fx.TakeSteps) -> tuple[float, ev.Event]:
        self.updates_left -= 1
        return super().train(job if self.updates_left >= 0 else replace(job, count=0))


@pytest.mark.parametrize(
    ("code", "bytes_per_s"),
    [(SMALL, 1e3), (LARGE, 1e5), (LARGE, 1e9)],
    ids=["slow", "large", "fast"],
)
def test_last_updates_skip_the_schedule_and_count_as_delivered_once_they_have_arrived(
    code: SparseCode, bytes_per_s: float
) -> None:
    swarm = ledger_swarm(2, FinishingNode, sparse=code, cycle_s=SLOW_CYCLE_S)
    swarm.bytes_per_s = bytes_per_s
    swarm.run(20)
    before = swarm[0].ledger.count(log_of(0))
    swarm[0].updates_left = LAST_UPDATES
    swarm.post(0, ev.Finish())
    swarm.run(0.001)
    swarm.run_until(lambda: swarm[0].status.departure.is_published, 5, step_s=0.01)
    assert swarm[0].ledger.count(log_of(0)) == before + LAST_UPDATES * code.slices
    transfer_s = LAST_UPDATES * code.update_bytes / bytes_per_s
    swarm.run_until(lambda: swarm[0].status.departure.is_delivered, 3 + 2 * transfer_s, step_s=0.01)
    assert swarm[1].ledger.count(log_of(0)) == swarm[0].ledger.count(log_of(0))
    progress = collect_progress(swarm[0].core.status(swarm.now), peer_text(identity(0).peer))
    assert progress.online == (peer_text(identity(1).peer),)

    rounds = swarm[0].status.rounds
    swarm.run(2 * SLOW_CYCLE_S)
    assert swarm[0].status.rounds == rounds
