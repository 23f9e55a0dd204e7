"""UPnP port mappings against a fake router on loopback."""

import asyncio
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from p2pnode.network.libp2p import transport
from p2pnode.network.libp2p.services import upnp
from p2pnode.network.libp2p.services.upnp import PortMapping
from p2pnode.network.libp2p.transport import Libp2pTransport, Reachability
from p2pnode.status.network import UpnpState, UpnpStatus
from tests.support.attacked_node import resident
from tests.support.cpu import slowdown
from tests.support.transports import seed
from tests.support.upnp_router import FakeRouter
from tests.support.waiting import COME_S

pytest.importorskip("miniupnpc")
pytestmark = pytest.mark.realtime


@pytest.fixture
def routers() -> Iterator[Callable[..., FakeRouter]]:
    made: list[FakeRouter] = []

    def make(*, search: bool = False, **kind: Any) -> FakeRouter:
        router = FakeRouter(**kind)
        made.append(router)
        router.start(search=search)
        return router

    yield make
    for router in made:
        router.stop()


def wait(true: Callable[[], bool], what: str, seconds: float = COME_S) -> None:
    end = time.monotonic() + seconds
    while not true():
        assert time.monotonic() < end, f"{what} has not come true"
        time.sleep(0.01)


@pytest.mark.parametrize(
    ("kind", "address", "lease"),
    [
        ({}, "/ip4/45.0.1.1/tcp/4001", 3600),
        ({"permanent_only": True}, "/ip4/45.0.1.1/tcp/4001", 0),
        ({"taken": (4001, 4002)}, "/ip4/45.0.1.1/tcp/4003", 3600),
    ],
    ids=["plain", "permanent only", "taken"],
)
def test_port_is_mapped_and_released(
    routers: Callable[..., FakeRouter], kind: dict[str, Any], address: str, lease: int
) -> None:
    router = routers(**kind)
    reported = list[str]()
    mapping = PortMapping(4001, reported.append, url=router.url)
    mapping.start()
    wait(lambda: bool(reported), "a mapping")
    assert reported == [address]
    assert router.mappings == {int(address.rpartition("/")[2]): ("127.0.0.1", 4001, lease)}
    assert mapping.status() == UpnpStatus(state=UpnpState.MAPPED, address=address)
    mapping.stop()
    wait(lambda: not router.mappings, "the removal")


def test_router_is_found_by_search(routers: Callable[..., FakeRouter]) -> None:
    try:
        router = routers(search=True)
    except OSError as error:
        pytest.skip(f"no multicast on loopback: {error}")
    reported = list[str]()
    mapping = PortMapping(4001, reported.append, interface="127.0.0.1")
    mapping.start()
    wait(lambda: bool(reported), "a mapping")
    mapping.stop()
    assert router.added == 1


def test_mapping_is_renewed_and_loss_is_reported(
    routers: Callable[..., FakeRouter], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upnp, "RENEW_S", 0.05)
    monkeypatch.setattr(upnp, "RETRY_S", 0.05)
    router = routers()
    reported = list[str]()
    mapping = PortMapping(4001, reported.append, url=router.url)
    mapping.start()
    wait(lambda: router.added >= 3, "a renewal")
    assert reported == ["/ip4/45.0.1.1/tcp/4001"]
    router.outer = "10.0.0.1"
    wait(lambda: reported[-1] == "", "the loss")
    assert "isn't public" in mapping.status().error
    router.outer = "45.0.2.1"
    wait(lambda: reported[-1] == "/ip4/45.0.2.1/tcp/4001", "the new address")
    mapping.stop()


@pytest.mark.parametrize(
    "kind", [{"taken": tuple(range(4001, 4020))}, {"outer": ""}, {"outer": "nonsense"}]
)
def test_router_refusal_is_reported(
    routers: Callable[..., FakeRouter], kind: dict[str, Any]
) -> None:
    reported = list[str]()
    mapping = PortMapping(4001, reported.append, url=routers(**kind).url)
    mapping.start()
    wait(lambda: mapping.status().state is not UpnpState.ASKING, "an answer")
    assert (mapping.address, reported) == ("", [])
    mapping.stop()


@pytest.mark.long
@pytest.mark.parametrize("word", [b"<a>", b"x: y\r\n"], ids=["text", "headers"])
def test_endless_response_does_not_exhaust_node_memory(word: bytes) -> None:
    """miniupnpc reads all of it: the process grew by 130 MB/s, and at 4 GB it crashed."""

    def talk(server: socket.socket) -> None:
        with suppress(OSError):  # the client disconnected, or the test is over
            while True:
                client, _ = server.accept()
                with client, suppress(ConnectionError):
                    client.sendall(b"HTTP/1.1 200 OK\r\n" + (b"\r\n" if word == b"<a>" else b""))
                    while True:
                        client.sendall(word * 10_000)

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=talk, args=(server,), daemon=True).start()
        mapping = PortMapping(
            4001, lambda address: None, url=f"http://127.0.0.1:{server.getsockname()[1]}/desc.xml"
        )
        mapping.start()
        clock = time.pthread_getcpuclockid(mapping._thread.ident or 0)
        before = resident()
        wait(lambda: mapping.status().state is not UpnpState.ASKING, "the end of the talk", COME_S)
        assert time.clock_gettime(clock) / slowdown() < 0.02
        assert resident() - before < 8 << 20
        mapping.stop()


async def test_node_announces_mapped_address_and_releases_it(
    routers: Callable[..., FakeRouter], monkeypatch: pytest.MonkeyPatch
) -> None:
    router = routers()
    monkeypatch.setattr(transport, "PortMapping", partial(PortMapping, url=router.url))
    loopback = Libp2pTransport(seed(1), reachability=Reachability(upnp=True))
    await loopback.start(lambda event: None)
    assert loopback.nat_status().upnp is None, "for this machine only"
    await loopback.stop()
    node = Libp2pTransport(seed(1), ("/ip4/0.0.0.0/tcp/0",), Reachability(upnp=True))
    await node.start(lambda event: None)
    await asyncio.to_thread(
        wait, lambda: node.addresses[0].startswith("/ip4/45.0.1.1/tcp/"), "the announcement"
    )
    assert len(router.mappings) == 1
    await node.stop()
    wait(lambda: not router.mappings, "the removal")


def test_missing_network_writes_nothing_to_stderr(
    capfd: pytest.CaptureFixture[str],
) -> None:
    # Not an address of this machine.
    mapping = PortMapping(4001, lambda address: None, interface="192.0.2.77")
    mapping.start()
    wait(lambda: mapping.status().state is not UpnpState.ASKING, "an answer")
    mapping.stop()
    assert mapping.status().error.startswith("no network is available")
    assert capfd.readouterr().err == ""


@pytest.mark.long
def test_missing_router_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upnp, "DISCOVER_MS", 50)
    mapping = PortMapping(4001, lambda address: None, interface="127.0.0.1")
    mapping.start()
    wait(lambda: mapping.status().state is not UpnpState.ASKING, "an answer")
    mapping.stop()
    assert mapping.status().error == "no router answers"
