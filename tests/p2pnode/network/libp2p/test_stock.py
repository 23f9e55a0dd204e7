"""Defects of unmodified py-libp2p, from docs/design/networking.md.

Each test passes while its defect exists. After an upgrade, a failure may mean that a fix can go.
"""

import inspect
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

pytest.importorskip("libp2p", reason="pip install --no-deps -r constraints.txt")

from libp2p import new_host
from libp2p.abc import IHost
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.custom_types import TProtocol
from libp2p.host.ping import ID as PING
from libp2p.host.ping import PingService
from libp2p.io.trio import TrioTCPStream
from libp2p.network.config import RetryConfig
from libp2p.network.exceptions import SwarmException
from libp2p.network.swarm import Swarm
from libp2p.peer.peerinfo import PeerInfo
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID as YAMUX_ID
from libp2p.stream_muxer.yamux.yamux import Yamux
from multiaddr import Multiaddr

from tests.support.libp2p_hosts import run

pytestmark = pytest.mark.third_party
LOOPBACK = Multiaddr("/ip4/127.0.0.1/tcp/0")


@asynccontextmanager
async def stock_host(muxer: type[Yamux] = Yamux) -> AsyncIterator[IHost]:
    host = new_host(key_pair=create_new_key_pair(), muxer_opt={TProtocol(YAMUX_ID): muxer})
    async with host.run([LOOPBACK]):
        try:
            yield host
        finally:
            await host.close()


def peer_info(host: IHost) -> PeerInfo:
    return PeerInfo(host.get_id(), host.get_addrs())


def test_stale_address_blocks_live_peer() -> None:
    async def test() -> None:
        async with stock_host() as alice, stock_host() as bob:
            swarm = alice.get_network()
            assert isinstance(swarm, Swarm)
            swarm.retry_config = RetryConfig(max_retries=0)
            stale = Multiaddr("/ip4/127.0.0.1/tcp/1")
            with pytest.raises(SwarmException):
                await alice.connect(PeerInfo(bob.get_id(), [stale]))
            with pytest.raises(SwarmException, match="negative cache"):
                await alice.connect(peer_info(bob))

    run(test)


def test_second_host_listens_on_port_in_use() -> None:
    async def test() -> None:
        async with stock_host() as alice, stock_host() as bob:
            (listener,) = alice.get_network().listeners.values()
            assert await bob.get_network().listen(*listener.get_addrs())

    run(test)


def test_ping_service_remembers_departed_peer() -> None:
    async def test() -> None:
        async with stock_host() as alice, stock_host() as bob:
            handler = bob.get_mux().handlers[PING]
            assert inspect.ismethod(handler)
            service = handler.__self__
            assert isinstance(service, PingService)
            await alice.connect(peer_info(bob))
            await PingService(alice).ping(bob.get_id())
            await bob.disconnect(alice.get_id())
        assert alice.get_id() in service._inbound_streams

    run(test)


def test_yamux_subclass_is_ignored() -> None:
    class CustomYamux(Yamux):
        pass

    async def test() -> None:
        async with stock_host(CustomYamux) as alice, stock_host() as bob:
            await alice.connect(peer_info(bob))
            (connection,) = alice.get_network().get_connections(bob.get_id())
            assert type(connection.muxed_conn) is Yamux

    run(test)


def test_ipv6_peer_has_no_address() -> None:
    try:
        server = socket.create_server(("::1", 0), family=socket.AF_INET6)
    except OSError:
        pytest.skip("this machine has no IPv6 loopback address")

    async def test() -> None:
        async with await trio.open_tcp_stream("::1", server.getsockname()[1]) as stream:
            assert TrioTCPStream(stream).get_remote_address() is None

    with server:
        run(test)
