"""A download's window fills a long, fast link, and adds no queue to a slow link."""

from collections import deque
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pnode.config.config import Config
from p2pnode.network.admission import OpenAdmission
from p2pnode.network.bulk_window import BulkWindow
from p2pnode.network.libp2p.host.shaping import WINDOWS_IN_RESERVE
from p2pnode.network.libp2p.host.yamux import GRANT_SHARE, SafeStream
from p2pnode.network.limits import YAMUX_WINDOW_BYTES, TransportLimits
from p2pnode.network.traffic import DataCap
from p2pnode.network.transport import FetchResult, RunOffer, WeightsRequest
from p2pnode.node.startup.transport_setup import limits_for
from p2pnode.protocols.api.events import Frame
from tests.support.transports import Libp2pWorld, Node, World

LIMITS = TransportLimits()
MEMBERS_ONLY = Mock(wraps=OpenAdmission(), tag="")
BYTES_PER_MBIT = 125_000
PIECE_BYTES = 8192
DOWNLOAD_BYTES = 24 << 20


class SimulatedDownload:
    """A sender that uses all of its credit, behind a link with an unlimited queue."""

    def __init__(self, *, round_trip_s: float) -> None:
        self.window = BulkWindow(
            bytes_min=LIMITS.stream_window_bytes_max, bytes_max=LIMITS.bulk_window_bytes_max
        )
        self.largest_window = 0
        self._round_trip_s = round_trip_s
        self._now = 0.0
        self._credit = self.window.size
        self._grants: deque[tuple[float, int]] = deque()

    def run(self, *, mbits: float) -> float:
        """Transfer `DOWNLOAD_BYTES`, and return the share of the bandwidth that was used."""
        rate = mbits * BYTES_PER_MBIT
        grant_bytes = LIMITS.stream_window_bytes_max // GRANT_SHARE
        started_at = self._now
        for _ in range(DOWNLOAD_BYTES // grant_bytes):
            for _ in range(grant_bytes // PIECE_BYTES):
                self._take_credit()
                self._now += PIECE_BYTES / rate
            queued_s = self.window.size / rate if self.largest_window else 0.0
            ping_s = max(self._round_trip_s, queued_s)
            credit = self.window.grant(grant_bytes, now=self._now, round_trip_s=ping_s)
            assert credit >= 0
            self._grants.append((self._now + self._round_trip_s, credit))
            self.largest_window = max(self.largest_window, self.window.size)
        return DOWNLOAD_BYTES / rate / (self._now - started_at)

    def _take_credit(self) -> None:
        while self._credit < PIECE_BYTES:
            usable_at, credit = self._grants.popleft()
            self._now = max(self._now, usable_at)
            self._credit += credit
        self._credit -= PIECE_BYTES


@pytest.mark.parametrize(("mbits", "round_trip_s"), [(200, 0.1), (100, 0.1), (30, 0.6)])
def test_window_fills_long_link(mbits: float, round_trip_s: float) -> None:
    download = SimulatedDownload(round_trip_s=round_trip_s)
    download.run(mbits=mbits)
    assert download.run(mbits=mbits) > 0.99
    assert download.largest_window <= LIMITS.bulk_window_bytes_max


@pytest.mark.parametrize(("mbits", "round_trip_s"), [(1, 0.6), (25, 0.1), (200, 0.01)])
def test_window_does_not_grow_on_slow_or_short_link(mbits: float, round_trip_s: float) -> None:
    download = SimulatedDownload(round_trip_s=round_trip_s)
    download.run(mbits=mbits)
    assert download.largest_window == LIMITS.stream_window_bytes_max


def test_window_shrinks_when_link_slows_down() -> None:
    download = SimulatedDownload(round_trip_s=0.1)
    download.run(mbits=200)
    assert download.window.size == LIMITS.bulk_window_bytes_max
    download.run(mbits=10)
    assert download.window.size == LIMITS.stream_window_bytes_max


def test_small_boards_and_open_swarms_keep_small_windows() -> None:
    small = TransportLimits(bulk_window_bytes_max=LIMITS.stream_window_bytes_max)
    assert limits_for(Config(), MEMBERS_ONLY) == LIMITS
    assert limits_for(Config(), OpenAdmission()) == small
    assert limits_for(Config(limits="edge"), MEMBERS_ONLY) == small


@pytest.fixture
def windows(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Make every link seem long and fast, and record the window at each grant."""
    recorded: list[int] = []
    clock = count()
    grant = BulkWindow.grant
    send_window_update = SafeStream.send_window_update

    def grant_on_long_link(window: BulkWindow, bytes_read: int, **times: float) -> int:
        return grant(window, bytes_read, now=next(clock), round_trip_s=30.0)

    async def record(stream: SafeStream, increment: int) -> None:
        recorded.append(stream.recv_window + len(stream.conn.stream_buffers[stream.stream_id]))
        await send_window_update(stream, increment)

    monkeypatch.setattr(BulkWindow, "grant", grant_on_long_link)
    monkeypatch.setattr(SafeStream, "send_window_update", record)
    return recorded


@pytest.fixture
async def world() -> AsyncIterator[World]:
    made = Libp2pWorld()
    yield made
    await made.close()


async def linked_members(world: World, *, reserve_bytes: int = 1 << 30) -> tuple[Node, Node]:
    limits = TransportLimits(stream_window_bytes_max=YAMUX_WINDOW_BYTES)
    sender = await world.node(1, limits, MEMBERS_ONLY)
    receiver = await world.node(2, limits, MEMBERS_ONLY)
    cap = DataCap(bulk=1 << 30, all=(1 << 30) + reserve_bytes)
    receiver.transport.set_data_cap(cap, lambda flow: None)
    await world.link(receiver, sender)
    return sender, receiver


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("is_bulk", "reserve_bytes", "expected"),
    [
        (True, 1 << 30, LIMITS.bulk_window_bytes_max),
        (True, WINDOWS_IN_RESERVE * 2_000_000, 2_000_000),
        (False, 1 << 30, YAMUX_WINDOW_BYTES),
    ],
)
async def test_only_bulk_frames_get_large_window_within_data_cap(
    world: World, windows: list[int], is_bulk: bool, reserve_bytes: int, expected: int
) -> None:
    sender, receiver = await linked_members(world, reserve_bytes=reserve_bytes)
    frame = bytes(LIMITS.bulk_frame_bytes_max if is_bulk else LIMITS.control_frame_bytes_max)
    for sent in range(80 if is_bulk else 500):
        assert sender.transport.send(receiver.peer, frame, bulk=is_bulk)
        await receiver.next(Frame, sent + 1)
    assert max(windows) == expected


@pytest.mark.realtime
async def test_initial_weights_get_large_window(
    world: World, windows: list[int], tmp_path: Path
) -> None:
    sender, receiver = await linked_members(world)
    (tmp_path / "offered").write_bytes(bytes(DOWNLOAD_BYTES))
    sender.transport.offer = RunOffer(name="run", run=b"run", path=tmp_path / "offered")
    request = WeightsRequest(run=b"run", path=tmp_path / "fetched", bytes_max=DOWNLOAD_BYTES)
    result = await receiver.transport.fetch_initial_weights(sender.peer, request)
    assert result is FetchResult.DOWNLOADED
    assert max(windows) == LIMITS.bulk_window_bytes_max


@pytest.mark.realtime
async def test_refused_downloads_do_not_use_up_the_streams_of_a_link(
    world: World, tmp_path: Path
) -> None:
    sender, receiver = await linked_members(world)
    fetch = partial(receiver.transport.fetch_initial_weights, sender.peer)
    request = WeightsRequest(run=b"run", path=tmp_path / "fetched", bytes_max=DOWNLOAD_BYTES)
    for _ in range(LIMITS.connection_streams_max):
        assert await fetch(request) is FetchResult.UNAVAILABLE
    (tmp_path / "offered").write_bytes(bytes(DOWNLOAD_BYTES))
    sender.transport.offer = RunOffer(name="run", run=b"run", path=tmp_path / "offered")
    assert await fetch(replace(request, bytes_max=1)) is FetchResult.TOO_LARGE
    assert await fetch(request) is FetchResult.DOWNLOADED
