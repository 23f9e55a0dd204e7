"""Active hours: two days on a virtual clock, and nodes that suspend and resume."""

import asyncio
from collections.abc import Callable
from datetime import datetime
from pathlib import Path

import pytest

from p2pnode import Node
from p2pnode.config.hours import Hours
from p2pnode.errors import ErrorCode
from p2pnode.node.traffic import active_hours
from p2pnode.node.traffic.active_hours import ActiveHours
from p2pnode.status.node import ActiveHoursStatus
from tests.support.errors import raises
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.waiting import until


class Clock:
    """A Unix clock that is set by local time of day."""

    def __init__(self, hour: int, minute: int = 0) -> None:
        self.now = 0.0
        self.set(hour, minute)

    def set(self, hour: int, minute: int = 0) -> None:
        self.now = datetime(2026, 12, 20, hour, minute, 30).timestamp()

    def __call__(self) -> float:
        return self.now


@pytest.mark.parametrize(
    ("text", "begins", "ends"),
    [("08:00-18:00", (18, 0), (8, 0)), ("22:00-06:30", (6, 30), (22, 0))],
)
def test_suspends_and_resumes_on_the_minute(
    text: str, begins: tuple[int, int], ends: tuple[int, int]
) -> None:
    clock = Clock(12)
    changes = list[tuple[bool, int, int]]()
    hours = Hours.parse(text)

    def rest(suspended: bool) -> None:
        at = datetime.fromtimestamp(clock.now)
        changes.append((suspended, at.hour, at.minute))

    watch = ActiveHours(hours, rest, clock=clock)
    watch.check(hours)
    assert watch.suspended is not hours.include(12 * 60), (
        "the initial state is reported immediately"
    )
    changes.clear()
    end = clock.now + 2 * 86_400
    while clock.now < end:
        clock.now += watch.check(hours)
    assert sorted(changes) == sorted([(True, *begins), (False, *ends)] * 2)
    assert watch.status() == ActiveHoursStatus(
        hours=text, idle=watch.suspended, until=text[:5] if watch.suspended else text[6:]
    )


@pytest.mark.realtime
async def test_node_is_suspended_outside_active_hours(
    make: Callable[..., Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(active_hours, "CHECK_INTERVAL_S", 0.05)
    a = make("a", active="08:00-18:00")
    b = make("b")
    clock = Clock(12)
    async with b:
        await a.start()
        assert a._parts is not None
        a._parts.active_hours._clock = clock
        await a.join(b.addresses[0])
        await until(lambda: a.status().merges > 0)

        clock.set(18)
        await until(
            lambda: a.status().active.idle and not a.status().peers and not b.status().peers
        )
        await a.export(tmp_path / "model.safetensors")  # after the steps in progress
        steps = a.status().steps
        await asyncio.sleep(0.3)
        assert a.status().steps == steps, "no training while suspended"
        assert a.status().errors == 0

        clock.set(8)
        merges = a.status().merges
        await until(lambda: a.status().merges > merges)
        assert a.status().steps > steps

        clock.set(23)
        await until(lambda: a.status().active.idle)
        await a.stop()
        last = a.status()
        assert (last.storage_failures, last.errors, b.status().faults) == ({}, 0, {})


@pytest.mark.realtime
async def test_a_suspended_creator_cannot_finish(make: Callable[..., Node]) -> None:
    async with make("a", active="08:00-18:00", open=False) as node:
        assert node._parts is not None
        hours = node._parts.active_hours
        hours._clock = Clock(23)
        hours.check(Hours.parse("08:00-18:00"))
        with raises(ErrorCode.NOT_CONNECTED):
            node.finish(force=True)
