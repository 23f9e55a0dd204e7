"""A training loop publishes under its node's terms, and its fragments may cross any job."""

import math
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import UseLayer
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.fake_ledgers import OFTEN_COMPACTING, LedgerNode, ledger_swarm
from tests.support.swarm import Swarm

STEP_S = 0.25


class EagerLoop(LedgerNode):
    """Publishes as soon as it may.

    Attributes:
        crosses: It publishes just before it learns of its next job of this kind.
    """

    crosses: type | None = None

    def poll(self) -> None:
        terms = self.trainer.terms
        if self.trainer.has_current_terms and terms.count and terms.compute_s < math.inf:
            self.post(self.make_entries(terms))

    def start_job(self, job: Any) -> None:
        terms = self.trainer.terms
        assert terms.is_on_hold != isinstance(job, fx.Apply | fx.Inspect | UseLayer)
        is_crossed = type(job) is self.crosses and terms.count > 0
        if is_crossed:
            self.crosses = None
        if is_crossed and not isinstance(job, fx.SaveSum):
            self.post(self.make_entries(terms))
        super().start_job(job)
        if is_crossed and isinstance(job, fx.SaveSum):  # A trainer saves without the fragment.
            self.post(self.make_entries(terms))


def started(count: int, **options: Any) -> Swarm:
    swarm = ledger_swarm(count, EagerLoop, is_loop=True, **OFTEN_COMPACTING["sparse"] | options)
    for loop in swarm.members:
        swarm.every(STEP_S, loop.poll)
    swarm.run(5)
    return swarm


def test_a_loop_keeps_the_cycle_and_publishes_nothing_while_paused() -> None:
    swarm = started(2, cycle_s=2.0)
    before = swarm[0].status.own_steps
    swarm.run(20)
    assert 9 <= swarm[0].status.own_steps - before <= 10
    swarm.converge()
    assert not swarm[0].trainer.terms.count


def test_a_loop_that_is_alone_may_publish_once_the_grace_period_ends() -> None:
    swarm = started(1, limits=replace(LAPTOP, startup_grace_s=6.0))
    assert not swarm[0].status.own_steps
    swarm.run(2)
    assert swarm[0].status.own_steps


def test_a_hash_that_a_fragment_has_crossed_is_repeated() -> None:
    swarm = started(2)
    swarm.post(1, ev.Pause(True))
    swarm[0].crosses = fx.Fingerprint
    swarm.run_until(lambda: swarm[0].status.state_digest, 2 * LAPTOP.fingerprint_s, STEP_S)
    assert len(swarm.effects(fx.Fingerprint, 0)) == 2
    assert swarm[0].status.state_at == swarm[0].status.ledger
    assert swarm[0].status.state_digest == swarm[0].trainer.state.hex()


def test_a_fragment_that_crosses_a_save_survives_a_restart() -> None:
    swarm = started(1)
    swarm.run_until(lambda: swarm[0].status.own_steps, 30)
    swarm[0].crosses = fx.SaveSum
    swarm.post(0, ev.SaveRequested(), delay_s=STEP_S / 2)
    swarm.run_until(lambda: swarm.effects(fx.TrimLedger), 5)
    assert swarm[0].crosses is None
    swarm.converge()
    before = swarm[0].trainer.sum
    swarm.stop(0)
    swarm.start(0)
    swarm.converge()
    assert swarm[0].trainer.sum == before


@pytest.mark.parametrize("job", [fx.Inspect, fx.Adopt])
@pytest.mark.parametrize("trains_alone", [False, True])
def test_a_fragment_that_crosses_an_adoption_leaves_one_sum(job: type, trains_alone: bool) -> None:
    swarm = started(3)
    swarm.partition([0], [1, 2])
    swarm.run(LAPTOP.outage_s_max + 10 if trains_alone else 40)
    swarm[0].crosses = job
    swarm.meet(0, 1)
    swarm.run_until(lambda: swarm[0].status.adoptions, 30)
    assert swarm[0].crosses is None
    ledger = swarm[0].ledger
    position = ledger.next_position
    swarm.run_until(lambda: ledger.next_position > position + 2, 10)
    swarm.converge()
    assert [status.adoptions for status in swarm.statuses()] == [1, 0, 0]
    assert not swarm.reports(fx.ReportKind.PEER_FAULT)
