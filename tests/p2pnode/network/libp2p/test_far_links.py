"""Links with high latency or low bandwidth, through `tests/support/proxy.py`."""

import time
from collections.abc import AsyncIterator, Iterator

import pytest

from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.config.rates import Rates
from p2pnode.network.libp2p.services import hole_punching
from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp
from tests.support.proxy import DELAY, THROTTLE, Fault, Proxy
from tests.support.relays import NOWHERE, Relays, circuits, inner, link
from tests.support.transports import PATIENT, Libp2pWorld, Node, frame_timeouts, growing_timeouts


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


async def meet(alice: Node, bob: Node, proxy: Proxy) -> None:
    """Make `alice` dial `bob` through the proxy."""
    proxy.target = int(bob.transport.addresses[0].split("/")[4])
    alice.transport.dial(bob.peer, (f"/ip4/127.0.0.1/tcp/{proxy.port}",))
    await alice.until(lambda: bool(alice.all(PeerUp) or alice.all(DialFailed)))
    assert alice.all(DialFailed) == []
    await bob.next(PeerUp)


@pytest.mark.long
async def test_dial_succeeds_at_satellite_latency(world: Libp2pWorld, proxy: Proxy) -> None:
    """The round-trip time is 0.9 s, and opening a link takes ten round trips."""
    alice = await world.node(1)
    bob = await world.node(2)
    proxy.apply(Fault(DELAY, delay_s=0.45))
    await meet(alice, bob, proxy)


@pytest.mark.long
async def test_distant_reachable_peer_is_dialed_directly(
    relays: Relays, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hole_punching, "RETRY_PAUSES_S", ())  # No competing automatic upgrade.
    relay = await relays.relay()
    alice = await relays.hidden(1, relay)
    bob = await relays.hidden(2, relay)
    await link(alice, bob)
    proxy.target = int(inner(bob).local_addresses[0].split("/")[4])
    proxy.apply(Fault(DELAY, delay_s=0.2))

    async def dial_plainly() -> bool:
        punch = inner(alice)._hole_puncher
        engine = inner(alice)._engine
        (relayed,) = engine.links()
        return bool(
            await punch._dial_directly(relayed, [Multiaddr(f"/ip4/127.0.0.1/tcp/{proxy.port}")])
        )

    assert await inner(alice)._thread.call(dial_plainly)


@pytest.mark.long
async def test_distant_relay_is_in_addresses_after_start(relays: Relays, proxy: Proxy) -> None:
    """An invitation has no other route to an unreachable node."""
    relay = await relays.relay()
    where, _, name = relay.transport.addresses[0].partition("/p2p/")
    proxy.target = int(where.rpartition("/")[2])
    proxy.apply(Fault(DELAY, delay_s=0.2))
    node = await relays.add(
        1, announce=NOWHERE, via=[f"/ip4/127.0.0.1/tcp/{proxy.port}/p2p/{name}"]
    )
    assert circuits(node)


@pytest.mark.realtime
async def test_slow_frame_does_not_time_out_while_it_progresses(
    world: Libp2pWorld, proxy: Proxy
) -> None:
    """The chunk takes three times as long as the timeouts."""
    for timeout_s in growing_timeouts(1.0):
        hasty = frame_timeouts(timeout_s)
        alice = await world.node(1, hasty)
        bob = await world.node(2, hasty)
        await meet(alice, bob, proxy)
        proxy.apply(Fault(THROTTLE, bytes_per_s=90_000 / timeout_s))
        began = time.monotonic()
        alice.transport.send(bob.peer, bytes(hasty.bulk_frame_bytes_max), bulk=True)
        await bob.until(lambda: bool(bob.all(Frame) or bob.all(PeerDown)))  # noqa: B023
        if alice.all(PeerDown) == bob.all(PeerDown) == []:
            break
    assert time.monotonic() - began > 2 * timeout_s


@pytest.mark.long
async def test_distant_peer_fills_download_limit(world: Libp2pWorld, proxy: Proxy) -> None:
    rate = 100_000
    round_trip_s = 0.3
    alice = await world.node(1, PATIENT)
    bob = await world.node(2, PATIENT, rates=Rates(download=rate))
    proxy.apply(Fault(DELAY, delay_s=round_trip_s / 2))
    await meet(alice, bob, proxy)
    began = time.monotonic()
    for _ in range(4):
        alice.transport.send(bob.peer, bytes(rate), bulk=True)
    await bob.next(Frame, 4)
    assert time.monotonic() - began > 3.6
    window = inner(bob)._links[alice.peer]._bulk_stream.muxed_stream.target_recv_window
    # Credit is granted per half window, so each half must last for a round trip.
    assert window / 2 >= rate * round_trip_s
    assert bob.all(PeerDown) == []
