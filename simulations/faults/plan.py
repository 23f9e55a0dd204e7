"""The interface through which a user's function injects its own faults."""

import math
from collections.abc import Callable, Iterable

from p2pnode.simulations.environment.rules import DROP, PASS
from p2pnode.simulations.swarm.node import Environment
from p2pnode.simulations.swarm.swarm import SimulatedSwarm
from p2pnode.user_code.loading import load_function


class FaultPlan:
    """Schedules faults before a simulation starts. Times are in virtual seconds.

    Attributes:
        nodes: The numbers of the initial nodes.
        rng: A `random.Random` that depends only on the run's seed.

    Example:
        ```python
        def outage(plan):
            plan.crash(plan.rng.choice(plan.nodes), at=10, until=25)
            plan.partition([0, 1, 2], at=30, until=40)


        p2pnode.simulate("digits", faults=outage)
        ```
    """

    def __init__(self, environment: Environment, swarm: SimulatedSwarm) -> None:
        self._world = environment.world
        self._rules = environment.network.rules
        self._start_s = environment.scenario.start_s
        self._seconds = environment.scenario.seconds
        self._swarm = swarm
        self.nodes = range(environment.scenario.nodes)
        self.rng = environment.world.randomness("user faults")

    def crash(self, node: int, at: float, until: float = math.inf) -> None:
        """Cut a node's power.

        Args:
            node: Its number.
            at: When, but not before the scenario's `start_s`.
            until: When it restarts from its disk.

        Raises:
            ValueError: A node or a time is out of range.
        """
        self._check([node], at, until)

        def cut_power() -> None:
            if self._swarm.is_up(node):
                self._swarm.stop_node(int(node), until, silent=True)

        self._world.at(max(at, self._start_s), cut_power)

    def partition(self, nodes: Iterable[int], at: float, until: float = math.inf) -> None:
        """Drop all packets between some nodes and the others.

        Args:
            nodes: One side of the partition.
            at: When it begins.
            until: When it ends.

        Raises:
            ValueError: A node or a time is out of range.
        """
        side = set(nodes)
        self._check(side, at, until)
        self.drop(lambda source, target: (source in side) != (target in side), at, until)

    def drop(
        self, when: Callable[[int, int], bool], at: float = 0, until: float = math.inf
    ) -> None:
        """Drop some packets.

        Args:
            when: Gets each packet's source and target, and returns True to drop it.
            at: When the losses begin.
            until: When they end.

        Raises:
            ValueError: A node or a time is out of range.
        """
        self._check([], at, until)
        when = load_function("faults", when)

        def begin() -> None:
            end = self._rules.add(
                lambda packet: DROP if when(packet.source, packet.target) else PASS
            )
            self._world.at(until, end)

        self._world.at(at, begin)

    def _check(self, nodes: Iterable[int], at: float, until: float) -> None:
        if unknown := [node for node in nodes if node not in self.nodes]:
            raise ValueError(f"expected nodes from 0 to {self.nodes[-1]}, got {unknown[0]!r}")
        if not 0 <= at < until:
            raise ValueError(f"expected 0 <= at < until, got {at} and {until}")
        if at >= self._seconds:
            raise ValueError(f"expected a time before the run's end at {self._seconds}, got {at}")
