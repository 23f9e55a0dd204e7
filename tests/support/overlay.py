"""An overlay of real cores on the simulator's network, without learning.

The tests of failure detection and healing use it. Nodes can vanish, return, move, pause or be slow,
and the test can inspect their views. Nothing is trained, so hours of virtual time take seconds. All
protocol decisions are left to the cores.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.settings import CoreSettings
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Contact
from p2pnode.simulations.environment.network import SimulatedNetwork, address_of
from p2pnode.simulations.environment.rules import Packet, PacketKind, PacketRules
from p2pnode.simulations.environment.topology import components
from p2pnode.simulations.environment.world import World
from tests.support.core import identity
from tests.support.core_tables import check_tables

SWARM = "overlay"
SCHEMA = b"schema of tests!"
SILENCE = "unresponsive"  # the reason given when a peer is presumed dead


@dataclass(frozen=True, slots=True)
class Death:
    """A peer was declared dead. `really` is its true state: dead, paused or healthy.

    `others_reach` is True if another active peer could have reached it, so that an indirect ping
    would have kept it.
    """

    at: float
    by: int
    peer: int
    really: str
    others_reach: bool


class Machine:
    """A core on the network.

    Events are queued while it is paused. Handling an event takes `service_s`.
    """

    def __init__(self, overlay: Overlay, index: int, who: int, core: Core) -> None:
        self.index = index
        self.peer = identity(who).peer
        self.core = core
        self.alive = True
        self.born = overlay.world.now
        self.service_s = 0.0
        self.paused_until = 0.0
        self._overlay = overlay
        self._world = overlay.world
        self._waiting: deque[ev.Event] = deque()
        self._local = False
        self._wakes_at = float("inf")

    def handle(self, event: ev.Event) -> None:
        """Deliver an event to this node, which may handle it later."""
        if self.alive:
            self._waiting.append(event)
            self._work()

    def wake(self) -> None:
        """Schedule a tick for the core's next deadline."""
        due = max(self.core.deadline, self._world.now)
        if self.alive and due < self._wakes_at:
            self._wakes_at = due
            self._world.at(due, partial(self._tick, due))

    def _tick(self, due: float) -> None:
        if due != self._wakes_at or not self.alive:
            return
        self._wakes_at = float("inf")
        if self.core.deadline <= self._world.now:
            # The worst case: the timer fires before the queued events are handled.
            self._waiting.appendleft(ev.Tick())
            self._work()
        else:
            self.wake()

    def pause(self, seconds: float) -> None:
        """Stop handling events for a while."""
        self.paused_until = max(self.paused_until, self._world.now + seconds)

    def _work(self) -> None:
        if self._local or not self.alive:
            return
        now = self._world.now
        if now < self.paused_until:
            self._later(self.paused_until)
        elif self.service_s and self._waiting:
            self._later(now + self.service_s)
        else:
            while self._waiting and self.alive:
                self._do(self._waiting.popleft())

    def _later(self, when: float) -> None:
        self._local = True
        self._world.at(when, self._again)

    def _again(self) -> None:
        self._local = False
        if self._world.now >= self.paused_until and self._waiting and self.alive:
            self._do(self._waiting.popleft())
        self._work()

    def _do(self, event: ev.Event) -> None:
        if isinstance(event, ev.Tick) and self.core.deadline > self._world.now:
            self.wake()
            return
        overlay = self._overlay
        for effect in self.core.handle(event, self._world.now):
            match effect:
                case fx.Send(peer, data):
                    overlay.network.send(self, peer, data)
                case fx.Dial(peer, addresses):
                    overlay.counts["dials"] += 1
                    overlay.network.dial(self, peer, addresses)
                case fx.Hangup(peer, reason):
                    overlay.network.hang_up(self, peer, reason)
                case fx.Report(kind, peer, text):
                    overlay.reported(self.index, kind, peer, text)
        self.wake()


class Overlay:
    """Nodes 0 to count - 1 in one world. They start within `start_s` and know only `bootstraps`."""

    def __init__(
        self,
        count: int,
        seed: int,
        *,
        limits: Limits = LAPTOP,
        bootstraps: int = 1,
        start_s: float = 5.0,
        latency_s: tuple[float, float] = (0.01, 0.06),
        contacts: Callable[[int], Iterable[int]] = lambda index: (),
    ) -> None:
        self.count = count
        self.limits = limits
        self.bootstraps = bootstraps
        self.world = World(seed)
        self.rules = PacketRules()
        self.network = SimulatedNetwork(self.world, self.rules, latency_s, 100.0)
        self.nodes: dict[int, Machine] = {}
        self.counts: Counter[str] = Counter()
        self.deaths: list[Death] = []
        self._number = {identity(index).peer: index for index in range(count)}
        self._lives: Counter[int] = Counter()
        self._contacts = contacts
        starts = self.world.randomness("starts")
        for index in range(count):
            at = starts.uniform(0, start_s)
            self.world.at(0.0 if index < bootstraps else at, partial(self.start, index))

    def start(
        self, index: int, known: tuple[Contact, ...] | None = None, who: int | None = None
    ) -> None:
        """Start a node, or restart it from its saved state.

        `who` selects the key of another node, which has moved to this address.
        """
        self._lives[index] += 1
        who = index if who is None else who
        key = identity(who)
        self._number[key.peer] = index
        here = Contact(key.peer, (address_of(index, key.peer),))
        settings = CoreSettings(
            swarm=SWARM, schema=SCHEMA, samples=100, limits=self.limits, model_bytes_max=1
        )
        drawn = self.world.randomness("core", index, self._lives[index])
        first = (
            tuple(self.contact(other) for other in self._contacts(index))
            if known is None
            else known
        )
        core = Core(
            identity=key,
            settings=settings,
            model=ModelState(Digest(bytes(32)), 1),
            randomness=drawn,
            now=self.world.now,
            addresses=here.addresses,
            contacts=first,
        )
        node = self.nodes[index] = Machine(self, index, who, core)
        self.network.attach(node)
        node.wake()
        bootstrap_addresses = tuple(
            self.contact(bootstrap).addresses[0]
            for bootstrap in range(self.bootstraps)
            if bootstrap != index
        )
        if bootstrap_addresses:
            node.handle(ev.Join(bootstrap_addresses))

    def contact(self, index: int) -> Contact:
        """Return the contact of a node that has not moved."""
        peer = identity(index).peer
        return Contact(peer, (address_of(index, peer),))

    def vanish(self, index: int) -> tuple[Contact, ...]:
        """Cut a node's power, and return the peers saved on its disk."""
        node = self.nodes[index]
        known = node.core.status(self.world.now).known
        node.alive = False
        self.network.stop(node, silent=True)
        return known

    def run(self, seconds: float) -> None:
        """Advance virtual time."""
        self.world.run(self.world.now + seconds)

    def reported(self, by: int, kind: fx.ReportKind, peer: PeerId | None, text: str) -> None:
        """Handle a report from a core."""
        self.counts[kind.name] += 1
        if kind is fx.ReportKind.LEFT and text == SILENCE and peer is not None:
            self.deaths.append(self._death(by, self._number[peer]))

    def _death(self, by: int, peer: int) -> Death:
        now = self.world.now
        node = self.nodes[peer]
        paused = now < node.paused_until
        helped = any(
            self.talk(by, neighbor) and self.talk(neighbor, peer)
            for neighbor in self.active(by) - {peer}
        )
        really = "dead" if not node.alive else "paused" if paused else "healthy"
        return Death(now, by, peer, really, node.alive and not paused and helped)

    # --- inspection -------------------------------------------------------------------------------

    @property
    def living(self) -> list[int]:
        """Nodes that are up."""
        return [index for index, node in sorted(self.nodes.items()) if node.alive]

    def active(self, index: int) -> set[int]:
        """Return a node's active peers that are up."""
        peers = (self._number[peer] for peer in self.nodes[index].core._membership.active)
        return {other for other in peers if self.nodes[other].alive}

    def edges(self) -> list[tuple[int, int]]:
        """Pairs of live nodes that have each other as active peers."""
        views = {index: self.active(index) for index in self.living}
        return [
            (viewer, other)
            for viewer, view in views.items()
            for other in view
            if viewer < other and viewer in views[other]
        ]

    def parts(self) -> int:
        """Count the connected components among live nodes."""
        return components(self.edges(), self.living)

    def alone(self) -> list[int]:
        """Return the live nodes that have no mutual active peer."""
        linked = {index for pair in self.edges() for index in pair}
        return [index for index in self.living if index not in linked]

    def check(self) -> None:
        """Check the table limits (S4) of every node."""
        for index in self.living:
            check_tables(self.nodes[index].core)

    def talk(self, first: int, other: int) -> bool:
        """Whether frames pass both ways between two nodes at this moment."""
        ways = ((first, other), (other, first))
        packets = (
            Packet(PacketKind.FRAME, source, target, self.world.now) for source, target in ways
        )
        return not any(self.rules.apply(packet).dropped for packet in packets)
