"""The engine's records of dials in progress, new connections and outgoing events."""

from dataclasses import dataclass, field

import trio

from p2pnode._bundled.libp2p.network.stream.net_stream import NetStream
from p2pnode.network.libp2p.links.link import PeerLink, ReceiveQueue
from p2pnode.network.transport import TransportEvent


@dataclass(slots=True)
class EngineEvent:
    """A transport event on its way from the trio thread to asyncio.

    Attributes:
        event: The event for the driver.
        link: The link that the event belongs to, if any.
        received: For a frame, the queue that counts it until the driver takes it.
    """

    event: TransportEvent
    link: PeerLink | None = None
    received: ReceiveQueue | None = None


@dataclass(slots=True)
class PendingDial:
    """A dial in progress.

    Attributes:
        number: The dial's sequence number.
        scope: Cancelling this ends the dial.
        hello_sent: If True, the peer may already have opened the link on its side.
        superseded: Whether the peer's dial became the link instead.
        done: Set when the dial has ended.
        handshake_lock: Attempts connect in parallel, but only one at a time sends a hello.
    """

    number: int
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    hello_sent: bool = False
    superseded: bool = False
    done: trio.Event = field(default_factory=trio.Event)
    handshake_lock: trio.Lock = field(default_factory=trio.Lock)


class InboundStreams:
    """The bulk stream of an inbound connection. It may arrive before the control stream."""

    def __init__(self) -> None:
        self.bulk: NetStream | None = None
        self.bulk_opened = trio.Event()

    async def hold_bulk(self, stream: NetStream, *, until: trio.Event) -> None:
        """Keep the connection's first bulk stream until the event, and reset any other."""
        if self.bulk is not None:
            await stream.reset()
            return
        self.bulk = stream
        self.bulk_opened.set()
        await until.wait()
        # The stream references its connection, which would keep the engine's weak key alive.
        self.bulk = None
