"""The simulated network: links between nodes, with latency, bandwidth and packet rules.

As in libp2p, a link is an ordered, reliable stream with two queues. Control frames overtake chunks
that wait for the uplink; within a queue, only a rule can reorder frames. Two nodes have at most one
link. At each end, `PeerUp` and `PeerDown` alternate, and frames arrive only between them. The
network never looks inside a frame.

A machine that loses power closes nothing: its peers must detect the failure themselves.

The reasons in `PeerDown` and `DialFailed` are part of the trace, so rewording them changes it.
"""

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import Protocol

from p2pnode.protocols.api.events import DialFailed, Event, Frame, PeerDown, PeerUp
from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.protocols.wire.messages import CHUNK_FRAME_BYTES_MAX
from p2pnode.simulations.environment.rules import PASS, Packet, PacketKind, PacketRules
from p2pnode.simulations.environment.world import World

# One-way latencies until the listener has the link: TCP's three steps, the last of which carries
# Noise's first message.
HANDSHAKE_LATENCIES = 3
DIAL_TIMEOUT_S = 5.0  # Time until a dial fails if nothing answers.
FLUSH_S_MAX = 5.0  # Time for a closing link to send its queued frames.
# Chunks queued for one uplink (64 MiB). Further chunks are dropped.
QUEUE_BYTES_MAX = 256 * CHUNK_FRAME_BYTES_MAX


class Endpoint(Protocol):
    """A node, as the network sees it."""

    index: int
    peer: PeerId
    alive: bool

    def handle(self, event: Event) -> None: ...


class _LinkState(Enum):
    OPENING = "coming"  # Its PeerUp event is in flight.
    UP = "up"
    DOWN = "down"


@dataclass(slots=True, eq=False)
class _LinkEnd:
    """One side of a link, with the arrival time of the last frame in flight in each queue."""

    endpoint: Endpoint
    latency_s: float
    has_dialed: bool = False
    state: _LinkState = _LinkState.OPENING
    closing: bool = False
    last_departure: float = 0.0
    last_control_arrival: float = 0.0
    last_bulk_arrival: float = 0.0
    far: _LinkEnd = field(init=False)

    @property
    def is_open(self) -> bool:
        return self.state is _LinkState.UP and not self.closing


@dataclass(slots=True)
class _Uplink:
    control_free: float = 0.0
    bulk_free: float = 0.0


def _notify(endpoint: Endpoint, event: Event) -> None:
    if endpoint.alive:
        endpoint.handle(event)


def address_of(index: int, peer: PeerId) -> str:
    """Return the address at which a node can be dialed."""
    return f"/sim/{index}/p2p/{peer_text(peer)}"


class SimulatedNetwork:
    """All links of a run.

    Args:
        world: The clock and the source of randomness.
        rules: The rules that decide what happens to each packet.
        latency_s: Range of the one-way latency, which is drawn once for each pair of nodes.
        bandwidth_mbit: Upload bandwidth of each node.
    """

    def __init__(
        self,
        world: World,
        rules: PacketRules,
        latency_s: tuple[float, float],
        bandwidth_mbit: float,
    ) -> None:
        self._world = world
        self.rules = rules
        self._latency_s = latency_s
        self._bytes_per_s = bandwidth_mbit * 1e6 / 8
        self._index: dict[PeerId, int] = {}
        self._addresses: dict[str, Endpoint] = {}
        # Each node's link ends, keyed by the node at the other end.
        self._links: dict[int, dict[int, _LinkEnd]] = {}
        self._uplinks: dict[int, _Uplink] = {}
        self.bandwidth_fractions: dict[int, float] = {}  # By node; the default is 1.
        self._powered_off: set[int] = set()
        self.messages = 0
        self.bytes = 0
        self.bytes_by_sender = Counter[int]()
        self.lost = 0  # Frames that a rule dropped.
        self.dropped = 0  # Frames that were never sent.

    def attach(self, endpoint: Endpoint) -> None:
        """Make `endpoint` reachable.

        After a restart, others may still hold their ends of its old links.
        """
        self._index[endpoint.peer] = endpoint.index
        self._addresses[address_of(endpoint.index, endpoint.peer)] = endpoint
        self._uplinks[endpoint.index] = _Uplink()
        self._links.setdefault(endpoint.index, {})
        self._powered_off.discard(endpoint.index)

    # --- opening ----------------------------------------------------------------------------------

    def dial(self, source: Endpoint, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        """Open a link. Ends in `PeerUp` on both sides, or in `DialFailed`."""
        world = self._world

        def fail(seconds: float, reason: str) -> None:
            world.after(seconds, partial(_notify, source, DialFailed(peer, addresses, reason)))

        listeners = [
            self._addresses[address] for address in addresses if address in self._addresses
        ]
        target = next((node for node in listeners if peer in (None, node.peer)), None)
        if target is None or target is source:
            fail(0.0, "nobody has this address")
            return
        latency = world.randomness("latency", *sorted((source.index, target.index))).uniform(
            *self._latency_s
        )

        def arrive() -> None:
            if not source.alive:
                return
            if not target.alive:
                if target.index in self._powered_off:
                    fail(DIAL_TIMEOUT_S, "timed out")
                else:
                    fail(latency, "refused")
                return
            if existing := self._links[source.index].get(target.index):
                if existing.state is _LinkState.DOWN and existing.far.state is _LinkState.UP:
                    # The other side doesn't know that we closed it.
                    self._bring_down(existing.far, "replaced by a new link")
                elif existing.state is _LinkState.DOWN or peer is None:
                    fail(latency, "there is a link already")
                    return
                else:
                    # The other side has dialed too: the PeerUp of its link answers this dial.
                    return
            self._open(source, target, addresses[0], latency)

        verdict = self.rules.apply(Packet(PacketKind.DIAL, source.index, target.index, world.now))
        if verdict.dropped:
            fail(DIAL_TIMEOUT_S, "timed out")
        else:
            world.at(world.now + HANDSHAKE_LATENCIES * latency + verdict.delay_s, arrive)

    def _open(self, source: Endpoint, target: Endpoint, address: str, latency: float) -> None:
        near = _LinkEnd(source, latency, has_dialed=True)
        far = _LinkEnd(target, latency, state=_LinkState.UP)
        near.far = self._links[target.index][source.index] = far
        far.far = self._links[source.index][target.index] = near
        near.last_control_arrival = near.last_bulk_arrival = self._world.now + latency
        self._world.at(
            near.last_control_arrival,
            partial(self._bring_up, near, PeerUp(target.peer, address, dialed=True)),
        )
        target.handle(PeerUp(source.peer, f"/sim/{source.index}/in", dialed=False))

    def _bring_up(self, end: _LinkEnd, event: PeerUp) -> None:
        if end.endpoint.alive and end.state is _LinkState.OPENING:
            end.state = _LinkState.UP
            end.endpoint.handle(event)

    # --- frames -----------------------------------------------------------------------------------

    def send(self, source: Endpoint, peer: PeerId, data: bytes, *, bulk: bool = False) -> None:
        """Send one frame. A `bulk` frame is a chunk, which control frames may overtake."""
        end = self._open_end(source, peer)
        departure = None if end is None else self._departure(source.index, len(data), bulk=bulk)
        if end is None or departure is None:
            # The link closed while the core was handling an event, or the uplink is full.
            self.dropped += 1
            return
        self.messages += 1
        self.bytes += len(data)
        self.bytes_by_sender[source.index] += len(data)
        end.last_departure = max(end.last_departure, departure)
        far = end.far
        verdict = PASS  # Creating a packet for every frame is slow, so skip it without rules.
        if self.rules.active:
            verdict = self.rules.apply(
                Packet(PacketKind.FRAME, source.index, far.endpoint.index, self._world.now)
            )
        if verdict.dropped:
            self.lost += 1
            return
        arrival = departure + end.latency_s + verdict.delay_s
        if verdict.overtaken:
            pass
        elif bulk:
            arrival = far.last_bulk_arrival = max(arrival, far.last_bulk_arrival)
        else:
            arrival = far.last_control_arrival = max(arrival, far.last_control_arrival)
        deliver = partial(self._deliver, far, data)
        self._world.at(arrival, deliver)
        if verdict.duplicate_after_s is not None:
            self._world.at(arrival + verdict.duplicate_after_s, deliver)

    def _departure(self, index: int, size: int, *, bulk: bool) -> float | None:
        """Return when the last byte leaves the uplink, or None if its queue is full."""
        bytes_per_s = self._bytes_per_s * self.bandwidth_fractions.get(index, 1.0)
        uplink = self._uplinks[index]
        now = self._world.now
        duration_s = size / bytes_per_s
        if bulk and max(0.0, uplink.bulk_free - now) * bytes_per_s + size > QUEUE_BYTES_MAX:
            return None
        uplink.bulk_free = max(uplink.bulk_free, now) + duration_s
        if bulk:
            return uplink.bulk_free
        uplink.control_free = max(uplink.control_free, now) + duration_s
        return uplink.control_free

    def _deliver(self, end: _LinkEnd, data: bytes) -> None:
        if end.state is _LinkState.UP:
            _notify(end.endpoint, Frame(end.far.endpoint.peer, data))

    # --- closing ----------------------------------------------------------------------------------

    def hang_up(self, source: Endpoint, peer: PeerId, reason: str) -> None:
        """Close the link after its queued frames are sent; both ends get `PeerDown`."""
        if end := self._open_end(source, peer):
            now = self._world.now
            end.closing = True
            flushed = min(max(now, end.last_departure), now + FLUSH_S_MAX)
            self._world.at(flushed, partial(self._close, end, reason))

    def break_link(self, first: int, second: int) -> None:
        """Break a link and lose its frames in flight. Both ends get `PeerDown` immediately."""
        near = self._links[first][second]
        for end in (near, near.far) if near.has_dialed else (near.far, near):
            self._bring_down(end, "link cut")

    def _close(self, end: _LinkEnd, reason: str) -> None:
        """Close one end now, and the other once it has received all frames in flight."""
        if end.state is _LinkState.DOWN:
            return
        self._bring_down(end, reason)
        far = end.far
        now = self._world.now
        verdict = self.rules.apply(
            Packet(PacketKind.CLOSE, end.endpoint.index, far.endpoint.index, now)
        )
        if not verdict.dropped:
            arrival = max(
                now + end.latency_s + verdict.delay_s,
                far.last_control_arrival,
                far.last_bulk_arrival,
            )
            self._world.at(arrival, partial(self._bring_down, far, "closed by the peer"))

    def _bring_down(self, end: _LinkEnd, reason: str) -> None:
        previous_state = end.state
        end.state = _LinkState.DOWN
        index = end.endpoint.index
        other = end.far.endpoint
        if end.far.state is _LinkState.DOWN and self._links[index].get(other.index) is end:
            del self._links[index][other.index], self._links[other.index][index]
        if previous_state is _LinkState.UP:
            _notify(end.endpoint, PeerDown(other.peer, reason))

    def stop(self, endpoint: Endpoint, *, silent: bool) -> None:
        """Close all links of a node that has stopped. If `silent`, its peers are not notified."""
        assert not endpoint.alive, "stop what has stopped"
        if silent:
            self._powered_off.add(endpoint.index)
        for end in list(self._links[endpoint.index].values()):
            if silent:
                self._bring_down(end, "power lost")
            else:
                self._close(end, "process ended")

    # --- inspection -------------------------------------------------------------------------------

    @property
    def up(self) -> list[tuple[int, int]]:
        """Links that are up at both ends, as sorted pairs of node numbers."""
        ends = (
            (index, other, end)
            for index, links in self._links.items()
            for other, end in links.items()
            if index < other
        )
        return sorted((a, b) for a, b, end in ends if end.state is end.far.state is _LinkState.UP)

    def links_of(self, endpoint: Endpoint) -> int:
        """Return the number of links that `endpoint` sees as up and hasn't closed."""
        return sum(end.is_open for end in self._links[endpoint.index].values())

    def _open_end(self, source: Endpoint, peer: PeerId) -> _LinkEnd | None:
        """Return the end of the link to `peer` at `source`, if it is open."""
        end = self._links[source.index].get(self._index.get(peer, -1))
        return end if end and end.is_open else None
