"""The control socket: responses, error codes, and limits on clients."""

import asyncio
import socket
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from p2pnode.cli.node import control
from p2pnode.errors import ConfigError, ControlError, ErrorCode, NotRunning
from p2pnode.monitoring.client import ask, ask_async
from p2pnode.node.control import CLIENTS_MAX, REQUEST_BYTES_MAX, control_server
from p2pnode.storage import durable
from p2pnode.storage.directory import SOCKET_FILE, socket_address
from tests.support.errors import raises
from tests.support.waiting import COME_S

pytestmark = pytest.mark.realtime


async def handler(request: dict[str, Any]) -> dict[str, Any]:
    match request["do"]:
        case "status":
            return {"name": "a", "rows": ["é"] * 10_000}
        case "wrong":
            raise ConfigError("give the whole path", code=ErrorCode.INVALID_REQUEST, subject="path")
        case "bug":
            raise KeyError("x")
    return {"said": request["do"]}


@pytest.fixture
async def directory(tmp_path: Path) -> AsyncIterator[Path]:
    async with control_server(tmp_path, handler):
        yield tmp_path
    assert not (tmp_path / SOCKET_FILE).exists()


async def raw(directory: Path, data: bytes) -> bytes:
    reader, writer = await asyncio.open_unix_connection(str(directory / SOCKET_FILE))
    writer.write(data)
    try:
        return await reader.read()
    finally:
        writer.close()


async def test_answers_request_on_private_socket(directory: Path) -> None:
    assert stat.S_IMODE((directory / SOCKET_FILE).stat().st_mode) == 0o600
    assert (await ask_async(directory, {"do": "status"}))["rows"] == ["é"] * 10_000
    assert await asyncio.to_thread(ask, directory, {"do": "x"}) == {"said": "x"}


async def test_handler_errors_reach_client_with_their_code(directory: Path) -> None:
    with raises(ErrorCode.INVALID_REQUEST, "path") as caught:
        await ask_async(directory, {"do": "wrong"})
    assert "give the whole path" in str(caught.value)
    with raises(ErrorCode.REQUEST_FAILED) as caught:
        await ask_async(directory, {"do": "bug"})
    assert "KeyError" in str(caught.value)
    assert (await ask_async(directory, {"do": "still here"}))["said"] == "still here"


@pytest.mark.parametrize(
    "junk",
    [
        b"\n",
        b"{}\n",
        b"[1]\n",
        b'{"do": 1}\n',
        b"\xff\xfe\n",
        b"[" * 10_000 + b"\n",
        b'{"do": "status"',
        b"GET / HTTP/1\n",
    ],
)
async def test_rejects_malformed_request(directory: Path, junk: bytes) -> None:
    reader, writer = await asyncio.open_unix_connection(str(directory / SOCKET_FILE))
    writer.write(junk)
    writer.write_eof()
    assert b"expected one line of JSON" in await reader.read()
    writer.close()


async def test_closes_connection_on_oversized_line(directory: Path) -> None:
    assert await raw(directory, b"x" * (REQUEST_BYTES_MAX + 1)) == b""


async def test_limits_incomplete_requests(directory: Path) -> None:
    half = [
        await asyncio.open_unix_connection(str(directory / SOCKET_FILE)) for _ in range(CLIENTS_MAX)
    ]
    for _ in range(100):
        assert await raw(directory, b"") == b"", "closed at once"
    for _, writer in half:
        writer.close()
    async with asyncio.timeout(COME_S):
        while True:
            try:
                assert (await ask_async(directory, {"do": "x"}))["said"] == "x"
                break
            except NotRunning:
                await asyncio.sleep(0)


def test_reports_start_that_waits_for_disk_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(durable, "ROOM_BYTES_MIN", 1 << 62)
    with raises(ErrorCode.NOT_RUNNING) as caught:
        ask(tmp_path, {"do": "status"})
    assert "full" in str(caught.value)


async def test_raises_not_running_without_daemon(tmp_path: Path) -> None:
    with raises(ErrorCode.NOT_RUNNING) as caught:
        await ask_async(tmp_path, {"do": "status"})
    assert f"p2pnode run --data-dir {tmp_path}" in str(caught.value)
    with socket.socket(socket.AF_UNIX) as dead, socket_address(tmp_path, SOCKET_FILE) as address:
        dead.bind(address)  # as a killed daemon leaves it
    assert (tmp_path / SOCKET_FILE).exists()
    with pytest.raises(NotRunning):
        await ask_async(tmp_path, {"do": "status"})
    async with control_server(tmp_path, handler):
        assert await ask_async(tmp_path, {"do": "x"}) == {"said": "x"}


async def test_works_with_path_longer_than_socket_address(tmp_path: Path) -> None:
    directory = tmp_path / ("long" * 40)
    directory.mkdir()
    async with control_server(directory, handler):
        assert await ask_async(directory, {"do": "x"}) == {"said": "x"}


async def test_command_waits_for_a_node_that_starts_slowly(tmp_path: Path) -> None:
    refusals = [ControlError("starting", code=ErrorCode.NODE_NOT_READY)] * 2

    async def slow_handler(request: dict[str, Any]) -> dict[str, Any]:
        if refusals:
            raise refusals.pop()
        return await handler(request)

    async with control_server(tmp_path, slow_handler):
        answer = await asyncio.to_thread(control.request, {"do": "invite"}, tmp_path)
    assert answer == {"said": "invite"}
