"""Fixtures for transport tests: an event recorder, and a `World` for each implementation.

A world creates transports and can freeze or kill a remote peer. For libp2p, remote peers are real
processes, so that SIGSTOP and SIGKILL are real too. They are forked from one process (this file,
run as a script), because importing libp2p takes two seconds.
"""

import asyncio
import atexit
import os
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256

import psutil

from p2pnode.config.rates import Rates
from p2pnode.network.admission import AdmissionCheck
from p2pnode.network.limits import TransportLimits
from p2pnode.network.transport import Transport, TransportEvent
from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp, Reachable
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_text
from tests.support.memory_transport import MemoryNetwork, MemoryTransport
from tests.support.waiting import COME_S, NEVER_S, wait_for

OWN = os.environ.setdefault("TESTS_OF", str(os.getpid()))
Event = TransportEvent

# Only a hangup times out. A test shortens one more timeout, and thus knows which has fired.
PATIENT = TransportLimits(
    control_read_s_max=NEVER_S,
    read_s_max=NEVER_S,
    write_s_max=NEVER_S,
    dial_s_max=NEVER_S,
    dial_address_s_max=NEVER_S,
    handshake_s_max=NEVER_S,
    link_setup_s_max=NEVER_S,
    keepalive_s_max=NEVER_S,
    negotiation_s_max=NEVER_S,
)


def seed(number: int) -> bytes:
    """Return the identity seed of test peer `number`, which is unique to this test worker.

    Another worker may reuse a port right after this one closed it, and must not be mistaken for the
    previous peer.
    """
    return sha256(f"{OWN} {number}".encode()).digest()


def frame_timeouts(seconds: float) -> TransportLimits:
    """Return limits under which reading or writing a frame times out after `seconds`."""
    return replace(PATIENT, read_s_max=seconds, write_s_max=seconds, control_read_s_max=seconds)


def growing_timeouts(first_s: float) -> Iterator[float]:
    """Yield doubling timeouts, and fail if the caller exhausts them.

    This is for tests in which one step must beat a short timeout and the next must run into it. The
    test repeats with the next timeout if a busy machine missed the first step.
    """
    seconds = first_s
    while seconds < COME_S:
        yield seconds
        seconds *= 2
    raise AssertionError(f"no timeout below {COME_S:.0f} s was long enough")


@dataclass
class Node:
    """A transport and the events that it has emitted."""

    transport: Transport
    peer: PeerId
    events: list[Event] = field(default_factory=list)
    happened: asyncio.Event = field(default_factory=asyncio.Event)
    _up: set[PeerId] = field(default_factory=set)

    def __call__(self, event: Event) -> None:
        """Record `event`, and check the order: `PeerUp`, any frames, `PeerDown`."""
        match event:
            case PeerUp(peer):
                assert peer not in self._up, "PeerUp twice"
                self._up.add(peer)
            case PeerDown(peer):
                assert peer in self._up, "PeerDown without PeerUp"
                self._up.remove(peer)
            case Frame(peer):
                assert peer in self._up, "a frame outside of a link"
        self.events.append(event)
        self.happened.set()

    def all[E: (PeerUp, PeerDown, DialFailed, Frame, Reachable)](self, kind: type[E]) -> list[E]:
        """All events of one kind so far."""
        return [event for event in self.events if isinstance(event, kind)]

    async def until(self, condition: Callable[[], bool], seconds: float = COME_S) -> None:
        """Wait until `condition()` is true. It is checked after every event."""
        async with asyncio.timeout(seconds):
            while not condition():
                self.happened.clear()
                await self.happened.wait()

    async def next[E: (PeerUp, PeerDown, DialFailed, Frame, Reachable)](
        self, kind: type[E], count: int = 1, seconds: float = COME_S
    ) -> E:
        """Wait for the `count`-th event of a kind, and return it."""
        await self.until(lambda: len(self.all(kind)) >= count, seconds)
        return self.all(kind)[count - 1]


class World(ABC):
    """The environment of one test's transports."""

    def __init__(self) -> None:
        self.nodes: list[Node] = []

    async def node(
        self,
        number: int,
        limits: TransportLimits | None = None,
        admission: AdmissionCheck | None = None,
        rates: Rates | None = None,
    ) -> Node:
        """A started transport with the identity of `seed(number)`."""
        node = Node(self.make(seed(number), limits, admission, rates), Identity(seed(number)).peer)
        self.nodes.append(node)
        await node.transport.start(node)
        return node

    async def pair(
        self, limits: TransportLimits | None = None, other: TransportLimits | None = None
    ) -> tuple[Node, Node]:
        """Two nodes with a link, dialed by the first."""
        dialer = await self.node(1, limits)
        listener = await self.node(2, other or limits)
        await self.link(dialer, listener)
        return dialer, listener

    async def link(self, dialer: Node, listener: Node) -> None:
        """Dial `listener` from `dialer`, and wait until both report the link."""
        before = len(dialer.all(PeerUp)), len(listener.all(PeerUp))
        dialer.transport.dial(listener.peer, listener.transport.addresses)
        await dialer.next(PeerUp, before[0] + 1)
        await listener.next(PeerUp, before[1] + 1)

    async def close(self) -> None:
        for node in self.nodes:
            await node.transport.stop()

    @abstractmethod
    def make(
        self,
        identity: bytes,
        limits: TransportLimits | None,
        admission: AdmissionCheck | None = None,
        rates: Rates | None = None,
    ) -> Transport: ...

    @abstractmethod
    async def remote(self, number: int) -> tuple[PeerId, tuple[str, ...]]:
        """Start a passive peer for `freeze` and `kill`, and return its id and addresses."""

    @abstractmethod
    def freeze(self, peer: PeerId) -> None: ...

    @abstractmethod
    def kill(self, peer: PeerId) -> None: ...

    @abstractmethod
    def nowhere(self) -> str:
        """Return an address, without /p2p/, on which nothing listens."""


class MemoryWorld(World):
    """In-memory transports in the current event loop."""

    def __init__(self) -> None:
        super().__init__()
        self.network = MemoryNetwork()

    def make(
        self,
        identity: bytes,
        limits: TransportLimits | None,
        admission: AdmissionCheck | None = None,
        rates: Rates | None = None,
    ) -> Transport:
        return MemoryTransport(self.network, identity, limits, admission, rates)

    async def remote(self, number: int) -> tuple[PeerId, tuple[str, ...]]:
        node = await self.node(number)
        return node.peer, node.transport.addresses

    def freeze(self, peer: PeerId) -> None:
        self.network.freeze(peer)

    def kill(self, peer: PeerId) -> None:
        self.network.kill(peer)

    def nowhere(self) -> str:
        return "/memory/99"


class Remotes:
    """The process that remote peers are forked from, started on first use.

    It exits with the test process, and the peers exit with it.
    """

    def __init__(self) -> None:
        self._origin: subprocess.Popen[str] | None = None

    def fork(self, number: int) -> tuple[int, str]:
        """Fork a peer, and return its process id and address."""
        if self._origin is None:
            command = [sys.executable, "-m", "tests.support.transports"]
            self._origin = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            atexit.register(self.close)
        assert self._origin.stdin is not None
        assert self._origin.stdout is not None
        self._origin.stdin.write(f"{number}\n")
        self._origin.stdin.flush()
        pid, _, address = self._origin.stdout.readline().strip().partition(" ")
        return int(pid), address

    def close(self) -> None:
        if self._origin is not None:
            self._origin.communicate()


remotes = Remotes()


class Libp2pWorld(World):
    """Real sockets on loopback, remote peers as processes."""

    def __init__(self) -> None:
        super().__init__()
        self.processes: dict[PeerId, int] = {}

    def make(
        self,
        identity: bytes,
        limits: TransportLimits | None,
        admission: AdmissionCheck | None = None,
        rates: Rates | None = None,
    ) -> Transport:
        from p2pnode.network.libp2p.transport import Libp2pTransport

        return Libp2pTransport(identity, limits=limits, admission=admission, rates=rates)

    async def remote(self, number: int) -> tuple[PeerId, tuple[str, ...]]:
        peer = Identity(seed(number)).peer
        self.processes[peer], address = await asyncio.to_thread(remotes.fork, number)
        return peer, (address,)

    def freeze(self, peer: PeerId) -> None:
        process = psutil.Process(self.processes[peer])
        process.suspend()  # Its other threads go on until the main one has had a turn.
        wait_for(lambda: process.status() == psutil.STATUS_STOPPED, "the peer's stop")

    def kill(self, peer: PeerId) -> None:
        os.kill(self.processes.pop(peer), signal.SIGKILL)

    def nowhere(self) -> str:
        return "/ip4/127.0.0.1/tcp/1"

    async def close(self) -> None:
        await super().close()
        for peer in list(self.processes):
            self.kill(peer)


async def _remote(number: int) -> None:
    from p2pnode.network.libp2p.transport import Libp2pTransport

    transport = Libp2pTransport(seed(number))
    await transport.start(lambda event: None)
    assert transport.addresses[0].endswith(peer_text(Identity(seed(number)).peer))
    sys.stdout.write(f"{os.getpid()} {transport.addresses[0]}\n")
    sys.stdout.flush()
    await asyncio.Event().wait()


def _fork_remotes() -> None:
    """Fork a peer for each line of stdin."""
    import p2pnode.network.libp2p.transport  # noqa: F401 - for all of them

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap children automatically
    started = []
    for line in sys.stdin:
        if pid := os.fork():
            started.append(pid)
            continue
        asyncio.run(_remote(int(line)))
    for pid in started:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


if __name__ == "__main__":
    _fork_remotes()
