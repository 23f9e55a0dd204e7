"""An overlay of real cores on the simulator's network, without learning.

The tests of failure detection and healing use it. Nodes can vanish, return, move or pause,
and the test can inspect their views. Nothing is trained, so hours of virtual time take seconds. All
protocol decisions are left to the cores.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.settings import CoreSettings
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Contact
from p2pnode.simulations.environment.network import SimulatedNetwork, address_of
from p2pnode.simulations.environment.rules import Packet, PacketKind, PacketRules
from p2pnode.simulations.environment.topology import components
from tests.support.core import SCHEMA, SWARM, contact, identity
from tests.support.core_tables import check_tables
from tests.support.swarm import Node, Swarm

SILENCE = "unresponsive"  # the reason given when a peer is presumed dead


@dataclass(frozen=True, slots=True)
class Death:
    """A peer was declared dead.

    `others_reach` is True if another active peer could have reached it, so that an indirect ping
    would have kept it.
    """

    by: int
    peer: int
    is_healthy: bool
    others_reach: bool


class Machine(Node):
    """An endpoint of the simulator's network, whose links can be half-open or work one way."""

    def __init__(self, overlay: Overlay) -> None:
        super().__init__()
        self.is_paused = False
        self._overlay = overlay
        self._waiting: deque[ev.Event] = deque()

    @property
    def alive(self) -> bool:
        return self.is_running

    def make_core(self, *, index: int, contacts: tuple[Contact, ...]) -> Core:
        self.index = index
        self.peer = identity(self.number).peer
        limits = self._overlay.limits
        return Core(
            identity=identity(self.number),
            settings=CoreSettings(
                swarm=SWARM, schema=SCHEMA, samples=100, limits=limits, model_bytes_max=1
            ),
            model=ModelState(Digest(bytes(32)), 1),
            randomness=self.swarm.world.randomness("core", index, 1),
            now=self.swarm.now,
            addresses=(address_of(index, self.peer),),
            contacts=contacts,
        )

    def pause(self, seconds: float) -> None:
        """Queue all events for a while."""

        def resume() -> None:
            self.is_paused = False
            self.handle(ev.Tick())  # The worst case: timers fire before the queued events.
            while self._waiting:
                self.handle(self._waiting.popleft())

        self.is_paused = True
        self.swarm.world.after(seconds, resume)

    def handle(self, event: ev.Event) -> None:
        if self.is_paused:
            self._waiting.append(event)
        else:
            super().handle(event)

    def carry_out(self, effect: fx.Effect) -> None:
        overlay = self._overlay
        match effect:
            case fx.Send(peer, data):
                overlay.network.send(self, peer, data)
            case fx.Dial(peer, addresses):
                overlay.dials += 1
                overlay.network.dial(self, peer, addresses)
            case fx.Hangup(peer, reason):
                overlay.network.hang_up(self, peer, reason)
            case fx.Report(fx.ReportKind.LEFT, peer, text) if text == SILENCE:
                overlay.record_death(self.number, self.swarm.numbers[peer])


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
        self.swarm = Swarm([Machine(self) for _ in range(count)], seed=seed)
        self.nodes: list[Machine] = self.swarm.members
        self.world = self.swarm.world
        self.run = self.swarm.run
        self.rules = PacketRules()
        self.network = SimulatedNetwork(self.world, self.rules, latency_s, 100.0)
        self.dials = 0
        self.deaths: list[Death] = []
        starts = self.world.randomness("starts")
        for index in range(count):
            at = starts.uniform(0, start_s)
            known = tuple(map(contact, contacts(index)))
            self.world.at(0.0 if index < bootstraps else at, partial(self.start, index, known))

    def start(self, index: int, known: tuple[Contact, ...], *, moved_to: int = 0) -> None:
        """Start a node with saved peers, at its usual place in the network or at another."""
        node = Machine(self)  # The old address must keep its dead endpoint.
        node.swarm = self.swarm
        node.number = index
        self.nodes[index] = node
        node.boot(index=moved_to or index, contacts=known)
        self.network.attach(node)
        self.swarm.join(index, *(other for other in range(self.bootstraps) if other != index))

    def vanish(self, index: int) -> tuple[Contact, ...]:
        """Cut a node's power, and return the peers saved on its disk."""
        node = self.nodes[index]
        known = node.core.status(self.world.now).known
        node.halt()
        self.network.stop(node, silent=True)
        return known

    def record_death(self, by: int, peer: int) -> None:
        is_healthy = self.nodes[peer].alive and not self.nodes[peer].is_paused
        helped = any(
            self.talk(by, neighbor) and self.talk(neighbor, peer)
            for neighbor in self.active(by) - {peer}
        )
        self.deaths.append(Death(by, peer, is_healthy, is_healthy and helped))

    # --- inspection -------------------------------------------------------------------------------

    @property
    def living(self) -> list[int]:
        """Nodes that are up."""
        return [node.number for node in self.swarm.running]

    def active(self, index: int) -> set[int]:
        """Return a node's active peers that are up."""
        peers = (self.swarm.numbers[peer] for peer in self.nodes[index].core._membership.active)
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
