"""TODO."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from p2pnode.config.config import Config
from p2pnode.network.transport import Transport
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Contact

OnAddresses = Callable[[Sequence[str]], None]  # takes multiaddrs that end with /p2p/ID


@runtime_checkable
class PollSource(Protocol):
    """Source that is asked for addresses."""

    # Asking also announces us, so it is asked now and then even when no peers are missing.
    announces: bool

    async def find(self) -> Sequence[str]:
        """Return addresses of possible members: multiaddrs that end with /p2p/ID.

        The status shows an exception; we ask again.
        """


@runtime_checkable
class PushSource(Protocol):
    """Source that reports addresses by itself."""

    async def listen(self, found: OnAddresses) -> None:
        """Call `found` with each new address, until cancelled; without any, once a minute, to show
        that the source works.
        """


class SourceType(Protocol):
    """Class of sources, as `SOURCES` names them."""

    def __call__(self, node: NodeContext) -> PollSource | PushSource:
        """Make the source of a node."""

    def enabled(self, config: Config) -> bool:
        """Return True if the node's config switches this source on."""


@dataclass(frozen=True, slots=True)
class NodeContext:
    """Facts that a source may know of its node.

    `rendezvous`: 20 bytes for its swarm; `known_peers`: those it has met.
    """

    config: Config
    peer: PeerId
    rendezvous: bytes
    transport: Transport
    known_peers: Callable[[], Awaitable[Sequence[Contact]]]
