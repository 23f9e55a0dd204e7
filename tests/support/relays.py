"""Loopback nodes for relay tests, including nodes that are reachable only through relays."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import trio

from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.network.libp2p.host.host import connect
from p2pnode.network.libp2p.services.relay_server import RelayLimits
from p2pnode.network.libp2p.transport import Libp2pTransport, Reachability
from p2pnode.protocols.api.events import PeerUp
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.messages import CIRCUIT
from tests.support.transports import Node, seed
from tests.support.waiting import COME_S

# Announced by nodes that pretend to be unreachable. Nothing listens there.
NOWHERE = ("/ip4/127.0.0.1/tcp/1",)
LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)


class Relays:
    """Starts nodes on loopback, and stops them in `close`."""

    def __init__(self) -> None:
        self.nodes: list[Node] = []

    async def relay(
        self,
        number: int = 9,
        listen: str = LOOPBACK[0],
        limits: RelayLimits | None = None,
        **options: Any,
    ) -> Node:
        node = await self.add(number, listen=(listen,), relay=True, **options)
        if limits is not None:
            inner(node)._relay.limits = limits
        return node

    async def hidden(self, number: int, *relays: Node) -> Node:
        """A node that can be reached through the relays only."""
        return await self.add(
            number, announce=NOWHERE, via=[relay.transport.addresses[0] for relay in relays]
        )

    async def add(self, number: int, listen: Sequence[str] = LOOPBACK, **options: Any) -> Node:
        """Start a node. Options are those of `Reachability`, and the transport's own."""
        own = {
            name: options.pop(name) for name in ("limits", "rates", "admission") if name in options
        }
        node = Node(
            Libp2pTransport(seed(number), listen, Reachability(**options), **own),
            Identity(seed(number)).peer,
        )
        self.nodes.append(node)
        await node.transport.start(node)
        return node

    async def close(self) -> None:
        for node in self.nodes:
            await node.transport.stop()


def inner(node: Node) -> Any:
    return node.transport


def circuits(node: Node) -> tuple[str, ...]:
    return tuple(address for address in node.transport.addresses if CIRCUIT in address)


async def link(dialer: Node, listener: Node) -> None:
    """Dial through a relay, and wait until both ends report the link."""
    before = len(dialer.all(PeerUp)), len(listener.all(PeerUp))
    dialer.transport.dial(listener.peer, circuits(listener))
    await dialer.next(PeerUp, before[0] + 1)
    await listener.next(PeerUp, before[1] + 1)


async def ask(node: Node, server: Node, talk: Callable[[Any, Any], Awaitable[Any]]) -> Any:
    """Run `talk(host, connection)` on `node`, over a dedicated connection to `server`."""
    location, _, peer_id = server.transport.local_addresses[0].partition("/p2p/")  # type: ignore[attr-defined]

    async def run() -> Any:
        host = inner(node)._engine.host
        connection = await connect(host, Multiaddr(location), ID.from_base58(peer_id))
        with trio.fail_after(COME_S):
            return await talk(host, connection)

    return await inner(node)._thread.call(run)
