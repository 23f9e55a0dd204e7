"""The interfaces of discovery sources.

A source only reports addresses at which members of the swarm may be. It neither dials nor ranks
them.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from p2pnode.config.config import Config
from p2pnode.network.transport import Transport
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Contact

OnAddresses = Callable[[Sequence[str]], None]  # Takes multiaddrs that end in /p2p/<id>.


@runtime_checkable
class PollSource(Protocol):
    """A source that returns addresses on request."""

    # True if `find` also announces this node. It is then polled even if no peers are needed.
    announces: bool

    async def find(self) -> Sequence[str]:
        """Return the multiaddrs, with /p2p/, of possible members.

        An exception is shown in the status, and the call is retried later.
        """


@runtime_checkable
class PushSource(Protocol):
    """A source that reports addresses as they appear."""

    async def listen(self, found: OnAddresses) -> None:
        """Call `found` with new addresses until cancelled.

        Call it at least once a minute, without addresses if necessary, to show that the source
        still works.
        """


@dataclass(frozen=True, slots=True)
class NodeContext:
    """What a source may know about its node.

    Attributes:
        config: The node's settings.
        peer: The node's peer id.
        rendezvous: The 20-byte key under which the swarm's members find each other.
        transport: The node's transport.
        known_peers: Returns the peers that the node has connected to before.
    """

    config: Config
    peer: PeerId
    rendezvous: bytes
    transport: Transport
    known_peers: Callable[[], Awaitable[Sequence[Contact]]]
