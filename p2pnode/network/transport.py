"""The transport interface: links to peers, and the frames that they carry.

The node's driver uses a `Transport` to dial peers and to exchange frames. There are two
implementations: libp2p (`libp2p/transport.py`), and an in-memory one for tests. One contract suite
(`tests/p2pnode/network/test_contract.py`) covers both.

A transport never waits for a peer in `dial` or `send`, never inspects a frame, and never delivers
an event re-entrantly.

Each link has two queues, control and bulk. Each queue preserves its order, and a control frame
never waits for bulk frames that were queued before it.

The design follows httpcore's network backends and aioquic's split of protocol and I/O.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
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
from p2pnode.status.network import FailedDial, NatStatus

TransportEvent = PeerUp | PeerDown | IdentityShared | DialFailed | Frame | Reachable
OnEvent = Callable[[TransportEvent], None]

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOffer:
    """What a member sends to others that want to join its run.

    Attributes:
        run: The run's id. Empty while the member only proposes a run.
        path: The file of the initial weights. None for a proposal, or if there is no such file.
        header: A safetensors header with the metadata, if `path` is None.
    """

    name: str
    run: bytes = b""
    path: Path | None = None
    header: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightsRequest:
    """A download of a run's initial weights.

    Attributes:
        path: The file to replace, unless it has the same content.
        is_header_only: Whether to download only the header, which holds the metadata.
        on_progress: Receives the bytes so far and their total, in any thread.
    """

    run: bytes
    path: Path
    bytes_max: int
    is_header_only: bool = False
    on_progress: Callable[[int, int], None] = lambda received, size: None


class FetchResult(Enum):
    """What a `WeightsRequest` achieved."""

    UNAVAILABLE = auto()  # The member has left the run, or the transfer broke off.
    TOO_LARGE = auto()
    SAME = auto()
    DOWNLOADED = auto()


class Transport(ABC):
    """Opens links to peers and carries frames over them.

    Call all methods in the thread of the asyncio loop that ran `start`. Events are delivered in
    that thread too, with these guarantees:

    * For each peer, `PeerUp` and `PeerDown` alternate, and a `Frame` only arrives between them.
    * Every `dial` ends in one `DialFailed`, or in a `PeerUp` for that peer. If both sides dial at
      the same time, the connection dialed by the lower peer id survives.
    * No event is delivered after `stop` was called.
    """

    offer: RunOffer | None = None  # The node replaces it on its way into a run.
    _bulk_room_callback: Callable[[PeerId], None] | None = None
    _on_event: OnEvent | None = None

    def _emit(self, event: TransportEvent) -> None:
        """Pass an event to the driver. Events before `start` or after `stop` are dropped."""
        if self._on_event is not None:
            try:
                self._on_event(event)
            except Exception:
                log.exception("the handler of %s failed", type(event).__name__)

    @abstractmethod
    async def start(self, on_event: OnEvent) -> None:
        """Start listening and emitting events. A transport can be started only once.

        Args:
            on_event: Receives each event. It must not block. Its exceptions are logged.

        Raises:
            ConfigError: A listen address is unavailable, or the limit on open files is too low.
            TransportError: The transport failed to start, or was started before.
        """

    @abstractmethod
    def dial(self, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        """Start opening a link, and return immediately.

        Args:
            peer: The expected peer. If None, it is taken from the first address with a /p2p/ part.
            addresses: The multiaddrs to try.
        """

    @abstractmethod
    def send(self, peer: PeerId, frame: bytes, *, bulk: bool = False) -> bool:
        """Queue a frame, and return immediately.

        A full control queue drops its oldest frame to make room.

        Returns:
            False if there is no link to `peer`, or if the bulk queue is full.

        Raises:
            ValueError: The frame is larger than its queue allows.
        """

    @abstractmethod
    def has_bulk_queued(self, peer: PeerId) -> bool:
        """Return True if bulk frames to `peer` are queued."""

    def on_bulk_room(self, callback: Callable[[PeerId], None]) -> None:
        """Register a callback for when a bulk queue that refused a frame is half empty again.

        The callback is never called from within `send`.
        """
        self._bulk_room_callback = callback

    @abstractmethod
    def hangup(self, peer: PeerId, reason: str) -> None:
        """Send a link's queued frames, then close it. This takes at most `hangup_s_max`.

        It ends in `PeerDown(peer, reason)`.
        """

    @abstractmethod
    async def stop(self) -> None:
        """Close all links, listeners, tasks and threads. Calling this again has no effect."""

    @property
    @abstractmethod
    def addresses(self) -> tuple[str, ...]:
        """Multiaddrs, with /p2p/, at which peers can dial this node. Empty before `start`."""

    @property
    def local_addresses(self) -> tuple[str, ...]:
        """Multiaddrs for peers in the local network. Not cached, because interfaces change."""
        return self.addresses

    async def fetch_initial_weights(self, peer: PeerId, request: WeightsRequest) -> FetchResult:
        """Download what a linked peer has as its `offer`.

        Raises:
            DiskError: The file could not be written.
        """
        return FetchResult.UNAVAILABLE

    async def meet(self, rendezvous: bytes) -> tuple[str, ...]:
        """Announce this node under a 20-byte rendezvous key, and return other nodes' addresses.

        Raises:
            OSError: No relay responded.
        """
        return ()

    async def meet_in_public(self) -> tuple[str, ...]:
        """Return the addresses of the members that are announced in the public libp2p network.

        Raises:
            OSError: No server responded.
        """
        return ()

    @abstractmethod
    def traffic(self) -> dict[PeerId, Traffic]:
        """Return the counters of each open link."""

    def round_trips(self) -> dict[PeerId, float]:
        """Return the round-trip time in seconds of each direct link, if the kernel reports it."""
        return {}

    def failed_dials(self) -> tuple[FailedDial, ...]:
        """Return why each address last failed, the newest first. A link clears its peer's."""
        return ()

    def nat_status(self) -> NatStatus | None:
        """Return how peers can reach this node, or None if the transport does not know."""
        return None

    @property
    @abstractmethod
    def total(self) -> Traffic:
        """The counters of all links since `start`."""

    def set_data_cap(self, cap: DataCap, changed: Callable[[Flow], None]) -> None:
        """Limit the total number of wire bytes. This replaces any earlier cap.

        At the bulk limit, links with a transfer in progress close. At the total limit, all links
        close. Raising the cap allows traffic again.

        Args:
            cap: The limits, counted from `start`.
            changed: Called whenever the `Flow` changes.

        Raises:
            ConfigError: This transport does not count its bytes.
        """
        raise ConfigError(
            "this transport doesn't count its bytes, so it can't enforce a data cap",
            "remove the data_cap setting",
            code=ErrorCode.UNUSED_SETTING,
            subject="data_cap",
        )
