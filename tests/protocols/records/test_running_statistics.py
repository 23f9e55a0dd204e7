"""Members pool their running statistics, freeze them together, and end with the same."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import PooledStatistics, Terms
from p2pnode.protocols.api.saved_state import decode_saved_state, encode_saved_state
from p2pnode.protocols.records import running_statistics
from p2pnode.protocols.records.running_statistics import CHANNELS_MAX, MeasuredPart, pool
from p2pnode.protocols.records.store import VERSION_MAX
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.codec import decode, encode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import RecordKind, Records
from p2pnode.protocols.wire.signatures import sign_record
from tests.support.core import SCOPE, identity
from tests.support.planned_swarm import PLAN, POLL_S, Loop, PlannedSwarm

RESNET_50_CHANNELS = 26_560


def packed(*pairs: tuple[float, float]) -> bytes:
    return np.array(pairs, "<f4").tobytes()


class MeasuringSwarm(PlannedSwarm):
    """Each member measures the mean and the variance `(its number, its percent of the plan)`."""

    def __init__(self, loops: Sequence[Loop], channels: int = 1, **options: Any) -> None:
        self._channels = channels
        self.frozen_at: dict[int, float] = {}
        super().__init__(loops, channels=channels, **{"cycle_s": 0.25} | options)

    def pooled(self, number: int) -> PooledStatistics:
        """Return the last statistics that a member's trainer was given."""
        given = [job.statistics for job in self.effects(fx.Apply, number) if job.statistics]
        return given[-1] if given else PooledStatistics()

    def moments(self, number: int) -> list[float]:
        return np.frombuffer(self.pooled(number).values, "<f4")[-2:].tolist()

    def common(self) -> PooledStatistics:
        [pooled] = {self.pooled(number) for number in self.cores.keys() - self.stopped}
        assert len(pooled.values) == 8 * self._channels
        return pooled

    def forge(self, author: int, receiver: int, **fields: Any) -> None:
        defaults = {"index": 0, "number": VERSION_MAX, "is_final": False, "values": packed((0, 1))}
        key = identity(author)
        kind = RecordKind.RUNNING_STATISTICS
        signed = sign_record(key, kind, SCOPE, MeasuredPart(key.peer, **defaults | fields))
        self.at(self.now, receiver, ev.Frame(key.peer, encode(Records(kind, (signed,), b""))))

    def _start_job(self, number: int, job: Any) -> None:
        if isinstance(job, fx.Apply) and job.statistics and job.statistics.is_frozen:
            self.frozen_at.setdefault(number, self.loops[number].position)
        super()._start_job(number, job)

    def _make_entries(self, number: int, terms: Terms) -> ev.StepsTaken:
        loop = self.loops[number]
        result = super()._make_entries(number, terms)
        measured = packed((number, 100 * loop.position)) * self._channels if result.codes else b""
        return replace(result, statistics=measured)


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
    [(1, 0.125), pytest.param(RESNET_50_CHANNELS, 0.5, marks=pytest.mark.long)],
)
def test_members_freeze_together_at_half_of_their_plans(channels: int, step_s: float) -> None:
    loops = [Loop(plan=plan, step_s=step_s) for plan in (100, 70, 60)]
    swarm = MeasuringSwarm(loops, channels, cycle_s=step_s)
    swarm.run_to_end()
    assert swarm.common().is_frozen
    assert swarm.moments(0) == pytest.approx([1, 51], abs=4)
    assert swarm.frozen_at == pytest.approx(dict.fromkeys(range(3), 0.53), abs=0.05)
    assert not any(map(swarm.lacked_by, range(3)))
    assert not swarm.faults


@pytest.mark.long
def test_the_largest_statistics_stay_within_the_rate_limits() -> None:
    swarm = MeasuringSwarm([Loop(plan=60, step_s=2) for _ in range(3)], CHANNELS_MAX, cycle_s=2)
    swarm.run_to_end()
    assert swarm.common().is_frozen
    assert not swarm.faults


@pytest.mark.slow
def test_statistics_are_not_frozen_while_they_are_near_their_initial_values() -> None:
    swarm = MeasuringSwarm([Loop(plan=plan) for plan in (100, 20, 20)])
    swarm.run_to_end()
    assert not swarm.common().is_frozen


@pytest.mark.slow
def test_records_add_at_most_a_fifth_to_the_updates_of_a_long_run() -> None:
    code = SparseCode(50_000)
    channels = 512  # A record is nearly as large as an update.

    class CountingSwarm(MeasuringSwarm):
        record_bytes = 0

        def _deliver(self, number: int, peer: Any, data: bytes) -> None:
            message = decode(data, LAPTOP)
            if isinstance(message, Records) and message.kind is RecordKind.RUNNING_STATISTICS:
                self.record_bytes += len(data)
            super()._deliver(number, peer, data)

    loops = [Loop(plan=6000, step_s=POLL_S) for _ in range(2)]
    swarm = CountingSwarm(loops, channels, sparse=code)
    swarm.run_to_step(0, 1500)
    swarm.record_bytes = 0
    before = swarm.status(0).entries
    swarm.run_to_step(0, 2700)
    update_bytes = (swarm.status(0).entries - before) / code.slices * code.update_bytes
    assert 0.1 < swarm.record_bytes / update_bytes < 0.22


def test_a_member_that_trains_alone_keeps_measuring() -> None:
    swarm = MeasuringSwarm([Loop(), Loop(plan=0, trains=False)])
    swarm.run_to_step(0, PLAN - 5)
    assert swarm.pooled(0) == PooledStatistics()
    swarm.run_to_end()
    assert not swarm.common().is_frozen
    assert swarm.moments(1) == pytest.approx([0, 100], abs=3)


@pytest.mark.slow
def test_a_run_that_ends_early_pools_the_last_statistics() -> None:
    swarm = MeasuringSwarm([Loop(total=30) for _ in range(3)], RESNET_50_CHANNELS)
    swarm.run_to_end()
    assert not swarm.common().is_frozen
    assert swarm.moments(0) == pytest.approx([1, 30], abs=3)


def test_the_end_waits_for_statistics_that_are_still_under_way() -> None:
    class LosingSwarm(MeasuringSwarm):
        def _deliver(self, number: int, peer: Any, data: bytes) -> None:
            message = decode(data, LAPTOP)
            is_lost = isinstance(message, Records) and message.kind is RecordKind.RUNNING_STATISTICS
            if not is_lost or self.now > 20:
                super()._deliver(number, peer, data)

    swarm = LosingSwarm([Loop(total=20), Loop(total=20)], patience_s=math.inf)
    assert swarm.run_to_end() > 20
    swarm.common()


@pytest.mark.slow
def test_a_member_that_has_left_neither_prevents_the_freeze_nor_counts() -> None:
    swarm = MeasuringSwarm([Loop(plan=400) for _ in range(3)], patience_s=2.0, min_members=2)
    swarm.run_to_step(2, 20)
    swarm.crash(2)
    swarm.run_to_end()
    assert swarm.common().is_frozen
    assert swarm.moments(0)[0] == 0.5


@pytest.mark.slow
def test_the_statistics_of_a_member_that_has_left_become_stale() -> None:
    swarm = MeasuringSwarm(
        [Loop(plan=400, total=100) for _ in range(3)], patience_s=2.0, min_members=2
    )
    swarm.run_to_step(2, 20)
    assert swarm.moments(0)[0] == 1
    swarm.crash(2)
    swarm.run_to_end()
    assert swarm.moments(0)[0] == 0.5


@pytest.mark.long
def test_a_late_member_gets_the_frozen_statistics_and_does_not_change_them() -> None:
    swarm = MeasuringSwarm([Loop(plan=400) for _ in range(3)], late=[2])
    swarm.run_to_step(0, 300)
    frozen = swarm.common()
    swarm.resume(2)
    swarm.run_to_end()
    assert swarm.common() == frozen
    assert swarm.frozen_at[2] < 0.02


def test_frozen_statistics_survive_a_restart_of_all_members() -> None:
    swarm = MeasuringSwarm([Loop(), Loop()])
    swarm.run_to_step(0, 70)
    frozen = swarm.common()
    saved = [encode_saved_state(core.saved_state(swarm.now)) for core in swarm.cores.values()]
    for number in swarm.cores:
        swarm.crash(number)
    swarm.history.clear()
    for number, data in enumerate(saved):
        swarm.resume(number, steps=70, statistics=decode_saved_state(data, LAPTOP).statistics)
    swarm.run_to_end()
    assert swarm.common() == frozen


@pytest.mark.long
@pytest.mark.parametrize("total", [30, PLAN])
def test_a_large_swarm_agrees_on_a_sample(total: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(running_statistics, "AUTHORS_MAX", 3)
    swarm = MeasuringSwarm([Loop(total=total) for _ in range(7)])
    swarm.run_to_end()
    assert swarm.common().is_frozen == (total == PLAN)
    assert {len(core.saved_state(swarm.now).statistics) for core in swarm.cores.values()} == {3}
    assert not any(map(swarm.lacked_by, range(7)))


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, VERSION_MAX])
def test_one_member_can_neither_freeze_the_others_nor_displace_their_statistics(
    number: int,
) -> None:
    class LyingSwarm(MeasuringSwarm):
        def _make_entries(self, number: int, terms: Terms) -> ev.StepsTaken:
            result = super()._make_entries(number, terms)
            return replace(result, statistics=b"") if number == 3 else result

    swarm = LyingSwarm([Loop(plan=plan) for plan in (100, 77, 61, 100)], channels=1024)
    swarm.run_to_step(0, 10)
    swarm.forge(3, 0, number=number, is_final=True, values=packed((1e9, 0)) * 1024)
    swarm.run_to_step(0, 40)
    assert not swarm.frozen_at
    assert swarm.moments(0)[0] == 1.5
    swarm.run_to_end()
    assert swarm.common().is_frozen
    assert swarm.moments(0)[0] == 1.5


def test_members_that_would_not_correct_drift_do_not_freeze() -> None:
    class GanSwarm(MeasuringSwarm):
        def _make_entries(self, number: int, terms: Terms) -> ev.StepsTaken:
            result = super()._make_entries(number, terms)
            return replace(result, may_freeze=False)

    swarm = GanSwarm([Loop(plan=60), Loop(plan=60)])
    swarm.run_to_end()
    assert not swarm.common().is_frozen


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
    swarm = MeasuringSwarm([Loop(), Loop()])
    swarm.run_to_step(0, 10)
    swarm.forge(1, 0, **fields)
    swarm.run(0.1)
    assert len(swarm.faults) == 1
