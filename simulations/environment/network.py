"""The simulated network: links between nodes, with latency, bandwidth and rules.

Owns which links are up, as each end sees them, and every frame on its way. As in libp2p, a link is
an ordered, reliable stream with two queues: control frames overtake chunks that wait for the
uplink, and within a queue nothing overtakes unless a rule says so. Two nodes have at most one link;
`PeerUp` and `PeerDown` alternate at each end, and no `Frame` comes outside them. Must never read a
frame.

A machine that loses power closes nothing: the other end has to find out by itself.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from random import Random
from typing import Any, Protocol

import networkx as nx

from p2pnode.errors import ConfigError
from p2pnode.protocols.api.events import DialFailed, Event, Frame, PeerDown, PeerUp
from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.protocols.wire.messages import CHUNK_FRAME_BYTES_MAX
from p2pnode.simulations.environment.world import World


class PacketKind(Enum):
    """Kinds of packets."""

    FRAME = "frame"
    DIAL = "dial"  # opens a link
    CLOSE = "close"  # closes it


@dataclass(frozen=True, slots=True)
class Packet:
    """Packet between two nodes."""

    kind: PacketKind
    source: int
    target: int
    now: float


@dataclass(frozen=True, slots=True)
class Verdict:
    """Fate of a packet.

    Later packets on the link wait behind a delayed one, or (`overtaken`) may overtake it.

    `duplicate_after_s`: seconds until it arrives once more; None: it doesn't.
    """

    dropped: bool = False
    delay_s: float = 0.0
    overtaken: bool = False
    duplicate_after_s: float | None = None


PASS = Verdict()
DROP = Verdict(dropped=True)
PacketRule = Callable[[Packet], Verdict]


class PacketRules:
    """The rules in force, oldest first."""

    def __init__(self) -> None:
        self.in_force: list[PacketRule] = []

    def add(self, rule: PacketRule) -> Callable[[], None]:
        """Put `rule` in force; the returned function removes it."""
        self.in_force.append(rule)
        return lambda: self.in_force.remove(rule)

    def apply(self, packet: Packet) -> Verdict:
        """Combine the verdicts of all rules; the first drop decides."""
        found = PASS
        for rule in self.in_force:
            one = rule(packet)
            if one.dropped:
                return DROP
            again = (
                found.duplicate_after_s if one.duplicate_after_s is None else one.duplicate_after_s
            )
            found = Verdict(
                False, found.delay_s + one.delay_s, found.overtaken or one.overtaken, again
            )
        return found


def loss(share: float, randomness: Random) -> PacketRule:
    """Drop each frame with probability `share`.

    Links still open and close, since TCP would repeat those packets.
    """
    return _sometimes(share, randomness, lambda: DROP)


def duplicated(share: float, seconds: float, randomness: Random) -> PacketRule:
    """Duplicate each frame with probability `share`; the copy arrives up to `seconds` later, behind
    newer frames.
    """
    return _sometimes(
        share, randomness, lambda: Verdict(duplicate_after_s=randomness.uniform(0, seconds))
    )


def reordered(share: float, seconds: float, randomness: Random) -> PacketRule:
    """Delay each frame with probability `share` by up to `seconds`, so that others overtake it."""
    return _sometimes(
        share, randomness, lambda: Verdict(delay_s=randomness.uniform(0, seconds), overtaken=True)
    )


def _sometimes(share: float, randomness: Random, verdict: Callable[[], Verdict]) -> PacketRule:
    return lambda packet: (
        verdict() if packet.kind is PacketKind.FRAME and randomness.random() < share else PASS
    )


def delayed(slow: Container[int], seconds: float) -> PacketRule:
    """Delay everything from and to the nodes in `slow`."""
    return lambda packet: (
        Verdict(delay_s=seconds) if packet.source in slow or packet.target in slow else PASS
    )


def hold_until(time: float, nodes: Container[int]) -> PacketRule:
    """Hold everything from and to `nodes` until `time`."""

    return lambda packet: delayed(nodes, time - packet.now)(packet) if packet.now < time else PASS


def partition(half: Container[int]) -> PacketRule:
    """Drop everything between the nodes in `half` and the others, dials and closes included: no
    node is told.
    """
    return lambda packet: DROP if (packet.source in half) != (packet.target in half) else PASS


HANDSHAKE_LATENCIES = (
    # one-way latencies before the listener has the link: TCP's three steps, with Noise's first
    # message on the third.
    3
)
FLUSH_S_MAX = 5.0  # for a closing link to send its queued frames
# Of chunks that wait for one uplink: 64 MiB; above it frames are dropped.
QUEUE_BYTES_MAX = 256 * CHUNK_FRAME_BYTES_MAX


class Endpoint(Protocol):
    """Node as the network sees it."""

    index: int
    peer: PeerId
    alive: bool

    def handle(self, event: Event) -> None: ...


class _LinkState(Enum):
    COMING = "coming"  # its PeerUp is on its way
    UP = "up"
    DOWN = "down"


@dataclass(slots=True, eq=False)
class _LinkEnd:
    """One side of a link.

    `arrives_…`: when the last frame on its way to this side arrives, for each queue.
    """

    machine: Endpoint
    latency_s: float
    has_dialed: bool = False
    state: _LinkState = _LinkState.COMING
    closing: bool = False
    leaves: float = 0.0
    arrives_control: float = 0.0
    arrives_bulk: float = 0.0
    far: _LinkEnd = field(init=False)  # the other side

    @property
    def is_open(self) -> bool:
        return self.state is _LinkState.UP and not self.closing


@dataclass(slots=True)
class _Uplink:
    control_free: float = 0.0
    bulk_free: float = 0.0


def _tell(machine: Endpoint, event: Event) -> None:
    if machine.alive:
        machine.handle(event)


def address_of(index: int, peer: PeerId) -> str:
    """Return the address at which a node can be dialed."""
    return f"/sim/{index}/p2p/{peer_text(peer)}"


class SimulatedNetwork:
    """All links of a run.

    `latency_s`: limits of the one-way latency, which is drawn for each pair of nodes.
    """

    def __init__(
        self,
        world: World,
        rules: PacketRules,
        latency_s: tuple[float, float],
        bandwidth_mbit: float,
        dial_timeout_s: float,
    ) -> None:
        self._world = world
        self.rules = rules
        self._latency_s = latency_s
        self._bytes_per_s = bandwidth_mbit * 1e6 / 8
        self._dial_timeout_s = dial_timeout_s
        self._index: dict[PeerId, int] = {}
        self._addresses: dict[str, Endpoint] = {}
        # The ends of each node, by the node at the other side.
        self._links: dict[int, dict[int, _LinkEnd]] = {}
        self._uplinks: dict[int, _Uplink] = {}
        self.shares: dict[int, float] = {}  # of the bandwidth, for nodes that don't have all of it
        self._vanished: set[int] = set()
        self.messages = self.bytes = self.lost = self.dropped = 0

    def attach(self, machine: Endpoint) -> None:
        """Make `machine` reachable.

        After a restart, others may still hold their ends of its old links.
        """
        self._index[machine.peer] = machine.index
        self._addresses[address_of(machine.index, machine.peer)] = machine
        self._uplinks[machine.index] = _Uplink()
        self._links.setdefault(machine.index, {})
        self._vanished.discard(machine.index)

    # --- opening ----------------------------------------------------------------------------------

    def dial(self, source: Endpoint, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        """Open a link. Ends in `PeerUp` on both sides, or in `DialFailed`."""
        world = self._world

        def fail(seconds: float, reason: str) -> None:
            world.after(seconds, partial(_tell, source, DialFailed(peer, addresses, reason)))

        target = next(
            (
                one
                for one in map(self._addresses.get, addresses)
                if one and peer in (None, one.peer)
            ),
            None,
        )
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
                if target.index in self._vanished:
                    fail(self._dial_timeout_s, "timed out")
                else:
                    fail(latency, "refused")
                return
            if ours := self._links[source.index].get(target.index):
                if ours.state is _LinkState.DOWN and ours.far.state is _LinkState.UP:
                    # The other side doesn't know that we closed it.
                    self._bring_down(ours.far, "replaced by a new link")
                elif ours.state is _LinkState.DOWN or peer is None:
                    fail(latency, "there is a link already")
                    return
                else:
                    # The other side has dialed too: the PeerUp of its link answers this dial.
                    return
            self._open(source, target, addresses[0], latency)

        outcome = self.rules.apply(Packet(PacketKind.DIAL, source.index, target.index, world.now))
        if outcome.dropped:
            fail(self._dial_timeout_s, "timed out")
        else:
            world.at(world.now + HANDSHAKE_LATENCIES * latency + outcome.delay_s, arrive)

    def _open(self, source: Endpoint, target: Endpoint, address: str, latency: float) -> None:
        near = _LinkEnd(source, latency, has_dialed=True)
        far = _LinkEnd(target, latency, state=_LinkState.UP)
        near.far = self._links[target.index][source.index] = far
        far.far = self._links[source.index][target.index] = near
        near.arrives_control = near.arrives_bulk = self._world.now + latency
        self._world.at(
            near.arrives_control,
            partial(self._bring_up, near, PeerUp(target.peer, address, dialed=True)),
        )
        target.handle(PeerUp(source.peer, f"/sim/{source.index}/in", dialed=False))

    def _bring_up(self, end: _LinkEnd, event: PeerUp) -> None:
        if end.machine.alive and end.state is _LinkState.COMING:
            end.state = _LinkState.UP
            end.machine.handle(event)

    # --- frames -----------------------------------------------------------------------------------

    def send(self, source: Endpoint, peer: PeerId, data: bytes, *, bulk: bool = False) -> None:
        """Send one frame. `bulk`: a chunk, which control frames may overtake."""
        end = self._open_end(source, peer)
        if end is None or (departure := self._departure(source.index, len(data), bulk)) is None:
            # The link closed while the core was handling an event, or the uplink is full.
            self.dropped += 1
            return
        self.messages += 1
        self.bytes += len(data)
        end.leaves = max(end.leaves, departure)
        far = end.far
        outcome = PASS  # without rules no packet is made, since there would be as many as events
        if self.rules.in_force:
            outcome = self.rules.apply(
                Packet(PacketKind.FRAME, source.index, far.machine.index, self._world.now)
            )
        if outcome.dropped:
            self.lost += 1
            return
        arrival = departure + end.latency_s + outcome.delay_s
        if outcome.overtaken:
            pass
        elif bulk:
            arrival = far.arrives_bulk = max(arrival, far.arrives_bulk)
        else:
            arrival = far.arrives_control = max(arrival, far.arrives_control)
        deliver = partial(self._deliver, far, data)
        self._world.at(arrival, deliver)
        if outcome.duplicate_after_s is not None:
            self._world.at(arrival + outcome.duplicate_after_s, deliver)

    def _departure(self, index: int, size: int, bulk: bool) -> float | None:
        """Return when the last byte leaves the uplink; None when too much is waiting for it."""
        bytes_per_s = self._bytes_per_s * self.shares.get(index, 1.0)
        uplink = self._uplinks[index]
        now = self._world.now
        takes = size / bytes_per_s
        if bulk and max(0.0, uplink.bulk_free - now) * bytes_per_s + size > QUEUE_BYTES_MAX:
            return None
        uplink.bulk_free = max(uplink.bulk_free, now) + takes
        if bulk:
            return uplink.bulk_free
        uplink.control_free = max(uplink.control_free, now) + takes
        return uplink.control_free

    def _deliver(self, end: _LinkEnd, data: bytes) -> None:
        if end.state is _LinkState.UP:
            _tell(end.machine, Frame(end.far.machine.peer, data))

    # --- closing ----------------------------------------------------------------------------------

    def hang_up(self, source: Endpoint, peer: PeerId, reason: str) -> None:
        """Close the link after its queued frames are sent; both ends get `PeerDown`."""
        if end := self._open_end(source, peer):
            now = self._world.now
            end.closing = True
            flushed = min(max(now, end.leaves), now + FLUSH_S_MAX)
            self._world.at(flushed, partial(self._close, end, reason))

    def cut(self, one: int, other: int) -> None:
        """Break the link between two nodes, with all frames on their way; both get `PeerDown` at
        once.
        """
        near = self._links[one][other]
        for end in (near, near.far) if near.has_dialed else (near.far, near):
            self._bring_down(end, "link cut")

    def _close(self, end: _LinkEnd, reason: str) -> None:
        """Close one end now, and the other when it has received everything on its way."""
        if end.state is _LinkState.DOWN:
            return
        self._bring_down(end, reason)
        far = end.far
        now = self._world.now
        outcome = self.rules.apply(
            Packet(PacketKind.CLOSE, end.machine.index, far.machine.index, now)
        )
        if not outcome.dropped:
            arrival = max(
                now + end.latency_s + outcome.delay_s, far.arrives_control, far.arrives_bulk
            )
            self._world.at(arrival, partial(self._bring_down, far, "closed by the peer"))

    def _bring_down(self, end: _LinkEnd, reason: str) -> None:
        was = end.state
        end.state = _LinkState.DOWN
        index = end.machine.index
        other = end.far.machine
        if end.far.state is _LinkState.DOWN and self._links[index].get(other.index) is end:
            del self._links[index][other.index], self._links[other.index][index]
        if was is _LinkState.UP:
            _tell(end.machine, PeerDown(other.peer, reason))

    def stop(self, machine: Endpoint, *, silent: bool) -> None:
        """Close all links of `machine`, which is no longer `alive`.

        `silent`: its power failed, so no peer is told.
        """
        assert not machine.alive, "stop what has stopped"
        if silent:
            self._vanished.add(machine.index)
        for end in list(self._links[machine.index].values()):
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

    def links_of(self, machine: Endpoint) -> int:
        """Return the number of links that `machine` sees as up and hasn't closed."""
        return sum(end.is_open for end in self._links[machine.index].values())

    def _open_end(self, source: Endpoint, peer: PeerId) -> _LinkEnd | None:
        """Return the end of the link to `peer` at `source`, if it is open."""
        end = self._links[source.index].get(self._index.get(peer, -1))
        return end if end and end.is_open else None


# --- topology -------------------------------------------------------------------------------------
# The fixed graphs that a scenario can name.
#
# Owns their names; networkx draws them. Nodes are 0 … nodes - 1. A graph that isn't connected is
# drawn again, since its parts couldn't learn together. "overlay" is no fixed graph: the membership
# protocol makes its own.


# One in six Erdős–Rényi graphs of degree 4 and 100 nodes is connected; so many failures mean too
# low a degree.
DRAWS_MAX = 100


def neighbors(kind: str, nodes: int, degree: int, seed: int) -> list[list[int]] | None:
    """Return the neighbors of each node, sorted; None for "overlay".

    Raises ConfigError when no such graph is connected.

    `degree`: links per node (k_regular), expected links per node (erdos_renyi), links of each new
    node (barabasi_albert).
    """
    if kind == "overlay":
        return None
    graphs: dict[str, Callable[[int], Any]] = {
        "fully_connected": lambda seed: nx.complete_graph(nodes),
        "ring": lambda seed: nx.cycle_graph(nodes),
        "k_regular": partial(nx.random_regular_graph, degree, nodes),
        "erdos_renyi": lambda seed: nx.gnp_random_graph(
            nodes, min(1.0, degree / (nodes - 1)), seed
        ),
        "barabasi_albert": partial(nx.barabasi_albert_graph, nodes, degree),
    }
    for draw in range(DRAWS_MAX):
        try:
            graph = graphs[kind]((seed + draw) % 2**32)
        except nx.NetworkXError as error:
            raise ConfigError(
                f"no graph {kind} of {nodes} nodes with degree {degree}: {error}; change degree "
                "or nodes."
            ) from None
        if nx.is_connected(graph):
            return [sorted(graph.neighbors(node)) for node in range(nodes)]
    raise ConfigError(
        f"{DRAWS_MAX} graphs of {kind} with {nodes} nodes and degree {degree} had parts apart; "
        "raise degree."
    )


def components(
    nodes: Sequence[int], links: Iterable[tuple[int, int]], counted: Sequence[int]
) -> int:
    """Return the number of parts of the graph of `nodes` and `links` that contain a `counted`
    node.
    """
    graph = nx.Graph(links)
    graph.add_nodes_from(nodes)
    return sum(not part.isdisjoint(counted) for part in nx.connected_components(graph))
