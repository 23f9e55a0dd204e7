"""A member on a slow or flaky link keeps up with a large model, and loses none of its work.

The last member has the poor link.
"""

import math
from functools import partial
from statistics import fmean
from typing import Any

import pytest

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api import jobs
from p2pnode.protocols.ledger.settings import SUM_BYTES, SparseSettings
from p2pnode.protocols.rounds.status import HoldReason
from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS, count_fragments, fragment_entries
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.simulations.environment.disk import pack_ledger_checkpoint, unpack_ledger_checkpoint
from tests.support.fake_ledgers import APPLY_S, sparse_entry
from tests.support.meetings import regression
from tests.support.members import (
    BYTES_PER_MBIT,
    CYCLE_S,
    IN_STEP_UPDATES,
    Member,
    learning_swarm,
    scaled_limits,
)
from tests.support.swarm import Swarm

SCALE = 160
LARGE = 80_000_000


class SizedMember(Member):
    """Has a large model's sizes divided by `SCALE`, but no learner. All checkpoints are good."""

    def __init__(self, *, parameters: int, round_s: float) -> None:
        super().__init__(None, limits=scaled_limits(parameters, SCALE))
        self.code = SparseCode(parameters // SCALE)
        self.fragments = count_fragments(parameters, plan=0)
        self.round_s = round_s
        self.published = 0  # Entries.
        self._has_progress = False  # It has taken the steps of a fragment, and awaits the links.

    def make_jobs(self) -> tuple[Any, SparseSettings]:
        return self, SparseSettings(self.code.name, CYCLE_S)

    def seconds(self, job: object) -> float:
        if not isinstance(job, jobs.TakeSteps):
            return APPLY_S
        if not (job.count and self._has_progress):
            return self.round_s / self.fragments
        return self.round_s / ROUND_STEPS if job.compute_s == math.inf else 0.0

    def written(self, effect: object) -> None:
        """Nothing is stored, so a restarted member starts over."""

    def done(self, job: object) -> object:
        match job:
            case jobs.TakeSteps():
                return self._train(job)
            case jobs.Apply():
                return jobs.Applied()
            case jobs.Fingerprint():
                return jobs.Fingerprinted(bytes(16))
            case jobs.SaveSum(vector):
                values = bytes(SUM_BYTES * self.code.parameters)
                data = pack_ledger_checkpoint(vector, values)
                return jobs.SumSaved(self.keep(data), len(data))
            case jobs.Inspect(digest):
                vector, _ = unpack_ledger_checkpoint(self.blobs[digest])
                return jobs.Inspected(vector, jobs.Verdict.GOOD)
            case jobs.Adopt():
                return jobs.Adopted()
        raise AssertionError(f"unexpected job {job}")

    def _train(self, job: jobs.TakeSteps) -> jobs.StepsTaken:
        self._has_progress = not job.count or job.compute_s == math.inf
        if self._has_progress:
            return jobs.StepsTaken(job.first, b"", 1.0, is_partial=job.count > 0)
        count = fragment_entries(self.code, job.first, self.fragments)
        self.published += count
        codes = count * sparse_entry(self.code, header=UpdateHeader(interval_s=job.interval_s))
        is_partial = (job.first + count) % self.code.slices > 0
        return jobs.StepsTaken(job.first, codes, 1.0, is_partial=is_partial)


def large_swarm(mbit_per_s: float) -> Swarm:
    """Return four members, of which the last has just started and needs a checkpoint."""
    swarm = Swarm(SizedMember(parameters=LARGE, round_s=3.0) for _ in range(4))
    swarm.throttle(3, mbit_per_s * BYTES_PER_MBIT / SCALE)
    swarm.start(0, 1, 2)
    swarm.run(60)
    assert swarm[0].status.compactions
    swarm.start(3)
    return swarm


def flaky_swarm(size: int) -> Swarm:
    swarm = Swarm(SizedMember(parameters=20_000_000, round_s=1.5) for _ in range(size))
    swarm.throttle(size - 1, 100 * BYTES_PER_MBIT / SCALE)
    swarm.start(*range(size))
    return swarm


def is_in_step(swarm: Swarm) -> bool:
    """Return True if the last member is connected, and has nearly all updates of the others."""
    last = swarm[-1].number
    lags = (swarm.entries(each, at=each) - swarm.entries(each, at=last) for each in range(last))
    is_connected = any(last in pair and swarm.can_reach(*pair) for pair in swarm.links)
    return is_connected and max(lags) <= IN_STEP_UPDATES * swarm[last].code.slices


def watch(swarm: Swarm, *, rounds: int) -> tuple[float, float]:
    """Return the last member's fraction of time in step, and its delivered updates per round."""
    last = swarm[-1]
    before = swarm.entries(last.number, at=0)
    in_step = []
    for _ in range(round(rounds * last.round_s)):
        swarm.run(1)
        in_step.append(is_in_step(swarm))
    dropped = last.published - swarm.entries(last.number, at=last.number)
    assert 0 <= dropped < last.code.slices, "it has given up no update"
    return fmean(in_step), (swarm.entries(last.number, at=0) - before) / last.code.slices / rounds


def checkpoints(swarm: Swarm) -> int:
    return sum(status.adoptions for status in swarm.statuses())


@pytest.mark.long
@pytest.mark.parametrize("mbit_per_s", [20, pytest.param(100, marks=pytest.mark.quality)])
def test_a_late_member_catches_up_with_one_checkpoint(mbit_per_s: int) -> None:
    swarm = large_swarm(mbit_per_s)
    download_s = SUM_BYTES * LARGE / (mbit_per_s * BYTES_PER_MBIT)
    swarm.run_until(lambda: is_in_step(swarm), int(2 * download_s), step_s=1)
    in_step, arrived = watch(swarm, rounds=80)
    assert checkpoints(swarm) == 1
    assert in_step > 0.9
    needed_bytes_per_s = 3 * SCALE * swarm[0].code.update_bytes / swarm[0].round_s
    assert arrived > 0.6 * min(1, mbit_per_s * BYTES_PER_MBIT / needed_bytes_per_s)


@pytest.mark.quality
def test_a_member_that_cannot_catch_up_knows_the_rate_that_it_needs() -> None:
    swarm = large_swarm(2)  # Too slow even for one round in `silence_s_max`.
    received = swarm.received[0]
    swarm.run(150)
    lag = swarm[3].status.lag
    assert lag.since_s > 120
    assert lag.needed_bytes_per_s * SCALE > 2 * BYTES_PER_MBIT
    per_author = (swarm.received[0] - received) / 150 / 2
    assert lag.needed_bytes_per_s == pytest.approx(3 * per_author, rel=0.3)
    assert swarm[0].status.lag is None


@pytest.mark.slow
@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize(("size", "outages_s"), [(2, [60]), (3, [17, 20, 23, 26])])
def test_an_outage_costs_only_the_missed_updates(
    size: int, outages_s: list[int], is_silent: bool
) -> None:
    """If an update begins just as the backlog ends, it states a long interval, and comes late."""
    arrivals = []
    for seconds in outages_s:
        swarm = flaky_swarm(size)
        swarm.run(20)
        swarm.interrupt(size - 1, seconds, is_silent=is_silent)
        swarm.run(seconds)
        swarm.run_until(partial(is_in_step, swarm), 19, step_s=1)
        _, arrived = watch(swarm, rounds=20)
        arrivals.append(arrived)
        assert not checkpoints(swarm)
    assert fmean(arrivals) > 0.7


@pytest.mark.quality
def test_a_pair_stays_in_step_on_a_flapping_link() -> None:
    swarm = flaky_swarm(2)
    swarm.run(20)
    in_step = []
    for _ in range(5):
        swarm.interrupt(1, 10, is_silent=False)
        in_step.append(watch(swarm, rounds=80)[0])
    assert fmean(in_step) > 0.85
    assert not checkpoints(swarm)


@pytest.mark.parametrize("says_bye", [False, True])
def test_the_last_member_waits_only_for_a_partner_that_may_return(says_bye: bool) -> None:
    swarm = flaky_swarm(2)
    swarm.run(10)
    if says_bye:
        swarm.post(1, ev.Leave())
        swarm.run(1)
    swarm.stop(1)
    swarm.run(2)
    published = swarm[0].published
    swarm.run(5)
    assert (swarm[0].published > published) == says_bye
    assert swarm[0].status.held_back is (None if says_bye else HoldReason.OUTAGE)
    swarm.run(LAPTOP.outage_s_max)
    assert swarm[0].published > published


@pytest.mark.quality
def test_a_pair_averages_the_work_of_an_outage() -> None:
    """Each has learned nearly everything meanwhile, so the sum would be as bad as no training."""
    swarm = learning_swarm(lambda number: regression(number, 2), 2)
    swarm.start(0, 1)
    swarm.run(1.5)
    swarm.interrupt(1, 10, is_silent=False)
    swarm.run(10)
    swarm.run_rounds(1)
    assert swarm[0].status.adoptions == swarm[1].status.adoptions == 0
    swarm.run_rounds(10)
    assert swarm[0].score() < 0.05
