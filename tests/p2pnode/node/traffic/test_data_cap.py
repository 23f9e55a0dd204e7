"""The daily data cap: its arithmetic, its persistence, and enforcement by both transports."""

import asyncio
import json
import logging
import math
import string
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.config.config import DATA_CAP_MIN, Config
from p2pnode.errors import ErrorCode
from p2pnode.node.persistence.disk_writer import DiskWriter
from p2pnode.node.startup.trainer_setup import _warn_if_slow
from p2pnode.node.traffic import data_cap as metering_module
from p2pnode.node.traffic.data_cap import BULK_SHARE, DAY_S, NOTE, DailyCount, DailyDataCap
from p2pnode.protocols.api.events import BulkAllowed, DialFailed, Frame, PeerDown, PeerUp
from p2pnode.status.link_failures import LinkFailure
from tests.support.errors import raises
from tests.support.transports import Libp2pWorld, MemoryWorld, Node, World
from tests.support.waiting import COME_S, until

NOON = 20_000 * DAY_S + DAY_S / 2
CHUNK = bytes(256 * 1024)


class Clock:
    """A Unix clock that the test controls."""

    def __init__(self, now: float = NOON) -> None:
        self.now = now

    def __call__(self) -> float:
        return self.now


def test_second_half_of_the_cap_is_spread_over_the_rest_of_the_day() -> None:
    meter = DailyCount.resume(1000, None, NOON)
    assert meter.sustainable_rate(499, NOON) == math.inf
    both_directions = 2 * meter.sustainable_rate(600, NOON)
    assert both_directions * DAY_S / 2 == pytest.approx(400)
    assert meter.sustainable_rate(1001, NOON) == 0


def test_count_survives_restart_on_same_day_only() -> None:
    note = DailyCount.resume(1000, None, NOON).note(wire_bytes=700)
    assert DailyCount.resume(1000, note, NOON + 60).used(wire_bytes=50) == 750
    assert DailyCount.resume(1000, note, NOON + DAY_S).used(wire_bytes=50) == 50


def test_clock_set_back_past_midnight_does_not_reset_count() -> None:
    after = 20_001 * DAY_S + 1.0
    meter = DailyCount.resume(1000, None, after)
    assert not meter.roll_over(900, after - 2)
    assert meter.used(900) == 900
    assert DailyCount.resume(1000, meter.note(900), after - 2).used(0) == 900
    assert meter.roll_over(900, after - 3 * DAY_S), "but a correction of several days is accepted"


TEXT = st.text(string.printable)  # arbitrary characters cost Hypothesis five seconds of setup


@given(
    st.one_of(
        TEXT,
        st.dictionaries(TEXT, st.integers()).map(json.dumps),
        st.just('{"day": 20000, "used": -5}'),
    )
)
def test_ignores_invalid_saved_count(note: str) -> None:
    assert DailyCount.resume(1000, note, NOON).used(0) == 0


@given(st.lists(st.tuples(st.integers(0, 400), st.booleans()), max_size=30))
def test_restarts_never_raise_daily_allowance(steps: list[tuple[int, bool]]) -> None:
    """Each step transfers bytes up to the quota, and may be followed by a clean restart."""
    meter = DailyCount.resume(1000, None, NOON)
    crossed = 0
    used = 0
    for size, restart in steps:
        size = max(0, min(size, meter.quota.all - crossed))
        crossed = crossed + size
        used = used + size
        assert meter.used(crossed) == used
        if restart:
            meter = DailyCount.resume(1000, meter.note(crossed), NOON)
            crossed = 0
    assert used <= 1000


@pytest.mark.parametrize(
    ("data_cap", "detail"), [("lots", "lots"), ("9 MB", "10 MB"), ("2 Gb", "bits")]
)
def test_rejects_invalid_data_cap(data_cap: str, detail: str) -> None:
    with raises(ErrorCode.INVALID_VALUE, "data_cap") as caught:
        Config(data_cap=data_cap)
    assert detail in str(caught.value)


def test_config_parses_rates_and_data_cap() -> None:
    config = Config(max_upload="200 kB", max_download="1.5MB/s", data_cap="2GiB")
    assert (config.rates.upload, config.rates.download, config.data_cap_bytes) == (
        200_000,
        1_500_000,
        2 << 30,
    )
    assert (Config().rates.upload, Config().rates.download, Config().data_cap_bytes) == (0, 0, 0)
    slow = Config(max_download="20 kB").bounds
    assert slow.chunk_gap_s_max > Config().bounds.chunk_gap_s_max + 100, (
        "a slow node does not penalize its peers"
    )
    with raises(ErrorCode.INVALID_VALUE, "max_upload"):
        Config(max_upload="1 kB")


def test_warns_about_rate_too_slow_for_model(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.WARNING):
        _warn_if_slow(Config(max_upload="20 kB", max_download="1 MB"), 12_000_000)
    assert [line.partition(";")[0] for line in caplog.messages] == [
        "a model transfer takes 10 minutes at max_upload 20 kB per second"
    ]


# --- enforcement by a transport -------------------------------------------------------------------


@pytest.fixture(params=[MemoryWorld, Libp2pWorld], ids=["memory", "libp2p"])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[World]:
    made: World = request.param()
    yield made
    await made.close()


def used_of(daily_cap: DailyDataCap) -> int:
    status = daily_cap.status()
    assert status is not None
    used = status.used
    assert isinstance(used, int)
    return used


def state_of(daily_cap: DailyDataCap) -> str:
    return str(daily_cap.status().state)


def flood(sender: Node, peer_node: Node) -> None:
    for a, b in ((sender, peer_node), (peer_node, sender)):
        for _ in range(8):
            a.transport.send(b.peer, CHUNK, bulk=True)


async def until_state(daily_cap: DailyDataCap, wanted: str, work: object = None) -> None:
    async with asyncio.timeout(COME_S):
        while state_of(daily_cap) != wanted:
            if callable(work):
                work()
            await asyncio.sleep(0.01)


@pytest.mark.realtime
async def test_traffic_stops_at_data_cap_and_resumes_next_day(world: World, tmp_path: Path) -> None:
    data_cap = DATA_CAP_MIN
    clock = Clock()
    fed = asyncio.Queue[BulkAllowed]()
    records = await DiskWriter.open(tmp_path / "node")
    sender = await world.node(1)
    peer_node = await world.node(2)
    daily_cap = DailyDataCap(data_cap, records, sender.transport, fed.put_nowait, clock)
    await world.link(sender, peer_node)
    running = asyncio.create_task(daily_cap.run())
    await until_state(daily_cap, "no models", lambda: flood(sender, peer_node))
    assert await fed.get() == BulkAllowed(False)
    await sender.next(PeerDown)
    assert "nearly used up" in sender.all(PeerDown)[0].reason
    await peer_node.next(PeerDown)
    await asyncio.sleep(0.3)
    assert BULK_SHARE * data_cap <= used_of(daily_cap) <= 1.05 * data_cap

    await world.link(peer_node, sender)  # control traffic continues, models stop
    before = used_of(daily_cap)
    peer_node.transport.send(sender.peer, b"talk")
    sender.transport.send(peer_node.peer, CHUNK, bulk=True)
    await sender.until(lambda: Frame(peer_node.peer, b"talk") in sender.events)
    await asyncio.sleep(0.3)
    assert used_of(daily_cap) - before < len(CHUNK) / 4

    frame = bytes(12 * 1024)

    def chatter() -> None:
        for _ in range(20):
            peer_node.transport.send(sender.peer, frame)

    await until_state(daily_cap, "spent", chatter)
    await sender.next(PeerDown, 2)
    assert sender.all(PeerDown)[1].reason == LinkFailure.DATA_CAP_REACHED
    sender.transport.dial(peer_node.peer, peer_node.transport.addresses)
    assert (await sender.next(DialFailed)).reason == LinkFailure.DATA_CAP_REACHED
    await peer_node.next(PeerDown, 2)
    peer_node.transport.dial(sender.peer, sender.transport.addresses)
    await peer_node.next(DialFailed)
    await asyncio.sleep(0.2)
    assert used_of(daily_cap) <= 1.05 * data_cap
    status = daily_cap.status()
    assert status is not None
    assert (status.limit, status.until) == (data_cap, "2024-10-05T00:00:00Z")

    running.cancel()
    clock.now = 20_001 * DAY_S - 0.3
    again = asyncio.create_task(daily_cap.run())
    await asyncio.sleep(0)
    clock.now = 20_001 * DAY_S
    await until_state(daily_cap, "free")
    assert used_of(daily_cap) < 0.05 * data_cap
    await world.link(sender, peer_node)
    sender.transport.send(peer_node.peer, CHUNK, bulk=True)
    await peer_node.until(lambda: Frame(sender.peer, CHUNK) in peer_node.events)
    again.cancel()
    while fed.qsize() > 1:
        fed.get_nowait()
    assert fed.get_nowait() == BulkAllowed(True)
    await records.close()


@pytest.mark.long
async def test_in_flight_chunks_fit_into_reserve(world: World, tmp_path: Path) -> None:
    records = await DiskWriter.open(tmp_path / "node")
    sender = await world.node(1)
    daily_cap = DailyDataCap(DATA_CAP_MIN, records, sender.transport, lambda event: None, Clock())
    others = [await world.node(number) for number in (2, 3, 4, 5)]
    for other in others:
        await world.link(sender, other)

    def crowd() -> None:
        for other in others:
            flood(sender, other)

    await until_state(daily_cap, "no models", crowd)
    await asyncio.sleep(0.5)
    assert state_of(daily_cap) == "no models"
    assert BULK_SHARE * DATA_CAP_MIN <= used_of(daily_cap) < DATA_CAP_MIN
    await records.close()


@pytest.mark.realtime
async def test_exhausted_data_cap_survives_restart(world: World, tmp_path: Path) -> None:
    records = await DiskWriter.open(tmp_path / "node")
    records.store.put_note(NOTE, json.dumps({"day": 20_000, "used": 2 * DATA_CAP_MIN}))
    sender = await world.node(1)
    peer_node = await world.node(2)
    fed: asyncio.Queue[BulkAllowed] = asyncio.Queue()
    daily_cap = DailyDataCap(DATA_CAP_MIN, records, sender.transport, fed.put_nowait, Clock())
    await until_state(daily_cap, "spent")
    peer_node.transport.dial(sender.peer, sender.transport.addresses)
    await peer_node.next(DialFailed)
    assert sender.all(PeerUp) == []
    running = asyncio.create_task(daily_cap.run())
    await until(lambda: fed.qsize() >= 1)
    running.cancel()
    await records.close()


@pytest.mark.realtime
async def test_saves_count_within_seconds(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metering_module, "SAVE_S", 0.05)
    records = await DiskWriter.open(tmp_path / "node")
    sender, peer_node = await world.pair()
    daily_cap = DailyDataCap(
        10 * DATA_CAP_MIN, records, sender.transport, lambda event: None, Clock()
    )
    running = asyncio.create_task(daily_cap.run())
    for _ in range(4):
        sender.transport.send(peer_node.peer, CHUNK, bulk=True)
    await peer_node.next(Frame, 4)
    kept = {"used": 0}
    async with asyncio.timeout(COME_S):
        while kept["used"] < 4 * len(CHUNK):
            await asyncio.sleep(0.02)
            kept = json.loads(await records.run(lambda: records.store.note(NOTE)) or '{"used": 0}')
    assert kept["day"] == 20_000
    running.cancel()  # like a crash: nothing is saved on exit
    await records.close()
    again = await DiskWriter.open(tmp_path / "node")
    assert (
        DailyCount.resume(10 * DATA_CAP_MIN, again.store.note(NOTE), NOON).used(0) >= kept["used"]
    )
    await again.close()
