"""Helpers that connect p2pnode and stock libp2p hosts on loopback and echo data."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio
from libp2p.abc import INetStream
from libp2p.custom_types import TProtocol
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator
from multiaddr import Multiaddr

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
