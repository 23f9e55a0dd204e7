"""TODO."""

from __future__ import annotations

from dataclasses import dataclass, field

import trio
from libp2p.network.stream.net_stream import NetStream

from p2pnode.network.libp2p.links.link import PeerLink, ReceiveQueue
from p2pnode.network.transport import TransportEvent


@dataclass(slots=True)
class EngineEvent:
    """An event for the asyncio side, with the link it belongs to, and for a frame the queue that
    counts it.
    """

    event: TransportEvent
    link: PeerLink | None = None
    received: ReceiveQueue | None = None


@dataclass(slots=True)
class PendingDial:
    """Dial in progress."""

    number: int
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    hello_sent: bool = False  # the peer may have answered since, and opened the link on its side
    superseded: bool = False  # the peer's own dial became the link
    done: trio.Event = field(default_factory=trio.Event)
    # Attempts connect in parallel, but shake hands one after the other.
    turn: trio.Lock = field(default_factory=trio.Lock)


class InboundStreams:
    """A connection that a peer opened.

    Its bulk stream has a handler of its own, which may run before the control stream's.
    """

    def __init__(self) -> None:
        self.bulk: NetStream | None = None
        self.bulk_came = trio.Event()
