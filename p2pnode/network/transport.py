"""The interface of a transport: it opens links to peers, and carries frames over them.

Owns `Transport`, which the driver (`node/node.py`) calls, and `Gate`, which a transport asks
whether a peer may have a link. There are two transports: libp2p (`libp2p/transport.py`) and an
in-memory one (`memory.py`), so that everything above can be tested without a socket; one contract
suite (`tests/p2pnode/network/test_contract.py`) tests both. A transport must never wait for a peer
in `dial` or `send`, never read a frame's content, never deliver an event re-entrantly.

A link has two queues, control and bulk. Each keeps its order; a control frame never waits for bulk
frames queued before it.

Idea: httpcore's network backends and the mock it ships; aioquic's split of protocol and asyncio.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable

from p2pnode.errors import ConfigError
from p2pnode.network.status import NatStatus
from p2pnode.network.traffic import DataCap, Flow, Traffic
from p2pnode.protocols.api.events import (
    DialFailed,
    Frame,
    IdentityShared,
    PeerDown,
    PeerUp,
    Reachable,
)
from p2pnode.protocols.wire.identity import PeerId

TransportEvent = PeerUp | PeerDown | IdentityShared | DialFailed | Frame | Reachable
OnEvent = Callable[[TransportEvent], None]

log = logging.getLogger(__name__)


class Transport(ABC):
    """Opens links to peers and carries frames.

    Call all methods in the thread of the asyncio loop that `start` ran in.

    Events come in that thread too. For each peer, `PeerUp` and `PeerDown` strictly alternate, and a
    `Frame` comes only between them. Every `dial` ends in one `DialFailed`, or in the `PeerUp` of a
    link to that peer, whichever side dialed it: when both dial at the same time, the connection
    dialed by the lower peer id survives. After `stop` was called there are no more events.
    """

    _bulk_room_callback: Callable[[PeerId], None] | None = None
    _on_event: OnEvent | None = None

    def _emit(self, event: TransportEvent) -> None:
        """Pass an event to the driver, between `start` and `stop`."""
        if self._on_event is not None:
            try:
                self._on_event(event)
            except Exception:
                log.exception("the handler of %s failed", type(event).__name__)

    @abstractmethod
    async def start(self, on_event: OnEvent) -> None:
        """Listen, and begin to emit events.

        `on_event` must not wait; what it raises is logged. Raises ConfigError.
        """

    @abstractmethod
    def dial(self, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        """Begin to open a link and return at once.

        `peer` None: the one that the first address names in its /p2p/ part.
        """

    @abstractmethod
    def send(self, peer: PeerId, frame: bytes, *, bulk: bool = False) -> bool:
        """Queue a frame and return at once. False: no link, or the bulk queue is full.

        A full control queue drops its oldest frame and takes this one. Raises ValueError when the
        frame is above its queue's cap.
        """

    @abstractmethod
    def has_bulk_queued(self, peer: PeerId) -> bool:
        """Return True if bulk frames to `peer` are queued."""

    def on_bulk_room(self, callback: Callable[[PeerId], None]) -> None:
        """Have `callback(peer)` called when a bulk queue that refused a frame is half empty again;
        never within `send`.
        """
        self._bulk_room_callback = callback

    @abstractmethod
    def hangup(self, peer: PeerId, reason: str) -> None:
        """Close a link after its queued frames are sent, within `hangup_s_max`.

        Ends in `PeerDown(peer, reason)`.
        """

    @abstractmethod
    async def stop(self) -> None:
        """Close everything: links, listeners, tasks, threads. May be called twice."""

    @property
    @abstractmethod
    def addresses(self) -> tuple[str, ...]:
        """Multiaddrs at which others can dial us, each ending in /p2p/<our id>; empty before
        `start`.
        """

    @property
    def local_addresses(self) -> tuple[str, ...]:
        """Addresses for dials from the local network, looked up again: interfaces come and go."""
        return self.addresses

    async def meet(self, rendezvous: bytes) -> tuple[str, ...]:
        """Announce us at a public meeting point under these 20 bytes, and return the others'
        addresses.

        Raises OSError when no meeting point answers.
        """
        return ()

    @abstractmethod
    def traffic(self) -> dict[PeerId, Traffic]:
        """Return the counts for each connected peer, since its link came up."""

    def round_trips(self) -> dict[PeerId, float]:
        """Return the round trip in seconds for each directly connected peer, where the system
        measures it.
        """
        return {}

    def nat_status(self) -> NatStatus | None:
        """Return how peers can reach this node, or None if the transport does not know."""
        return None

    @property
    @abstractmethod
    def total(self) -> Traffic:
        """Counts over all links since `start`."""

    def set_data_cap(self, cap: DataCap, changed: Callable[[Flow], None]) -> None:
        """Limit the wire bytes that may cross, in place of an earlier cap; `changed` is called
        whenever `Flow` changes.

        When the cap stops bulk, links with a transfer in progress close; when it stops
        everything, all links do. A larger cap later allows both again. Raises ConfigError when
        the transport doesn't count bytes.
        """
        raise ConfigError(
            "this transport doesn't count its bytes, so it can't hold a budget: leave data_cap out"
        )
