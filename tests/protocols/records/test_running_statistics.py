"""Members pool their running statistics, freeze them together, and end with the same."""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import Drift, PooledStatistics, Terms
from p2pnode.protocols.api.saved_state import decode_saved_state, encode_saved_state
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.records import running_statistics
from p2pnode.protocols.records.running_statistics import (
    CHANNELS_MAX,
    MeasuredPart,
    RunningStatisticsSettings,
    pool,
)
from p2pnode.protocols.records.store import VERSION_MAX
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import RecordKind, Records
from p2pnode.protocols.wire.signatures import sign_record
from tests.support.core import SCOPE, Bench, identity
from tests.support.fake_ledgers import TINY, LedgerNode
from tests.support.planned_loops import PLAN, POLL_S, Loop, planned_swarm, run_to_end
from tests.support.swarm import Swarm

RESNET_50_CHANNELS = 26_560
KIND = RecordKind.RUNNING_STATISTICS


def packed(*pairs: tuple[float, float]) -> bytes:
    return np.array(pairs, "<f4").tobytes()


class Measuring(Loop):
    """Measures the mean and the variance `(its number, its percent of the plan)`.

    Attributes:
        pooled: The last statistics that its trainer was given.
        frozen_at: Its position when it was first given frozen statistics.
    """

    measures = True
    may_freeze = True
    frozen_at: float | None = None

    @property
    def moments(self) -> list[float]:
        return np.frombuffer(self.pooled.values, "<f4")[-2:].tolist()

    def make_core(self, *, channels: int, **options: Any) -> Core:
        self.channels = channels
        self.pooled = PooledStatistics()
        return super().make_core(other_modes=[RunningStatisticsSettings(channels)], **options)

    def start_job(self, job: Any) -> None:
        if isinstance(job, fx.Apply) and job.statistics:
            self.pooled = job.statistics
            if self.pooled.is_frozen and self.frozen_at is None:
                self.frozen_at = self.position
        super().start_job(job)

    def make_entries(self, terms: Terms) -> ev.StepsTaken:
        result = super().make_entries(terms)
        if not (result.codes and self.measures):
            return result
        measured = packed((self.number, 100 * self.position)) * self.channels
        return replace(result, statistics=measured, may_freeze=self.may_freeze)


def started(loops: Sequence[Measuring], channels: int = 1, **options: Any) -> Swarm:
    return planned_swarm(loops, channels=channels, **{"cycle_s": 0.25} | options)


def common(swarm: Swarm) -> PooledStatistics:
    [pooled] = {loop.pooled for loop in swarm.running}
    assert len(pooled.values) == 8 * swarm[0].channels
    return pooled


def forge(swarm: Swarm, author: int, receiver: int, **fields: Any) -> None:
    defaults = {"index": 0, "number": VERSION_MAX, "is_final": False, "values": packed((0, 1))}
    key = identity(author)
    signed = sign_record(key, KIND, SCOPE, MeasuredPart(key.peer, **defaults | fields))
    swarm.inject(author, receiver, Records(KIND, (signed,), b""))


def has_statistics(frame: bytes) -> bool:
    return frame[1] == Records.TYPE and decode(frame, LAPTOP).kind is KIND


def test_pooling_follows_the_law_of_total_variance() -> None:
    assert pool([packed((1, 2), (0, 1)), packed((5, 4), (0, 1))]) == packed((3, 7), (0, 1))


def test_equal_statistics_are_pooled_without_rounding() -> None:
    values = packed((0.1, 1e-30), (-3e20, 3e38))
    assert pool([values] * 3) == pool([values] * 4) == values


def test_a_minority_cannot_corrupt_the_statistics() -> None:
    assert pool([packed((1, 2)), packed((1, 2)), packed((3e38, 3e38))]) == packed((1, 2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("channels", "step_s"),
    [(1, 0.125), pytest.param(RESNET_50_CHANNELS, 0.5, marks=pytest.mark.quality)],
)
def test_members_freeze_together_at_half_of_their_plans(channels: int, step_s: float) -> None:
    loops = [Measuring(plan=plan, step_s=step_s) for plan in (100, 70, 60)]
    swarm = started(loops, channels, cycle_s=step_s)
    run_to_end(swarm)
    assert common(swarm).is_frozen
    assert swarm[0].moments == pytest.approx([1, 51], abs=4)
    assert [loop.frozen_at for loop in loops] == pytest.approx([0.53] * 3, abs=0.05)
    assert not any(loop.lacked for loop in swarm.members)
    assert not swarm.faults


@pytest.mark.quality
def test_the_largest_statistics_stay_within_the_rate_limits() -> None:
    swarm = started([Measuring(plan=60, step_s=2) for _ in range(3)], CHANNELS_MAX, cycle_s=2)
    run_to_end(swarm)
    assert common(swarm).is_frozen
    assert not swarm.faults


@pytest.mark.slow
def test_statistics_are_not_frozen_while_they_are_near_their_initial_values() -> None:
    swarm = started([Measuring(plan=plan) for plan in (100, 20, 20)])
    run_to_end(swarm)
    assert not common(swarm).is_frozen


@pytest.mark.slow
def test_records_add_at_most_a_fifth_to_the_updates_of_a_long_run() -> None:
    code = SparseCode(50_000)
    channels = 512  # A record is nearly as large as an update.

    loops = [Measuring(plan=6000, step_s=POLL_S) for _ in range(2)]
    swarm = started(loops, channels, sparse=code)
    swarm[0].run_to_step(1500)
    swarm.history.clear()
    before = swarm[0].status.entries
    swarm[0].run_to_step(2700)
    update_bytes = (swarm[0].status.entries - before) / code.slices * code.update_bytes
    frames = [send.data for send in swarm.effects(fx.Send) if has_statistics(send.data)]
    assert 0.1 < sum(map(len, frames)) / update_bytes < 0.22


def test_a_member_that_trains_alone_keeps_measuring() -> None:
    swarm = started([Measuring(), Measuring(plan=0, trains=False)])
    swarm[0].run_to_step(PLAN - 5)
    assert swarm[0].pooled == PooledStatistics()
    run_to_end(swarm)
    assert not common(swarm).is_frozen
    assert swarm[1].moments == pytest.approx([0, 100], abs=3)


@pytest.mark.slow
def test_a_run_that_ends_early_pools_the_last_statistics() -> None:
    swarm = started([Measuring(total=30) for _ in range(3)], RESNET_50_CHANNELS)
    run_to_end(swarm)
    assert not common(swarm).is_frozen
    assert swarm[0].moments == pytest.approx([1, 30], abs=3)


def test_the_end_waits_for_statistics_that_are_still_under_way() -> None:

    swarm = started([Measuring(total=20), Measuring(total=20)], patience_s=math.inf)
    swarm.drops = lambda sender, data: has_statistics(data) and swarm.now <= 20
    assert run_to_end(swarm) > 20
    common(swarm)


@pytest.mark.slow
def test_a_member_that_has_left_neither_prevents_the_freeze_nor_counts() -> None:
    swarm = started([Measuring(plan=400) for _ in range(3)], patience_s=2.0, min_members=2)
    swarm[2].run_to_step(20)
    swarm.stop(2)
    run_to_end(swarm)
    assert common(swarm).is_frozen
    assert swarm[0].moments[0] == 0.5


@pytest.mark.slow
def test_the_statistics_of_a_member_that_has_left_become_stale() -> None:
    swarm = started(
        [Measuring(plan=400, total=100) for _ in range(3)], patience_s=2.0, min_members=2
    )
    swarm[2].run_to_step(20)
    swarm.run_until(lambda: swarm[0].moments[0] == 1, 2, step_s=POLL_S)  # All three count.
    swarm.stop(2)
    run_to_end(swarm)
    assert swarm[0].moments[0] == 0.5


@pytest.mark.long
def test_a_late_member_gets_the_frozen_statistics_and_does_not_change_them() -> None:
    swarm = started([Measuring(plan=400) for _ in range(3)], late=[2])
    swarm[0].run_to_step(300)
    frozen = common(swarm)
    swarm[2].resume()
    run_to_end(swarm)
    assert common(swarm) == frozen
    assert swarm[2].frozen_at < 0.02


def test_frozen_statistics_survive_a_restart_of_all_members() -> None:
    swarm = started([Measuring(), Measuring()])
    swarm[0].run_to_step(70)
    frozen = common(swarm)
    saved = [encode_saved_state(core.saved_state(swarm.now)) for core in swarm.cores.values()]
    swarm.stop(*swarm.cores)
    for number, data in enumerate(saved):
        swarm[number].resume(steps=70, statistics=decode_saved_state(data, LAPTOP).statistics)
    run_to_end(swarm)
    assert common(swarm) == frozen


@pytest.mark.quality
@pytest.mark.parametrize("total", [30, PLAN])
def test_a_large_swarm_agrees_on_a_sample(total: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(running_statistics, "AUTHORS_MAX", 3)
    swarm = started([Measuring(total=total) for _ in range(5)])
    run_to_end(swarm)
    assert common(swarm).is_frozen == (total == PLAN)
    assert {len(core.saved_state(swarm.now).statistics) for core in swarm.cores.values()} == {3}
    assert not any(loop.lacked for loop in swarm.members)


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, VERSION_MAX])
def test_one_member_can_neither_freeze_the_others_nor_displace_their_statistics(
    number: int,
) -> None:

    swarm = started([Measuring(plan=plan) for plan in (100, 77, 61, 100)], channels=1024)
    swarm[3].measures = False
    swarm[0].run_to_step(10)
    forge(swarm, 3, 0, number=number, is_final=True, values=packed((1e9, 0)) * 1024)
    swarm[0].run_to_step(40)
    assert all(loop.frozen_at is None for loop in swarm.members)
    assert swarm[0].moments[0] == 1.5
    run_to_end(swarm)
    assert common(swarm).is_frozen
    assert swarm[0].moments[0] == 1.5


def test_members_that_would_not_correct_drift_do_not_freeze() -> None:

    swarm = started([Measuring(plan=60), Measuring(plan=60)])
    for loop in swarm.members:
        loop.may_freeze = False
    run_to_end(swarm)
    assert not common(swarm).is_frozen


@pytest.mark.parametrize(
    "fields",
    [
        {"values": packed((math.nan, 1))},
        {"values": packed((0, math.inf))},
        {"values": packed((0, -1))},
        {"values": packed((0, 1), (0, 1))},
        {"values": b"odd"},
        {"index": 1},
        {"index": 1, "values": b""},
    ],
)
def test_malformed_statistics_are_a_fault(fields: dict[str, Any]) -> None:
    swarm = started([Measuring(), Measuring()])
    swarm[0].run_to_step(10)
    forge(swarm, 1, 0, **fields)
    swarm.run(0.1)
    assert len(swarm.faults) == 1


# Open-ended runs


class Device(LedgerNode):
    """Has no plan, and measures the mean and the variance `(its number, 1)`."""

    drift = Drift.NONE
    ticks_at_once_max = 3
    steps = 0
    pooled = PooledStatistics()

    def make_core(self, **options: Any) -> Core:
        return super().make_core(other_modes=[RunningStatisticsSettings(1)], **options)

    def start_job(self, job: Any) -> None:
        if isinstance(job, fx.Apply) and job.statistics:
            self.pooled = job.statistics
        super().start_job(job)

    def make_entries(self, terms: Terms) -> ev.StepsTaken:
        self.steps += 5
        measured = {"statistics": packed((self.number, 1)), "steps": self.steps}
        return replace(super().make_entries(terms), drift=self.drift, **measured)


def devices(count: int) -> Swarm:
    members = [Device() for _ in range(count)]
    for member in members:
        member.options = {"sparse": TINY, "cycle_s": 0.25}
    return Swarm.started(members)


def run_to_step(swarm: Swarm, steps: int) -> None:
    swarm.run_until(lambda: swarm[0].steps >= steps, step_s=POLL_S)


def test_devices_measure_until_one_has_lasting_drift() -> None:
    swarm = devices(3)
    run_to_step(swarm, 200)
    assert not any(member.pooled.is_frozen for member in swarm.members)
    swarm[2].drift = Drift.AWAITS_FREEZE
    run_to_step(swarm, 250)
    assert {member.pooled for member in swarm.members} == {PooledStatistics(packed((1, 2)), True)}


def test_a_device_whose_partner_has_vanished_keeps_measuring() -> None:
    swarm = devices(2)
    run_to_step(swarm, 100)
    swarm.stop(1)
    swarm[0].drift = Drift.AWAITS_FREEZE
    run_to_step(swarm, 400)
    assert not swarm[0].pooled.is_frozen
    assert swarm[0].pooled.values in (b"", packed((0, 1)))


def test_one_device_cannot_freeze_the_others_at_its_own_values() -> None:
    swarm = devices(4)
    run_to_step(swarm, 10)
    forge(swarm, 3, 0, is_final=True, values=packed((1e9, 0)))
    run_to_step(swarm, 20)
    assert not swarm[0].pooled.is_frozen
    run_to_step(swarm, 100)
    assert swarm[0].pooled.is_frozen
    assert np.frombuffer(swarm[0].pooled.values, "<f4")[0] == 1.5


@pytest.mark.parametrize("honest", [1, 2])
def test_one_stranger_cannot_spoil_the_statistics_of_a_whole_model(honest: int) -> None:
    modes = (GossipSettings(), RunningStatisticsSettings(1, has_ledger=False))
    bench = Bench(modes=modes, roster=None)
    values = [packed((1e9, 1e9)), *(packed((number, 1)) for number in range(honest))]
    for number, each in enumerate(values, 1):
        key = identity(number)
        part = MeasuredPart(key.peer, 0, 0, False, each)
        bench.befriend(number)
        bench.say(number, Records(KIND, (sign_record(key, KIND, SCOPE, part),), b""))
    bench.wait(1)
    served = [effect.statistics.values for effect in bench.of(fx.StatisticsPooled, bench.all)]
    assert served[-1] == (b"" if honest == 1 else packed((1, 2)))
