"""The socket between a script and its node, and the links between nodes, in memory."""

import asyncio
import io
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Self

from p2pnode.network.admission import AdmissionCheck
from p2pnode.network.transport import FetchResult, TransportEvent, WeightsRequest
from p2pnode.protocols.api.events import PeerUp
from p2pnode.protocols.replication.messages import SignedBatches
from p2pnode.protocols.rounds.planned.gradients import GradientPart
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.status.link_failures import LinkFailure
from p2pnode.storage import durable
from tests.support.memory_transport import MemoryNetwork, MemoryTransport
from tests.virtual.scheduling import SimpleQueue

LATENCY_S = 0.02
BYTES_PER_S = 20e6 / 8


class Socket:
    """A `socket` for the script. For the node, it is a `StreamWriter`, and has a `reader`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.reader = asyncio.StreamReader(loop=loop)
        self._frames = SimpleQueue()
        self._frame = io.BytesIO()
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        self.reader.feed_eof()
        self._frames.put(b"")

    # The script's end

    def sendall(self, frame: bytes) -> None:
        if self._is_closed:
            raise BrokenPipeError
        self.reader.feed_data(frame)

    def makefile(self, mode: str) -> AbstractContextManager[Self]:
        return nullcontext(self)

    def read(self, size: int) -> bytes:
        if (data := self._frame.read(size)) or not size:
            return data
        self._frame = io.BytesIO(self._frames.get())
        return self._frame.read(size)

    def shutdown(self, how: int) -> None:
        self.close()

    # The node's end

    def write(self, frame: bytes) -> None:
        self._frames.put(frame)

    def is_closing(self) -> bool:
        return self._is_closed

    async def wait_closed(self) -> None:
        pass


@dataclass(slots=True)
class _Frame:
    bytes_left: float
    arrive: Callable[[], object]


@dataclass(slots=True, kw_only=True)
class Uplink:
    """A machine's way out. As with TCP, its connections share it equally, and each is a queue.

    Attributes:
        latency_s: Of each frame that it sends.
        update_factor: Frames with entries take this many times as long, as for a larger model.
        gradient_factor: The same for frames with shared gradients.
        relay: All frames from and to this machine also pass through that uplink.
    """

    address: str
    bytes_per_s: float = BYTES_PER_S
    latency_s: float = LATENCY_S
    update_factor: float = 1.0
    gradient_factor: float = 1.0
    relay: Uplink | None = None
    is_down: bool = False
    sent_bytes: float = 0.0
    _queues: dict[object, deque[_Frame]] = field(default_factory=dict)
    _served_at: float = 0.0
    _timer: asyncio.TimerHandle | None = None

    @classmethod
    def of_machine(cls, index: int) -> Self:
        return cls(address=f"/ip4/203.0.113.{index + 1}/tcp/4001")

    @property
    def is_busy(self) -> bool:
        return bool(self._queues)

    def send(self, connection: object, size: float, arrive: Callable[[], object]) -> None:
        """Call `arrive` once `size` bytes have reached the other end of a connection."""
        self.sent_bytes += size
        self._serve()
        self._queues.setdefault(connection, deque()).append(_Frame(size, arrive))
        self._schedule()

    def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        share = (loop.time() - self._served_at) * self.bytes_per_s / max(1, len(self._queues))
        self._served_at = loop.time()
        for connection, queue in list(self._queues.items()):
            queue[0].bytes_left -= share
            if queue[0].bytes_left < 0.5:
                loop.call_later(self.latency_s, queue.popleft().arrive)
            if not queue:
                del self._queues[connection]

    def _schedule(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._queues:
            least = min(queue[0].bytes_left for queue in self._queues.values())
            delay_s = least * len(self._queues) / self.bytes_per_s
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._serve()
        self._schedule()


class DelayedTransport(MemoryTransport):
    """A `MemoryTransport` with a bandwidth and a latency, which also passes on initial weights."""

    def __init__(
        self, network: MemoryNetwork, seed: bytes, admission: AdmissionCheck, uplink: Uplink
    ) -> None:
        super().__init__(network, seed, admission=admission)
        network.hosts[uplink.address] = network.hosts.pop(self._address)
        self._address = uplink.address
        self._uplink = uplink

    @property
    def closed(self) -> bool:
        return self._uplink.is_down or super().closed

    def _emit(self, event: TransportEvent) -> None:
        if isinstance(event, PeerUp) and self._relay_to(event.peer):
            event = replace(event, address=event.address + CIRCUIT)
        super()._emit(event)

    def _relay_to(self, peer: PeerId) -> Uplink | None:
        other = self._links[peer].other.owner
        assert isinstance(other, DelayedTransport)
        return self._uplink.relay or other._uplink.relay

    def break_links(self) -> None:
        for end in list(self._links.values()):
            self._close_link(end, LinkFailure.CONNECTION_LOST, LinkFailure.CONNECTION_LOST)

    def send(self, peer: PeerId, frame: bytes, *, bulk: bool = False) -> bool:
        uplink = self._uplink
        factors = {
            SignedBatches.TYPE: uplink.update_factor,
            GradientPart.TYPE: uplink.gradient_factor,
        }
        factor = factors.get(frame[1], 1)
        self._queue(peer, factor * len(frame), partial(super().send, peer, frame, bulk=bulk))
        return peer in self._links

    def hangup(self, peer: PeerId, reason: str) -> None:
        self._queue(peer, 1, partial(super().hangup, peer, reason))

    async def fetch_initial_weights(self, peer: PeerId, request: WeightsRequest) -> FetchResult:
        await asyncio.sleep(2 * self._uplink.latency_s)
        offer = self._links[peer].other.owner.offer if peer in self._links else None
        if offer is None or offer.path is None or offer.run != request.run:
            return FetchResult.UNAVAILABLE
        weights = offer.path.read_bytes()
        if request.path.exists() and request.path.read_bytes() == weights:
            return FetchResult.SAME
        durable.write_atomically(request.path, [weights])
        return FetchResult.DOWNLOADED

    def _queue(self, peer: PeerId, size: float, arrive: Callable[[], object]) -> None:
        if (end := self._links.get(peer)) is None:
            return

        def deliver() -> None:
            if end.up:
                arrive()

        relay = self._relay_to(peer)
        self._uplink.send(end, size, partial(relay.send, end, size, deliver) if relay else deliver)
