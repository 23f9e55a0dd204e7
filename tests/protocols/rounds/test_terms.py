"""A training loop publishes under its node's terms, and its fragments may cross any job."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.core import ledger_mode
from tests.support.ledger_swarm import OFTEN_COMPACTING, LedgerSwarm

STEP_S = 0.25


class LoopSwarm(LedgerSwarm):
    """Each loop publishes as soon as it may.

    Attributes:
        crosses: Node 0 publishes just before it learns of its next job of this kind.
    """

    crosses: type | None = None

    def run(self, seconds: float) -> None:
        for _ in range(math.ceil(seconds / STEP_S)):
            for number, trainer in self.trainers.items():
                terms = trainer.terms
                if trainer.has_current_terms and terms.count and terms.compute_s < math.inf:
                    self._publish(number)
            super().run(STEP_S)

    def _publish(self, number: int) -> None:
        self.at(self.now, number, self._make_entries(number, self.trainers[number].terms))

    def _start_job(self, number: int, job: Any) -> None:
        terms = self.trainers[number].terms
        assert terms.is_on_hold != isinstance(job, fx.Apply | fx.Inspect)
        is_crossed = number == 0 and type(job) is self.crosses and terms.count > 0
        if is_crossed:
            self.crosses = None
        if is_crossed and not isinstance(job, fx.SaveSum):
            self._publish(number)
        super()._start_job(number, job)
        if is_crossed and isinstance(job, fx.SaveSum):  # A trainer saves without the fragment.
            self._publish(number)


def started(count: int, **options: Any) -> LoopSwarm:
    swarm: LoopSwarm = LoopSwarm.of(count, is_loop=True, **OFTEN_COMPACTING["sparse"] | options)
    swarm.run(5)
    return swarm


def test_a_loop_keeps_the_cycle_and_publishes_nothing_while_paused() -> None:
    swarm = started(2, cycle_s=2.0)
    before = swarm.status(0).own_steps
    swarm.run(20)
    assert 9 <= swarm.status(0).own_steps - before <= 10
    swarm.converge()
    assert not swarm.trainers[0].terms.count


def test_a_loop_that_is_alone_may_publish_once_the_grace_period_ends() -> None:
    swarm = started(1, limits=replace(LAPTOP, startup_grace_s=6.0))
    assert not swarm.status(0).own_steps
    swarm.run(2)
    assert swarm.status(0).own_steps


def test_a_hash_that_a_fragment_has_crossed_is_repeated() -> None:
    swarm = started(2)
    swarm.at(swarm.now, 1, ev.Pause(True))
    swarm.crosses = fx.Fingerprint
    swarm.run_until(lambda: swarm.status(0).state_digest, 2 * LAPTOP.fingerprint_s, STEP_S)
    assert len(swarm.effects(fx.Fingerprint, 0)) == 2
    assert swarm.status(0).state_at == swarm.status(0).ledger
    assert swarm.status(0).state_digest == swarm.trainers[0].state.hex()


def test_a_fragment_that_crosses_a_save_survives_a_restart() -> None:
    swarm = started(1)
    swarm.run_until(lambda: swarm.status(0).own_steps, 30)
    swarm.crosses = fx.SaveSum
    swarm.at(swarm.now + STEP_S / 2, 0, ev.SaveRequested())
    swarm.run_until(lambda: swarm.effects(fx.TrimLedger), 5)
    assert swarm.crosses is None
    swarm.converge()
    before = swarm.trainers[0].sum
    swarm.crash(0)
    swarm.restart(0)
    swarm.converge()
    assert swarm.trainers[0].sum == before


@pytest.mark.parametrize("job", [fx.Inspect, fx.Adopt])
@pytest.mark.parametrize("trains_alone", [False, True])
def test_a_fragment_that_crosses_an_adoption_leaves_one_sum(job: type, trains_alone: bool) -> None:
    swarm = started(3)
    swarm.part([0], [1, 2])
    swarm.run(LAPTOP.outage_s_max + 10 if trains_alone else 40)
    swarm.crosses = job
    swarm.meet(0, 1)
    swarm.run_until(lambda: swarm.status(0).adoptions, 30)
    assert swarm.crosses is None
    ledger = ledger_mode(swarm.cores[0]).ledger
    position = ledger.next_position
    swarm.run_until(lambda: ledger.next_position > position + 2, 10)
    swarm.converge()
    assert [status.adoptions for status in swarm.statuses()] == [1, 0, 0]
    assert not swarm.reports(fx.ReportKind.PEER_FAULT)
