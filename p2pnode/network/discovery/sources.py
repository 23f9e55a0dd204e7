"""TODO."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from p2pnode.config.config import Config
from p2pnode.network.discovery.interface import NodeContext
from p2pnode.protocols.wire.identity import peer_text


class DhtSource:
    """Source of members that announce themselves under the swarm's key."""

    announces = True

    def __init__(self, node: NodeContext) -> None:
        self._node = node

    @staticmethod
    def enabled(config: Config) -> bool:
        """Return True if the node knows a relay, or is one."""
        return bool(config.via or config.relay)

    async def find(self) -> Sequence[str]:
        """See `PollSource.find`. Raises OSError when no relay answers."""
        return await self._node.transport.meet(self._node.rendezvous)


STATIC_ADDRESSES_MAX = 64  # as many as the config takes; the oldest is forgotten first


class StaticAddresses:
    """Source of the addresses that a person gave, at the start or later."""

    announces = False

    def __init__(self) -> None:
        self._addresses = deque[str](maxlen=STATIC_ADDRESSES_MAX)

    def add(self, address: str) -> None:
        """Add an address."""
        if address not in self._addresses:
            self._addresses.append(address)

    async def find(self) -> Sequence[str]:
        """See `PollSource.find`."""
        return tuple(self._addresses)


class KnownPeers:
    """Source of peers that were reached, in earlier runs and in this one."""

    announces = False

    def __init__(self, node: NodeContext) -> None:
        self._known_peers = node.known_peers

    @staticmethod
    def enabled(config: Config) -> bool:
        """Return True: this source costs nothing."""
        return True

    async def find(self) -> Sequence[str]:
        """See `PollSource.find`."""
        found = []
        for contact in await self._known_peers():
            name = f"/p2p/{peer_text(contact.peer)}"
            found += [address.removesuffix(name) + name for address in contact.addresses]
        return found
