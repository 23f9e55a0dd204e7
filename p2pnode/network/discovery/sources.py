"""A node's discovery sources. A node without any waits for other nodes to find it."""

from collections import deque
from collections.abc import Sequence

from p2pnode.network.discovery.interface import NodeContext, PollSource, PushSource
from p2pnode.network.discovery.mdns import Mdns
from p2pnode.protocols.wire.identity import peer_text

STATIC_ADDRESSES_MAX = 64  # As many as the settings accept. The oldest is dropped first.


def enabled_sources(node: NodeContext) -> dict[str, PollSource | PushSource]:
    """Create the sources that the node's settings enable, under their names in the status."""
    config = node.config
    sources: dict[str, PollSource | PushSource] = {"remembered": KnownPeers(node)}
    if config.mdns:
        sources["mdns"] = Mdns(node.peer, node.rendezvous, lambda: node.transport.local_addresses)
    if config.via or config.relay:
        sources["dht"] = DhtSource(node)
    if config.public_network:
        sources["public"] = PublicNetworkSource(node)
    return sources


class DhtSource:
    """Finds members that announce themselves in the DHT of the relays in `via`."""

    announces = True

    def __init__(self, node: NodeContext) -> None:
        self._node = node

    async def find(self) -> Sequence[str]:
        """Raises `OSError` if no relay responds."""
        return await self._node.transport.meet(self._node.rendezvous)


class PublicNetworkSource:
    """Finds members that announce themselves in the DHT of the public libp2p network."""

    announces = False  # The transport announces this node whenever its relays change.

    def __init__(self, node: NodeContext) -> None:
        self._transport = node.transport

    async def find(self) -> Sequence[str]:
        """Raises `OSError` if no server responds."""
        return await self._transport.meet_in_public()


class StaticAddresses:
    """Addresses that the user provided. They are kept even if no peer responds there."""

    announces = False

    def __init__(self) -> None:
        self._addresses = deque[str](maxlen=STATIC_ADDRESSES_MAX)

    def add(self, address: str) -> None:
        if address not in self._addresses:
            self._addresses.append(address)

    async def find(self) -> Sequence[str]:
        return tuple(self._addresses)


class KnownPeers:
    """Peers that the node has connected to, in this start or an earlier one."""

    announces = False

    def __init__(self, node: NodeContext) -> None:
        self._known_peers = node.known_peers

    async def find(self) -> Sequence[str]:
        addresses = []
        for contact in await self._known_peers():
            suffix = f"/p2p/{peer_text(contact.peer)}"
            addresses += [address.removesuffix(suffix) + suffix for address in contact.addresses]
        return addresses
