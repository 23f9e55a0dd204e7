"""Helpers that connect p2pnode and stock libp2p hosts on loopback and echo data."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio

from p2pnode._bundled.libp2p.abc import INetStream
from p2pnode._bundled.libp2p.crypto.ed25519 import create_new_key_pair
from p2pnode._bundled.libp2p.crypto.keys import KeyPair
from p2pnode._bundled.libp2p.crypto.x25519 import create_new_key_pair as create_noise_key_pair
from p2pnode._bundled.libp2p.custom_types import TProtocol
from p2pnode._bundled.libp2p.host.basic_host import BasicHost
from p2pnode._bundled.libp2p.network.swarm import Swarm
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.peer.peerstore import PeerStore
from p2pnode._bundled.libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator
from p2pnode._bundled.libp2p.security.noise.transport import PROTOCOL_ID as NOISE_ID
from p2pnode._bundled.libp2p.security.noise.transport import Transport as NoiseTransport
from p2pnode._bundled.libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID as YAMUX_ID
from p2pnode._bundled.libp2p.stream_muxer.yamux.yamux import Yamux
from p2pnode._bundled.libp2p.transport.tcp.tcp import TCP
from p2pnode._bundled.libp2p.transport.upgrader import TransportUpgrader
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.network.libp2p.host.host import SafeHost, connect, make_host, running
from p2pnode.network.libp2p.host.tcp import SafeTCP
from p2pnode.network.limits import TransportLimits
from tests.support.transports import seed
from tests.support.waiting import COME_S

LIMITS = TransportLimits()
LOOPBACK = Multiaddr("/ip4/127.0.0.1/tcp/0")
ECHO = TProtocol("/test/echo")

# A host without an engine never turns a connection into a link, so pending ones may remain.
WITHOUT_LINKS = TransportLimits(pending_bytes_max=1 << 60, link_setup_s_max=86_400)


@asynccontextmanager
async def host(number: int, limits: TransportLimits = LIMITS) -> AsyncIterator[SafeHost]:
    made = make_host(seed(number), SafeTCP(WITHOUT_LINKS), limits)
    async with running(made, [LOOPBACK]):
        yield made


def stock_host(
    keys: KeyPair | None = None,
    *,
    security: dict[TProtocol, Any] | None = None,
    muxers: dict[TProtocol, Any] | None = None,
) -> BasicHost:
    """Return a host of the bundle's unmodified classes, by default with Noise and Yamux."""
    keys = keys or create_new_key_pair()
    peer_id = ID.from_pubkey(keys.public_key)
    peers = PeerStore()
    peers.add_key_pair(peer_id, keys)
    noise = NoiseTransport(keys, noise_privkey=create_noise_key_pair().private_key)
    upgrader = TransportUpgrader(security or {NOISE_ID: noise}, muxers or {YAMUX_ID: Yamux})
    return BasicHost(Swarm(peer_id, peers, upgrader, [TCP()]))


def address(of: SafeHost) -> Multiaddr:
    (listener,) = of.get_network().listeners.values()
    found: Multiaddr = listener.get_addrs()[0]
    return found


async def meet(dialer: SafeHost, listener: SafeHost) -> Any:
    """Connect `dialer` to `listener`."""
    return await connect(dialer, address(listener), listener.get_id())


async def open_stream(of: SafeHost, connection: Any, protocol: TProtocol = ECHO) -> Any:
    stream = await connection.new_stream()
    await of.multiselect_client.select_one_of(
        [protocol], MultiselectCommunicator(stream), int(COME_S)
    )
    return stream


async def echo(stream: INetStream) -> None:
    await stream.write(await stream.read(100))


def run(test: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        with trio.fail_after(COME_S):
            await test()

    trio.run(bounded)
