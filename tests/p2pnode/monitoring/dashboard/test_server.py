"""The dashboard server's headers, limits and errors, tested with real clients."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import pytest

from p2pnode.errors import ErrorCode
from p2pnode.monitoring import web
from p2pnode.monitoring.dashboard import server
from p2pnode.monitoring.dashboard.address import DashboardAddress
from p2pnode.monitoring.dashboard.buffer import StreamBuffer
from p2pnode.monitoring.dashboard.replay import SimulationReplay
from p2pnode.monitoring.dashboard.server import MAX_CLIENTS, DashboardServer, static_files
from p2pnode.monitoring.web import CONNECTIONS_MAX
from tests.support.errors import raises
from tests.support.waiting import COME_S, until

pytestmark = pytest.mark.realtime


class Page:
    """A served page, and what a client needs to reach it."""

    def __init__(
        self, replay: SimulationReplay, dashboard: DashboardServer, client: aiohttp.ClientSession
    ) -> None:
        self.replay = replay
        self.dashboard = dashboard
        self.client = client
        parts = urlsplit(dashboard.url)
        self.root = f"http://{parts.netloc}"
        self.host = str(parts.hostname)
        self.port = parts.port or 0
        self.answers: list[aiohttp.ClientResponse] = []
        self.key = {"Authorization": f"Bearer {parts.fragment}"}

    async def read(self) -> aiohttp.StreamReader:
        """Open a new event stream."""
        self.answers.append(await self.client.get(f"{self.root}/stream"))
        return self.answers[-1].content


async def next_event(stream: aiohttp.StreamReader) -> Any:
    async with asyncio.timeout(COME_S):
        while not (line := await stream.readline()).startswith(b"data: "):
            assert line, "the stream has ended"
    return json.loads(line[6:])


@pytest.fixture
async def page(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Page]:
    monkeypatch.setattr(server, "REFRESH_INTERVAL_S", 0.02)
    replay = SimulationReplay({})
    # It keeps only the newest frame, as for running nodes.
    replay.buffer = StreamBuffer({"title": "a run"})
    connector = aiohttp.TCPConnector(limit=0)
    async with (
        DashboardServer(replay, DashboardAddress("127.0.0.1", 0)) as dashboard,
        aiohttp.ClientSession(connector=connector, read_bufsize=1 << 20) as client,
    ):
        made = Page(replay, dashboard, client)
        yield made
        for answer in made.answers:
            answer.close()


async def test_every_response_has_security_headers(page: Page) -> None:
    for path, status in (
        ("/", 200),
        ("/main.js", 200),
        ("/../guard.py", 404),
        ("/stream", 200),
        ("/do", 403),
    ):
        async with page.client.get(page.root + path) as answer:
            assert answer.status == status, path
            policy = answer.headers["Content-Security-Policy"]
            assert "default-src 'none'" in policy
            assert "frame-ancestors 'none'" in policy
            assert answer.headers["X-Content-Type-Options"] == "nosniff"
            assert "aiohttp" not in answer.headers["Server"]


@pytest.mark.parametrize(
    ("accepted", "encoding"),
    [
        ("gzip, br", "gzip"),
        ("gzip;q=0.5", "gzip"),
        ("identity", None),
        ("gzip;q=0, br", None),
        ("", None),
    ],
)
async def test_files_are_compressed_only_for_clients_that_accept_it(
    page: Page, accepted: str, encoding: str | None
) -> None:
    async with page.client.get(
        page.root + "/main.js", headers={"Accept-Encoding": accepted}
    ) as answer:
        assert answer.headers.get("Content-Encoding") == encoding
        assert await answer.read() == static_files()["/main.js"][1]


def test_page_loads_no_external_resources() -> None:
    for path, (_, data) in static_files().items():
        text = data.decode()
        assert not re.findall(r"https?://(?!www\.w3\.org/2000/svg)[^\s\"']+", text), path


async def test_streams_new_frames(page: Page) -> None:
    page.replay.buffer.add_frame({"at": 1})
    stream = await page.read()
    assert await next_event(stream) == {
        "about": {"title": "a run"},
        "frames": [{"at": 1}],
        "rows": [],
    }
    page.replay.buffer.add_frame({"at": 2})
    assert (await next_event(stream))["frames"] == [{"at": 2}]


async def test_invalid_requests_get_an_error_response(page: Page) -> None:
    async def do(body: Any, **headers: str) -> tuple[int, str]:
        async with page.client.post(f"{page.root}/do", data=body, headers=headers) as answer:
            return answer.status, (await answer.json())["error"]

    status, error = await do('{"do": "pause"}')
    assert (status, "#" in error) == (403, True), "the error points to the token in the URL"
    assert (await do('{"do": "stop"}', **page.key))[0] == 400
    assert (await do("x" * 100_000, **page.key))[0] == 413
    assert (await do('{"do": "pause"}', **page.key))[0] == 409
    async with page.client.get(page.root, headers={"Host": "evil.example"}) as answer:
        assert answer.status == 403


async def test_slow_client_does_not_delay_others(page: Page) -> None:
    """The client reads nothing while 30 MB of frames pass. Less than 1 MB is queued for it."""
    reader, writer = await asyncio.open_connection(page.host, page.port, limit=1 << 10)
    writer.write(f"GET /stream HTTP/1.1\r\nHost: {page.host}\r\n\r\n".encode())
    await reader.readline()
    stream = await page.read()
    await next_event(stream)
    for at in range(300):
        page.replay.buffer.add_frame({"at": at, "text": "x" * 100_000})
        if at % 30 == 0:
            while (await next_event(stream))["frames"][-1]["at"] < at:
                pass
    waiting = [
        connection.transport.get_write_buffer_size() for connection in page.dashboard._clients
    ]
    assert len(waiting) == 2
    assert sum(waiting) < 1_000_000
    writer.close()


async def test_limits_clients_and_connections(page: Page) -> None:
    streams = [await page.read() for _ in range(MAX_CLIENTS)]
    async with page.client.get(f"{page.root}/stream") as answer:
        assert answer.status == 503
    others = [await asyncio.open_connection(page.host, page.port) for _ in range(CONNECTIONS_MAX)]
    async with asyncio.timeout(COME_S):
        assert await others[-1][0].read() == b"", "one too many is closed at once"
    page.replay.buffer.add_frame({"at": 1})
    assert await next_event(streams[0])
    for _, writer in others:
        writer.close()


async def test_closes_idle_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "REQUEST_S_MAX", 0.05)
    async with DashboardServer(SimulationReplay({}), DashboardAddress("127.0.0.1", 0)) as dashboard:
        reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(dashboard.url).port)
        writer.write(b"GET / HTTP/1.1\r\n")
        async with asyncio.timeout(COME_S):
            assert await reader.read() == b""
        writer.close()


async def test_first_client_ends_the_idle_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "REFRESH_INTERVAL_S", 0)
    monkeypatch.setattr(server, "IDLE_REFRESH_INTERVAL_S", 10 * COME_S)
    refreshes = 0

    class Counting(SimulationReplay):
        async def refresh(self) -> None:
            nonlocal refreshes
            refreshes += 1

    async with (
        DashboardServer(Counting({}), DashboardAddress("127.0.0.1", 0)) as dashboard,
        aiohttp.ClientSession() as client,
    ):
        root = dashboard.url.partition("#")[0]
        async with client.get(root) as answer:
            assert answer.status == 200
        assert refreshes == 1
        async with client.get(f"{root}stream"):
            await until(lambda: refreshes > 2, "refreshes for the client")


def test_serves_in_a_thread_and_reports_a_used_port() -> None:
    def beside(address: DashboardAddress) -> AbstractContextManager[DashboardServer]:
        return web.in_thread(DashboardServer(SimulationReplay({}), address), "dashboard")

    with beside(DashboardAddress("127.0.0.1", 0)) as dashboard:
        port = urlsplit(dashboard.url).port
        for address in (DashboardAddress("203.0.113.1"), DashboardAddress("127.0.0.1", port)):
            with raises(ErrorCode.CANNOT_LISTEN), beside(address):
                pass
