"""One regression test for each departure from py-libp2p 0.8.1.

The tests follow the order of `p2pnode/network/libp2p/host/host.py`.
"""

import itertools
import logging
import socket
import subprocess
import sys
from dataclasses import replace
from typing import Any

import pytest
import trio

from p2pnode._bundled.libp2p.abc import INetStream
from p2pnode._bundled.libp2p.crypto.ed25519 import create_new_key_pair
from p2pnode._bundled.libp2p.custom_types import TProtocol
from p2pnode._bundled.libp2p.network.exceptions import SwarmException
from p2pnode._bundled.libp2p.network.stream.exceptions import StreamError, StreamReset
from p2pnode._bundled.libp2p.network.swarm import Swarm
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.peer.peerinfo import PeerInfo
from p2pnode._bundled.libp2p.security.insecure.transport import (
    PLAINTEXT_PROTOCOL_ID,
    InsecureTransport,
)
from p2pnode._bundled.libp2p.stream_muxer.mplex.mplex import MPLEX_PROTOCOL_ID, Mplex
from p2pnode.network.libp2p.host.host import (
    connect,
    disconnect,
    make_host,
    running,
    silence_libp2p_logging,
)
from p2pnode.network.libp2p.host.tcp import SafeTCP
from p2pnode.protocols.api.events import DialFailed, PeerUp
from p2pnode.protocols.wire.identity import Identity, peer_text
from tests.support.libp2p_hosts import (
    ECHO,
    LIMITS,
    LOOPBACK,
    address,
    echo,
    host,
    meet,
    open_stream,
    run,
    stock_host,
)
from tests.support.socket_leaks import listening_sockets
from tests.support.transports import PATIENT, Libp2pWorld, seed
from tests.support.waiting import COME_S, NEVER_S


@pytest.mark.long
def test_other_libp2p_version_is_rejected() -> None:
    code = (
        "from p2pnode._bundled import libp2p; libp2p.__version__ = '0.9.0'; "
        "import p2pnode.network.libp2p.host.host"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=COME_S
    )
    assert done.returncode == 1
    assert "require libp2p 0.8.1, not 0.9.0" in done.stderr


@pytest.mark.realtime
def test_connection_slot_is_freed_on_close() -> None:
    few = replace(LIMITS, connections_max=3, pending_connections_max=3)

    async def test() -> None:
        async with host(1, few) as alice, host(2, few) as bob:
            bob.set_stream_handler(ECHO, echo)
            for _ in range(10):
                connection = await meet(alice, bob)
                stream = await open_stream(alice, connection)
                await stream.write(b"hello")
                assert await stream.read(100) == b"hello"
                await disconnect(connection)
                while bob.get_network().get_connections():  # noqa: ASYNC110  (the package has no event for it)
                    await trio.sleep(0.01)

    run(test)


@pytest.mark.realtime
def test_handler_exception_resets_only_its_stream() -> None:
    async def fail(stream: INetStream) -> None:
        await stream.read(1)
        raise RuntimeError("a mistake in a handler")

    async def test() -> None:
        async with host(1) as alice, host(2) as bob:
            bob.set_stream_handler(TProtocol("/test/fail"), fail)
            bob.set_stream_handler(ECHO, echo)
            connection = await meet(alice, bob)
            broken = await open_stream(alice, connection, TProtocol("/test/fail"))
            await broken.write(b"x")
            with pytest.raises(StreamError):
                await broken.read(1)
            stream = await open_stream(alice, connection)
            await stream.write(b"hello")
            assert await stream.read(100) == b"hello"

    run(test)


@pytest.mark.long
def test_sender_waits_for_stalled_reader() -> None:
    async def test() -> None:
        got = 0

        async def stall(stream: INetStream) -> None:
            nonlocal got
            await trio.sleep(5.3)
            while got < 3 << 20:
                got += len(await stream.read(1 << 20))

        async with host(1) as alice, host(2) as bob:
            bob.set_stream_handler(ECHO, stall)
            stream = await open_stream(alice, await meet(alice, bob))
            await stream.write(bytes(3 << 20))
            while got < 3 << 20:  # noqa: ASYNC110  (fail_after ends it)
                await trio.sleep(0.01)

    run(test)


@pytest.mark.realtime
def test_blocked_sender_notices_closed_connection() -> None:
    async def deaf(stream: INetStream) -> None:
        await trio.sleep_forever()

    async def test() -> None:
        async with host(1) as alice, host(2) as bob:
            bob.set_stream_handler(ECHO, deaf)
            connection = await meet(alice, bob)
            stream = await open_stream(alice, connection)
            async with trio.open_nursery() as nursery:

                async def write() -> None:
                    with pytest.raises(StreamReset):
                        await stream.write(bytes(8 << 20))

                nursery.start_soon(write)
                await trio.sleep(0.2)
                await disconnect(connection)

    run(test)


@pytest.mark.realtime
async def test_stale_address_does_not_delay_later_dials(
    world: Libp2pWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(Swarm, "dial_peer")  # It has the negative cache and the delay.
    alice = await world.node(1, replace(PATIENT, dial_stagger_s=NEVER_S))
    bob = await world.node(2)
    alice.transport.dial(bob.peer, (world.nowhere(),))
    await alice.next(DialFailed)
    alice.transport.dial(bob.peer, (world.nowhere(), *bob.transport.addresses))
    await alice.next(PeerUp)


@pytest.mark.realtime
def test_stopped_host_closes_its_listener() -> None:
    async def test() -> None:
        for cut in (False, True):
            with trio.CancelScope() as scope:
                async with host(1) as alice:
                    port = int(address(alice).value_for_protocol("tcp") or 0)
                    if cut:
                        scope.cancel()
                        await trio.lowlevel.checkpoint()
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.1", port), timeout=COME_S).close()

    run(test)


@pytest.mark.realtime
def test_host_cancelled_at_any_step_of_its_start_closes_its_listener() -> None:
    async def cancel_after(turns: int, scope: trio.CancelScope) -> None:
        for _ in range(turns):
            await trio.lowlevel.checkpoint()
        scope.cancel()

    async def test() -> None:
        before = listening_sockets()
        for turns in itertools.count():
            has_started = False
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cancel_after, turns, nursery.cancel_scope)
                async with host(1):
                    has_started = True
            assert listening_sockets() <= before, f"cancelled after {turns} turns"
            if has_started:
                return

    run(test)


@pytest.mark.realtime
def test_host_that_closes_too_slowly_closes_its_listener(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pnode.network.libp2p.host.host.CLOSE_S_MAX", 0.01)

    async def test() -> None:
        before = listening_sockets()
        with trio.CancelScope() as scope:
            async with host(1) as alice:
                monkeypatch.setattr(alice, "close", trio.sleep_forever)
                scope.cancel()
        assert listening_sockets() <= before

    run(test)


@pytest.mark.realtime
@pytest.mark.parametrize(
    "offer",
    [
        {"security": {PLAINTEXT_PROTOCOL_ID: InsecureTransport(create_new_key_pair(seed(1)))}},
        {"muxers": {TProtocol(MPLEX_PROTOCOL_ID): Mplex}},
    ],
    ids=["plaintext", "mplex"],
)
def test_stock_host_gets_only_noise_and_yamux(offer: dict[str, Any]) -> None:
    async def test() -> None:
        stock = stock_host(create_new_key_pair(seed(1)), **offer)
        async with host(2) as ours, stock.run([LOOPBACK]):
            with pytest.raises(SwarmException):
                await stock.connect(PeerInfo(ours.get_id(), [address(ours)]))
            (listener,) = stock.get_network().listeners.values()
            with pytest.raises(SwarmException):
                await connect(ours, listener.get_addrs()[0], stock.get_id())
            await stock.close()

    run(test)


@pytest.mark.realtime
def test_stock_host_interoperates() -> None:
    async def test() -> None:
        stock = stock_host(create_new_key_pair(seed(1)))
        async with host(2) as ours, stock.run([LOOPBACK]):
            ours.set_stream_handler(ECHO, echo)
            await stock.connect(PeerInfo(ours.get_id(), [address(ours)]))
            stream = await stock.new_stream(ours.get_id(), [ECHO])
            await stream.write(b"hello")
            assert await stream.read(100) == b"hello"
            await stock.close()

    run(test)


@pytest.mark.realtime
def test_port_is_bound_exclusively() -> None:
    async def test() -> None:
        async with host(1) as alice:
            tcp = SafeTCP()
            rival = make_host(seed(2), tcp, LIMITS)
            async with running(rival, [address(alice)]):
                assert tcp.listen_error is not None
                assert tcp.listen_error[0] == str(address(alice))

    run(test)


@pytest.mark.realtime
def test_host_neither_identifies_nor_dials_a_stock_host() -> None:
    async def test() -> None:
        stock = stock_host(create_new_key_pair(seed(1)))
        async with host(2) as ours, host(3) as carol, stock.run([LOOPBACK]):
            await stock.connect(PeerInfo(ours.get_id(), [address(ours)]))
            await trio.sleep(0.3)
            others = [peer for peer in ours.get_peerstore().peer_ids() if peer != ours.get_id()]
            assert [peer for peer in others if ours.get_peerstore().addrs(peer)] == []
            ours.get_peerstore().add_addrs(carol.get_id(), [address(carol)], 100)
            swarm: Any = ours.get_network()
            await swarm.auto_connector.maybe_connect()
            assert carol.get_network().get_connections() == []
            await stock.close()

    run(test)


@pytest.mark.long
def test_libp2p_is_silent_and_leaves_root_logger_alone() -> None:
    code = """
import asyncio, logging
from p2pnode.network.libp2p.transport import Libp2pTransport

async def main():
    one, two = Libp2pTransport(bytes(32)), Libp2pTransport(bytes([1]) * 32)
    events = []
    await one.start(events.append)
    await two.start(events.append)
    one.dial(two.peer, ("/ip4/127.0.0.1/tcp/1",))
    two.dial(two.peer, one.addresses)
    one.dial(bytes([7]) * 32, two.addresses)
    one.dial(two.peer, ("garbage",))
    while len(events) < 4:
        await asyncio.sleep(0.01)
    one.dial(None, two.addresses)
    while len(events) < 6:
        await asyncio.sleep(0.01)
    await two.stop()
    await one.stop()

asyncio.run(main())
assert logging.getLogger().handlers == []
"""
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", code], capture_output=True, text=True, timeout=COME_S
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_silencing_logging_is_idempotent() -> None:
    package = logging.getLogger("libp2p")
    before = list(package.handlers)
    assert before
    silence_libp2p_logging()
    assert package.handlers == before


def test_peer_id_matches_protocol_identity() -> None:
    for number in range(20):
        made = ID.from_pubkey(create_new_key_pair(seed(number)).public_key)
        assert str(made) == peer_text(Identity(seed(number)).peer)
