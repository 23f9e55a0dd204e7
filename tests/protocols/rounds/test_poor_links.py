"""A member on a slow or flaky link keeps up with a large model, and loses none of its work."""

from __future__ import annotations

import pytest

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.rounds.status import HoldReason
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.meetings import regression
from tests.support.shaped_swarm import ShapedSwarm
from tests.support.sized_swarm import BYTES_PER_MBIT, SizedSwarm, flapping, late_join, outage

SCALE = 160


def large_swarm(mbit_per_s: float) -> SizedSwarm:
    return SizedSwarm(4, parameters=80_000_000, scale=SCALE, round_s=3.0, mbit_per_s=mbit_per_s)


def flaky_swarm(size: int) -> SizedSwarm:
    return SizedSwarm(size, parameters=20_000_000, scale=SCALE, round_s=1.5, mbit_per_s=100)


@pytest.mark.long
@pytest.mark.parametrize("mbit_per_s", [20, 50, 100])
def test_a_late_member_catches_up_with_one_checkpoint(mbit_per_s: int) -> None:
    swarm = large_swarm(mbit_per_s)
    result = late_join(swarm, rounds=80)
    assert result.catch_up_s <= 2 * swarm.download_s
    assert (result.checkpoints, result.dropped) == (1, 0)
    assert result.in_step > 0.9
    needed_bytes_per_s = 3 * SCALE * swarm.code.update_bytes / swarm.round_s
    assert result.arrived > 0.6 * min(1, mbit_per_s * BYTES_PER_MBIT / needed_bytes_per_s)


@pytest.mark.long
def test_a_member_that_cannot_catch_up_knows_the_rate_that_it_needs() -> None:
    swarm = large_swarm(2)  # Too slow even for one round in `silence_s_max`.
    swarm.start(0, 1, 2)
    swarm.run(60)
    swarm.start(3)
    received = swarm.received[0]
    swarm.run(150)
    lag = swarm[3].status.lag
    assert lag is not None
    assert lag.since_s > 120
    assert lag.needed_bytes_per_s * SCALE > 2 * BYTES_PER_MBIT
    per_author = (swarm.received[0] - received) / 150 / 2
    assert lag.needed_bytes_per_s == pytest.approx(3 * per_author, rel=0.3)
    assert swarm[0].status.lag is None


@pytest.mark.slow
@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize(("size", "seconds"), [(2, 60), (3, 20)])
def test_an_outage_costs_only_the_missed_updates(size: int, seconds: int, is_silent: bool) -> None:
    result = outage(flaky_swarm(size), seconds, is_silent=is_silent)
    assert (result.checkpoints, result.dropped) == (0, 0)
    assert result.catch_up_s < 20
    assert result.arrived > 0.7


@pytest.mark.long
def test_a_pair_stays_in_step_on_a_flapping_link() -> None:
    swarm = flaky_swarm(2)
    assert flapping(swarm, periods=5) > 0.85
    assert not swarm.checkpoints


@pytest.mark.parametrize("says_bye", [False, True])
def test_the_last_member_waits_only_for_a_partner_that_may_return(says_bye: bool) -> None:
    swarm = flaky_swarm(2)
    swarm.start(0, 1)
    swarm.run(10)
    if says_bye:
        swarm.post(1, ev.Leave())
        swarm.run(1)
    swarm.stop(1)
    swarm.run(2)
    published = swarm.published[0]
    swarm.run(5)
    assert (swarm.published[0] > published) == says_bye
    assert swarm[0].status.held_back is (None if says_bye else HoldReason.OUTAGE)
    swarm.run(LAPTOP.outage_s_max)
    assert swarm.published[0] > published


@pytest.mark.long
def test_a_pair_averages_the_work_of_an_outage() -> None:
    """Each has learned nearly everything meanwhile, so the sum would be as bad as no training."""
    swarm = ShapedSwarm(lambda number: regression(number, 2), 2)
    swarm.start(0, 1)
    swarm.run(1.5)
    swarm.interrupt(1, 10, is_silent=False)
    swarm.run(10)
    swarm.run_rounds(1)
    assert swarm[0].status.adoptions == swarm[1].status.adoptions == 0
    swarm.run_rounds(10)
    assert swarm[0].score() < 0.05
