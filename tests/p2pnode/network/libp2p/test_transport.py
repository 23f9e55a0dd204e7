"""Behavior specific to libp2p: ports, addresses, backpressure, non-members and host failure."""

import asyncio
import itertools
import socket
import threading
import time
from contextlib import suppress
from typing import Any

import pytest
import trio

from p2pnode._bundled.libp2p.abc import INetStream
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.libp2p.host.host import connect
from p2pnode.network.libp2p.links.handshake import link_protocols
from p2pnode.network.libp2p.links.link import FRAME_COST_BYTES
from p2pnode.network.libp2p.links.state import EngineEvent
from p2pnode.network.libp2p.transport import Libp2pTransport, Reachability
from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.api.events import DialFailed, Frame, IdentityShared, PeerDown, PeerUp
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.status.link_failures import LinkFailure
from tests.support.errors import raises
from tests.support.transports import PATIENT, Libp2pWorld, Node, seed
from tests.support.waiting import COME_S, wait_for

pytestmark = pytest.mark.realtime

CHUNK = bytes(256 * 1024)


def port(node: Node) -> int:
    return int(node.transport.addresses[0].split("/")[4])


def inner(node: Node) -> Any:
    return node.transport


async def test_port_in_use_is_reported_and_leaves_no_thread(world: Libp2pWorld) -> None:
    node = await world.node(1)
    before = {thread.name for thread in threading.enumerate()}
    rival = Libp2pTransport(seed(2), listen=(f"/ip4/127.0.0.1/tcp/{port(node)}",))
    with raises(ErrorCode.CANNOT_LISTEN, "listen"):
        await rival.start(lambda event: None)
    started = {thread.name for thread in threading.enumerate()} - before
    assert not any(name.startswith("libp2p") for name in started)
    await world.link(node, await world.node(3))  # the first one keeps its port


async def test_port_is_free_after_stop(world: Libp2pWorld) -> None:
    node = await world.node(1)
    await world.link(await world.node(2), node)
    number = port(node)
    await node.transport.stop()
    again = Libp2pTransport(seed(1), listen=(f"/ip4/127.0.0.1/tcp/{number}",))
    await again.start(lambda event: None)
    assert again.addresses == (f"/ip4/127.0.0.1/tcp/{number}/p2p/{peer_text(node.peer)}",)
    await again.stop()


@pytest.mark.parametrize(
    "listen",
    [
        "garbage",
        "/ip4/127.0.0.1/tcp/99999",
        "/ip4/127.0.0.1/udp/1/quic-v1",
        "/ip4/127.0.0.1/tcp/1/ws",
        "/dns4/localhost/tcp/1",
    ],
)
def test_invalid_listen_address_is_rejected(listen: str) -> None:
    with raises(ErrorCode.INVALID_ADDRESS, "listen") as caught:
        Libp2pTransport(seed(1), listen=(listen,))
    assert listen in str(caught.value)


async def test_address_of_other_machine_is_rejected(world: Libp2pWorld) -> None:
    with raises(ErrorCode.CANNOT_LISTEN, "listen"):
        await Libp2pTransport(seed(1), listen=("/ip4/192.0.2.1/tcp/0",)).start(lambda event: None)


async def test_announced_addresses_replace_listen_addresses(world: Libp2pWorld) -> None:
    ours = peer_text(Identity(seed(1)).peer)
    transport = Libp2pTransport(
        seed(1),
        reachability=Reachability(
            announce=("/dns4/example.org/tcp/4001", f"/ip4/192.0.2.7/tcp/4001/p2p/{ours}")
        ),
    )
    await transport.start(lambda event: None)
    assert transport.addresses == (
        f"/dns4/example.org/tcp/4001/p2p/{ours}",
        f"/ip4/192.0.2.7/tcp/4001/p2p/{ours}",
    )
    await transport.stop()
    with raises(ErrorCode.CONFLICTING_SETTINGS, "announce"):
        Libp2pTransport(
            seed(2), reachability=Reachability(announce=(f"/ip4/192.0.2.7/tcp/4001/p2p/{ours}",))
        )
    with raises(ErrorCode.INVALID_ADDRESS, "announce"):
        Libp2pTransport(seed(2), reachability=Reachability(announce=("example.org:4001",)))


async def test_wildcard_expands_to_dialable_addresses(world: Libp2pWorld) -> None:
    node = await world.node(1)
    transport = Libp2pTransport(seed(2), listen=("/ip4/0.0.0.0/tcp/0",))
    await transport.start(lambda event: None)
    assert transport.addresses
    assert not [address for address in transport.addresses if "0.0.0.0" in address]
    node.transport.dial(None, transport.addresses)
    await node.next(PeerUp)
    await transport.stop()


async def test_listens_on_ipv4_and_ipv6(world: Libp2pWorld) -> None:
    if not socket.has_ipv6:
        pytest.skip("this machine has no IPv6")
    transport = Libp2pTransport(seed(2), listen=("/ip4/127.0.0.1/tcp/0", "/ip6/::1/tcp/0"))
    try:
        await transport.start(lambda event: None)
    except ConfigError as error:
        pytest.skip(f"this machine has no IPv6 loopback: {error}")
    node = await world.node(1)
    for number, address in enumerate(transport.addresses, 1):
        node.transport.dial(None, (address,))
        await node.next(PeerUp, number)
        node.transport.hangup(transport.peer, "next")
        await node.next(PeerDown, number)
    assert len(transport.addresses) == 2
    await transport.stop()


async def test_busy_driver_applies_backpressure(
    world: Libp2pWorld,
) -> None:
    alice, bob = await world.pair(TransportLimits(hangup_s_max=COME_S))
    box = inner(bob)._events
    most = 0
    rounds = 0
    while rounds < 4 or not most:
        rounds += 1
        while alice.transport.send(bob.peer, CHUNK, bulk=True):
            pass
        time.sleep(0.3)  # noqa: ASYNC251  (the loop is busy: this is the point; both trio threads go on)
        items = [
            item
            for call in list(box._messages)
            for item in call.args
            if isinstance(item, EngineEvent)
        ]
        held = sum(len(item.event.data) for item in items if isinstance(item.event, Frame))
        most = max(most, held)
        await asyncio.sleep(0)
    assert most <= TransportLimits().receive_queue_bytes_max + len(CHUNK)
    alice.transport.hangup(bob.peer, "enough")
    await bob.next(PeerDown)
    assert len(bob.all(Frame)) >= TransportLimits().bulk_queue_bytes_max // len(CHUNK)


@pytest.mark.long
async def test_flood_of_tiny_frames_is_bounded(world: Libp2pWorld) -> None:
    alice, bob = await world.pair()
    count = 40_000
    for _ in range(count):
        alice.transport.send(bob.peer, b"x", bulk=True)
    wait_for(lambda: inner(bob)._events._messages, "the first frame")
    time.sleep(1)  # noqa: ASYNC251  (as above)
    held = len(inner(bob)._events._messages)
    assert 0 < held <= TransportLimits().receive_queue_bytes_max // FRAME_COST_BYTES + 2
    await bob.next(Frame, count)


async def test_failed_host_is_replaced_on_same_port(
    world: Libp2pWorld, caplog: pytest.LogCaptureFixture
) -> None:
    alice, bob = await world.pair()
    addresses = bob.transport.addresses

    async def die() -> None:
        raise RuntimeError("a defect that nobody knew")

    async def kill() -> None:
        inner(bob)._engine.host.get_network().manager.run_task(die)

    await inner(bob)._thread.call(kill)
    await alice.next(PeerDown)
    await bob.next(PeerDown)
    assert bob.transport.addresses == addresses
    async with asyncio.timeout(COME_S):
        for number in itertools.count(1):
            alice.transport.dial(bob.peer, addresses)
            await alice.until(
                lambda: len(alice.all(DialFailed)) == number or len(alice.all(PeerUp)) == 2  # noqa: B023
            )
            if len(alice.all(PeerUp)) == 2:
                break
            await asyncio.sleep(0.2)
    await bob.next(PeerUp, 2)
    assert "host failed; restarting it" in caplog.text


async def test_second_process_with_same_identity_is_refused(
    world: Libp2pWorld,
) -> None:
    """This happens when a data directory is copied."""
    alice = await world.node(1)
    original = await world.node(2)
    copy = await world.node(2)
    await world.link(original, alice)
    copy.transport.dial(alice.peer, alice.transport.addresses)
    await copy.next(PeerUp)
    await original.next(PeerDown)
    original.transport.dial(alice.peer, alice.transport.addresses)
    assert (await original.next(DialFailed)).reason == LinkFailure.IDENTITY_IN_USE
    assert (await alice.next(IdentityShared)).peer == copy.peer, "so it can detect the copy"
    assert not copy.all(PeerDown)
    await copy.transport.stop()
    await alice.next(PeerDown, 2)
    await world.link(original, alice)


async def test_first_responding_address_wins(world: Libp2pWorld) -> None:
    node = await world.node(1, PATIENT)
    bob = Libp2pTransport(seed(2), listen=("/ip4/127.0.0.1/tcp/0", "/ip4/127.0.0.2/tcp/0"))
    await bob.start(lambda event: None)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        mute = f"/ip4/127.0.0.1/tcp/{silent.getsockname()[1]}"
        node.transport.dial(bob.peer, (mute, mute, *bob.addresses))
        await node.next(PeerUp)
    await asyncio.sleep(0.5)
    assert node.all(PeerDown) == node.all(DialFailed) == []
    await bob.stop()


async def test_silent_and_garbage_connections_are_closed(
    world: Libp2pWorld,
) -> None:
    limits = TransportLimits(
        handshake_s_max=1, link_setup_s_max=1, connections_max=8, pending_connections_max=7
    )
    node = await world.node(1, limits)
    silent = [socket.create_connection(("127.0.0.1", port(node))) for _ in range(8)]
    for number in range(20):
        with (
            socket.create_connection(("127.0.0.1", port(node))) as stranger,
            suppress(ConnectionError),
        ):  # it may be disconnected by now
            stranger.sendall(bytes([number * 13 % 256]) * 1000)
    other = await world.node(2)
    async with asyncio.timeout(COME_S):
        for number in itertools.count(1):
            other.transport.dial(node.peer, node.transport.addresses)
            await other.until(
                lambda: len(other.all(DialFailed)) == number or bool(other.all(PeerUp))  # noqa: B023
            )
            if other.all(PeerUp):
                break
            await asyncio.sleep(0.2)
    await node.next(PeerUp)
    for stranger in silent:
        stranger.close()


async def test_connection_without_link_is_closed(world: Libp2pWorld) -> None:
    node = await world.node(1, TransportLimits(link_setup_s_max=0.5))
    other = await world.node(2)

    async def connect_only() -> bool:
        where, _, who = node.transport.addresses[0].partition("/p2p/")
        connection = await connect(inner(other)._engine.host, Multiaddr(where), ID.from_base58(who))
        with trio.move_on_after(COME_S):
            await connection.event_closed.wait()
        return bool(connection.is_closed)

    assert await inner(other)._thread.call(connect_only)
    assert node.events == other.events == []


async def test_garbage_verdict_refuses_link(world: Libp2pWorld) -> None:
    node = await world.node(1)
    other = await world.node(2)
    opened = asyncio.Event()
    loop = asyncio.get_running_loop()

    async def silent(stream: INetStream) -> None:
        loop.call_soon_threadsafe(opened.set)
        await stream.read(100)
        await stream.write(b"\x07" * 25)

    async def replace() -> None:
        inner(other)._engine.host.set_stream_handler(link_protocols("")[0], silent)

    await inner(other)._thread.call(replace)
    node.transport.dial(other.peer, other.transport.addresses)
    assert (await node.next(DialFailed)).reason == LinkFailure.LINK_REFUSED
    assert opened.is_set()
    assert node.all(PeerUp) == other.all(PeerUp) == []


async def test_stalled_upgrade_times_out_and_allows_redial(
    world: Libp2pWorld,
) -> None:
    """The peer hangs after hole punching. The upgrade times out like any other dial."""
    limits = TransportLimits(dial_s_max=1.0, dial_address_s_max=1.0)
    node = await world.node(1, limits)
    other = await world.node(2)

    async def hang() -> None:
        async def silent(stream: INetStream) -> None:
            await trio.sleep_forever()

        inner(other)._engine.host.set_stream_handler(link_protocols("")[0], silent)

    async def upgrade() -> str:
        where, _, who = other.transport.addresses[0].partition("/p2p/")
        engine = inner(node)._engine
        return str(
            await engine.upgrade_link(
                other.peer, where, await connect(engine.host, Multiaddr(where), ID.from_base58(who))
            )
        )

    await inner(other)._thread.call(hang)
    async with asyncio.timeout(COME_S):
        assert await inner(node)._thread.call(upgrade) == LinkFailure.TIMEOUT
    node.transport.dial(other.peer, other.transport.addresses)
    assert (await node.next(DialFailed)).reason == LinkFailure.TIMEOUT


async def test_cancelled_start_leaves_no_thread() -> None:
    for turns in (1, 2, 4, 8, 16, 32):
        transport = Libp2pTransport(seed(1))
        starting = asyncio.create_task(transport.start(lambda event: None))
        for _ in range(turns):
            await asyncio.sleep(0.0001)
        starting.cancel()
        await asyncio.wait((starting,))
        if not starting.cancelled():  # the start finished first
            await transport.stop()
        assert not [
            thread.name for thread in threading.enumerate() if thread.name.startswith("libp2p")
        ]
