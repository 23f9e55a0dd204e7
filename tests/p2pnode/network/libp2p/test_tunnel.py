"""Connections through real proxies, and the reasons of dials that fail there.

These tests are marked `long` because CI installs the proxies only before those.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import trio

from p2pnode.network.libp2p.host.host import get_yamux
from p2pnode.network.libp2p.host.tcp import is_proxied
from p2pnode.network.libp2p.host.tunnel import ProxyFailure, ProxyFault, open_tunnel
from p2pnode.network.proxy import Proxy
from p2pnode.protocols.api.events import DialFailed, PeerUp
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.status.network import ReachabilityState
from tests.support.hospital import (
    GATE,
    PASSWORD,
    PROXY_PORT,
    PUBLIC_NAME,
    USER,
    Hospital,
    hospital_network,
    unset_proxy_variables,
)
from tests.support.namespaces import namespace as namespace
from tests.support.nat_lab import PUBLIC
from tests.support.processes import SOMEBODY
from tests.support.relay_process import send_chunks
from tests.support.relays import NOWHERE, Relays, inner, link
from tests.support.transports import Node
from tests.support.waiting import COME_S, until

pytestmark = pytest.mark.long

HTTPS_PORT = f"/ip4/{PUBLIC}/tcp/443"
OTHER_PORT = f"/ip4/{PUBLIC}/tcp/4001"


@pytest.fixture
def hospital(
    namespace: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Hospital]:
    unset_proxy_variables(monkeypatch)
    with hospital_network(tmp_path) as network:
        yield network


@pytest.fixture
async def world(hospital: Hospital) -> AsyncIterator[Relays]:
    relays = Relays()
    yield relays
    await relays.close()


def with_login(url: str, password: str = PASSWORD) -> str:
    return url.replace("://", f"://{USER}:{password}@")


def uses_proxy(node: Node, peer: Node) -> bool:
    return is_proxied(get_yamux(inner(node)._links[peer.peer].connection).session.raw)


@pytest.mark.third_party
@pytest.mark.parametrize(("variable", "scheme"), [("HTTPS_PROXY", "http"), ("all_proxy", "socks5")])
async def test_links_through_proxy_that_resolves_the_name(
    hospital: Hospital,
    world: Relays,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    variable: str,
    scheme: str,
) -> None:
    caplog.set_level(logging.DEBUG, "p2pnode")
    monkeypatch.setenv(variable, with_login(hospital.start_proxy(scheme, login=True)))
    with hospital.being_outside():
        outside = await world.add(1, [HTTPS_PORT], announce=[f"/dns4/{PUBLIC_NAME}/tcp/443"])
    ward = await world.add(2)
    ward.transport.dial(None, outside.transport.addresses)
    await ward.next(PeerUp)
    await outside.next(PeerUp)
    await send_chunks(ward, outside, 4)
    await send_chunks(outside, ward, 4)
    assert PASSWORD not in caplog.text


@pytest.mark.third_party
async def test_uses_relay_through_proxy_without_observing_addresses(
    hospital: Hospital, world: Relays, monkeypatch: pytest.MonkeyPatch
) -> None:
    hospital.drop_direct_connections()
    monkeypatch.setenv("https_proxy", hospital.start_proxy())
    with hospital.being_outside():
        relay = await world.relay(listen=HTTPS_PORT)
        home = await world.hidden(1, relay)
    ward = await world.add(2, announce=NOWHERE, via=relay.transport.addresses)
    await ward.transport.meet(bytes(32))
    assert ward.transport.addresses[0] in await home.transport.meet(bytes(32))
    await link(home, ward)
    await send_chunks(home, ward, 4)
    await until(lambda: inner(ward).nat_status().direct_upgrades_failed, "the end of the upgrade")
    status = inner(ward).nat_status()
    assert (status.seen_as, status.reachability) == ((), ReachabilityState.UNKNOWN)
    assert inner(home).nat_status().seen_as
    assert CIRCUIT in ward.all(PeerUp)[-1].address


@pytest.mark.third_party
@pytest.mark.parametrize(
    ("listen", "bypass", "is_running"),
    [
        pytest.param(OTHER_PORT, "", True, id="port refused"),
        pytest.param(HTTPS_PORT, "", False, id="proxy down"),
        pytest.param(HTTPS_PORT, "example.org,45.0.0.0/8", True, id="NO_PROXY"),
        pytest.param(f"/ip4/{GATE}/tcp/443", "", True, id="local network"),
    ],
)
async def test_connects_directly_while_proxy_is_set(
    hospital: Hospital,
    world: Relays,
    monkeypatch: pytest.MonkeyPatch,
    listen: str,
    bypass: str,
    is_running: bool,
) -> None:
    hospital.allow_direct_connections()
    monkeypatch.setenv("HTTPS_PROXY", hospital.start_proxy() if is_running else f"{GATE}:1")
    monkeypatch.setenv("no_proxy", bypass)
    with hospital.being_outside():
        outside = await world.add(1, [listen])
    ward = await world.add(2)
    ward.transport.dial(None, outside.transport.addresses)
    await ward.next(PeerUp)
    assert not uses_proxy(ward, outside)


@pytest.mark.third_party
async def test_failed_dial_names_proxy_but_not_password(
    hospital: Hospital,
    world: Relays,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    hospital.drop_direct_connections()
    url = hospital.start_proxy(login=True)
    monkeypatch.setenv("HTTPS_PROXY", with_login(url))
    ward = await world.add(2)
    ward.transport.dial(None, (f"{OTHER_PORT}/p2p/{SOMEBODY}",))
    reason = (await ward.next(DialFailed)).reason
    for text in (reason, caplog.text):
        assert (url in text, "403" in text, PASSWORD in text) == (True, True, False), text


async def dial_error(world: Relays, location: str) -> str:
    """Return the reason that the status has for a dial to `location`."""
    ward = await world.add(2)
    ward.transport.dial(None, (f"{location}/p2p/{SOMEBODY}",))
    await ward.next(DialFailed)
    [dial] = ward.transport.failed_dials()
    return dial.reason


@pytest.mark.third_party
@pytest.mark.parametrize(
    ("scheme", "password", "location", "fault"),
    [
        ("http", PASSWORD, OTHER_PORT, ProxyFault.FORBIDS),
        ("http", "", HTTPS_PORT, ProxyFault.LOGIN),
        ("http", f"not{PASSWORD}", HTTPS_PORT, ProxyFault.LOGIN),
        ("socks5", "", HTTPS_PORT, ProxyFault.LOGIN),
        ("socks5", f"not{PASSWORD}", HTTPS_PORT, ProxyFault.LOGIN),
    ],
)
async def test_failed_dial_explains_response_of_proxy(
    hospital: Hospital,
    world: Relays,
    monkeypatch: pytest.MonkeyPatch,
    scheme: str,
    password: str,
    location: str,
    fault: ProxyFault,
) -> None:
    url = hospital.start_proxy(scheme, login=True)
    monkeypatch.setenv("ALL_PROXY", with_login(url, password) if password else url)
    reason = await dial_error(world, location)
    assert (fault in reason, url in reason, PASSWORD in reason) == (True, True, False), reason


@pytest.mark.third_party
@pytest.mark.parametrize("scheme", ["http", "socks5"])
async def test_failed_dial_reports_unreachable_proxy(
    world: Relays, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    monkeypatch.setenv("https_proxy", f"{scheme}://{GATE}:{PROXY_PORT}")
    assert ProxyFault.UNREACHABLE in await dial_error(world, HTTPS_PORT)


@asynccontextmanager
async def fake_proxy(response: bytes, *, close: bool) -> AsyncIterator[int]:
    """Start a TCP server that sends `response` to each client, and yield its port."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(response)
        if not close:
            with suppress(OSError):
                await reader.read()
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]


async def test_keeps_bytes_that_arrive_with_response_of_proxy() -> None:
    async def first_bytes(port: int) -> bytes:
        proxy = Proxy(variable="https_proxy", scheme="http", host="127.0.0.1", port=port)
        async with await open_tunnel(proxy, PUBLIC, 443, COME_S) as stream:
            with trio.fail_after(COME_S):
                return bytes(await stream.receive_some())

    async with fake_proxy(b"HTTP/1.0 200 OK\r\nA: b\r\n\r\nhello", close=False) as port:
        assert await asyncio.to_thread(trio.run, first_bytes, port) == b"hello"


@pytest.mark.parametrize("scheme", ["http", "socks5"])
@pytest.mark.parametrize(
    "response",
    [
        b"",
        b"\x05",
        b"\x05\x00",
        b"\x05\x02\x01",
        b"\x05\x00\x05\x00\x00\x01\x01",
        b"\x05\x00\x05\x00\x00\x03\x02\xff\xfe\x00",
        b"\x05\x00\x05\x63\x00\x09",
        b"HTTP/1.1 101 Switching\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nA: " + b"a" * 17_000,
        b"\xff" * 64,
    ],
    ids=lambda response: response[:12].hex(),
)
@pytest.mark.parametrize("close", [True, False], ids=["closes", "hangs"])
async def test_broken_proxy_fails_without_quoting_credentials(
    scheme: str, response: bytes, close: bool
) -> None:
    async with fake_proxy(response, close=close) as port:
        proxy = Proxy(
            variable="all_proxy",
            scheme=scheme,
            host="127.0.0.1",
            port=port,
            username="nurse",
            password=PASSWORD,
        )
        with pytest.raises(ProxyFailure) as raised:
            await asyncio.to_thread(trio.run, open_tunnel, proxy, PUBLIC, 443, 0.1)
    assert PASSWORD not in str(raised.value)
