"""Links with high latency or low bandwidth, through `tests/support/proxy.py`."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterator

import pytest
from multiaddr import Multiaddr

from p2pnode.config.rates import Rates
from p2pnode.network.libp2p.services import hole_punching
from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp
from tests.support.proxy import DELAY, THROTTLE, Fault, Proxy
from tests.support.relays import NOWHERE, Relays, circuits, inner, link
from tests.support.transports import Libp2pWorld, Node


@pytest.fixture
async def world() -> AsyncIterator[Libp2pWorld]:
    made = Libp2pWorld()
    yield made
    await made.close()


@pytest.fixture
async def relays() -> AsyncIterator[Relays]:
    made = Relays()
    yield made
    await made.close()


@pytest.fixture
def proxy() -> Iterator[Proxy]:
    made = Proxy()
    yield made
    made.close()


async def meet(one: Node, two: Node, proxy: Proxy) -> None:
    """Make `one` dial `two` through the proxy."""
    proxy.target = int(two.transport.addresses[0].split("/")[4])
    one.transport.dial(two.peer, (f"/ip4/127.0.0.1/tcp/{proxy.port}",))
    await one.until(lambda: bool(one.all(PeerUp) or one.all(DialFailed)))
    assert one.all(DialFailed) == []
    await two.next(PeerUp)


@pytest.mark.long
async def test_a_peer_behind_a_satellite_can_be_dialed(world: Libp2pWorld, proxy: Proxy) -> None:
    """0.9 s there and back, and ten times that until the link is up."""
    one = await world.node(1)
    two = await world.node(2)
    proxy.apply(Fault(DELAY, delay_s=0.45))
    await meet(one, two, proxy)


async def test_who_is_far_away_and_can_be_reached_needs_no_relay(
    relays: Relays, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hole_punching, "RETRY_PAUSES_S", ())  # No competing automatic upgrade.
    relay = await relays.relay()
    one = await relays.hidden(1, relay)
    two = await relays.hidden(2, relay)
    await link(one, two)
    proxy.target = int(inner(two).local_addresses[0].split("/")[4])
    proxy.apply(Fault(DELAY, delay_s=0.2))

    async def dial_plainly() -> bool:
        punch = inner(one)._hole_puncher
        engine = inner(one)._engine
        (relayed,) = engine.links()
        return bool(
            await punch._dial_directly(relayed, [Multiaddr(f"/ip4/127.0.0.1/tcp/{proxy.port}")])
        )

    assert await inner(one)._thread.call(dial_plainly)


@pytest.mark.long
async def test_a_far_helper_is_in_the_address_that_is_printed_at_the_start(
    relays: Relays, proxy: Proxy
) -> None:
    """An invitation has no other way to a node that can't be reached."""
    relay = await relays.relay()
    where, _, name = relay.transport.addresses[0].partition("/p2p/")
    proxy.target = int(where.rpartition("/")[2])
    proxy.apply(Fault(DELAY, delay_s=0.2))
    node = await relays.add(
        1, announce=NOWHERE, via=[f"/ip4/127.0.0.1/tcp/{proxy.port}/p2p/{name}"]
    )
    assert circuits(node)


async def test_a_chunk_may_take_long_as_long_as_it_moves(world: Libp2pWorld, proxy: Proxy) -> None:
    """The chunk takes 3 s, although the timeouts are 1 s."""
    hasty = TransportLimits(read_s_max=1.0, write_s_max=1.0, control_read_s_max=1.0)
    one = await world.node(1, hasty)
    two = await world.node(2, hasty)
    await meet(one, two, proxy)
    proxy.apply(Fault(THROTTLE, bytes_per_s=90_000))
    one.transport.send(two.peer, bytes(hasty.bulk_frame_bytes_max), bulk=True)
    began = time.monotonic()
    await two.until(lambda: bool(two.all(Frame) or two.all(PeerDown)))
    assert one.all(PeerDown) == two.all(PeerDown) == []
    assert time.monotonic() - began > 2


@pytest.mark.long
async def test_a_rate_that_we_read_at_is_used_up_by_a_peer_far_away(
    world: Libp2pWorld, proxy: Proxy
) -> None:
    rate = 100_000
    one = await world.node(1)
    two = await world.node(2, rates=Rates(download=rate))
    proxy.apply(Fault(DELAY, delay_s=0.15))
    await meet(one, two, proxy)
    began = time.monotonic()
    for _ in range(4):
        one.transport.send(two.peer, bytes(rate), bulk=True)
    await two.next(Frame, 4)
    took = time.monotonic() - began
    assert 3.6 < took < 9, "it took 14 s with a window for near peers"
    assert two.all(PeerDown) == []
