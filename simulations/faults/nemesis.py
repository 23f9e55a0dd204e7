"""The nemesis injects faults into a run: churn, disasters, frame loss and partitions.

Faults are drawn from the run's seed before the run. Each kind has its own random generator, so
enabling one kind doesn't change the others. Important nodes are not spared: victims of churn are
drawn from all running nodes except the bootstrap nodes. All faults end `heal_s` before the run.
"""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from pathlib import Path

from p2pnode.simulations.environment.rules import DROP, PASS, loss, partition
from p2pnode.simulations.faults.contacts import only_contacts, read_contacts
from p2pnode.simulations.faults.schedule import FaultKind, ScheduledFault, nights, partition_order
from p2pnode.simulations.swarm.node import Environment
from p2pnode.simulations.swarm.swarm import SimulatedSwarm


class Nemesis:
    """Injects a scenario's faults.

    Args:
        environment: The objects that all nodes share.
        swarm: The nodes.
        faults: The result of `schedule`.
        on_healing: Called when the overlay can start to recover from a disaster or a partition.

    Attributes:
        injected_faults: How often each kind of random fault has occurred.
    """

    def __init__(
        self,
        environment: Environment,
        swarm: SimulatedSwarm,
        faults: Sequence[ScheduledFault],
        on_healing: Callable[[], None],
    ) -> None:
        self._on_healing = on_healing
        self.injected_faults: Counter[str] = Counter()
        scenario = environment.scenario
        world = environment.world
        self._scenario = scenario
        self._world = world
        self._rules = environment.network.rules
        self._swarm = swarm
        self._schedule = faults
        self._until = scenario.seconds - scenario.heal_s
        self._honest = [index for index in range(swarm.identities) if index not in swarm.byzantine]
        self._victims = world.randomness("victims")
        self._nights = world.randomness("goodnight")

    def plan(self) -> None:
        """Schedule all faults."""
        scenario = self._scenario
        world = self._world
        joiners = count(scenario.nodes)
        for fault in self._schedule:
            match fault.kind:
                case FaultKind.JOIN:
                    world.at(fault.at, partial(self._swarm.start, next(joiners)))
                case FaultKind.DISASTER:
                    world.at(fault.at, self._disaster)
                case FaultKind.LEAVE | FaultKind.VANISH:
                    world.at(fault.at, partial(self._stop_node, fault))
        for index in range(scenario.honest_nodes):
            for start, end in nights(scenario, world.randomness("nights", index), self._until):
                world.at(
                    start, partial(self._sleep, index, end if end < scenario.seconds else math.inf)
                )
        self._plan_partitions()
        if scenario.loss:
            end_loss = self._rules.add(loss(scenario.loss, world.randomness("loss")))
            world.at(self._until if scenario.heal_s else math.inf, end_loss)

    def _plan_partitions(self) -> None:
        """Schedule partitions, contacts and islands.

        Nodes that join later belong to a side by their number.
        """
        scenario = self._scenario
        world = self._world
        if scenario.partition_for_s:
            end = scenario.partition_s + scenario.partition_for_s
            self._plan_split(end)
            world.at(end, self._on_healing)
        if scenario.contacts:
            contacts = read_contacts(Path(scenario.contacts), scenario.nodes)
            self._rules.add(only_contacts(contacts))
            for contact in contacts:
                world.at(
                    contact.start, partial(self._swarm.introduce, contact.first, contact.second)
                )
        if scenario.islands > 1:
            connect_islands = self._rules.add(
                lambda packet: (
                    PASS
                    if scenario.island(packet.source) == scenario.island(packet.target)
                    else DROP
                )
            )
            if scenario.islands_until_s:
                world.at(scenario.islands_until_s, connect_islands)
                world.at(scenario.islands_until_s, self._on_healing)

    def _plan_split(self, end: float) -> None:
        world = self._world
        order = partition_order(world, self._swarm.identities)
        rule = partition(frozenset(order[: len(order) // 2]))
        world.at(self._scenario.partition_s, lambda: world.at(end, self._rules.add(rule)))

    def _stop_node(self, fault: ScheduledFault) -> None:
        """Stop a random node that is neither a bootstrap node nor Byzantine."""
        safe = self._scenario.bootstrap_nodes
        if removable := [node.index for node in self._swarm.alive if node.index not in safe]:
            self.injected_faults[fault.kind.value] += 1
            self._swarm.stop_node(
                self._victims.choice(removable),
                fault.returns_at,
                silent=fault.kind is FaultKind.VANISH,
            )

    def _sleep(self, index: int, returns_at: float) -> None:
        """Turn a node off for a night, gracefully or not."""
        if self._swarm.is_up(index):
            self.injected_faults["sleep"] += 1
            self._swarm.stop_node(
                index, returns_at, silent=self._nights.random() < self._scenario.crash_share
            )

    def _disaster(self) -> None:
        """Cut the power of a fraction of the nodes, permanently."""
        swarm = self._swarm
        scenario = self._scenario
        removable = [index for index in self._honest if swarm.is_up(index)]
        num_victims = round(scenario.loss_fraction * len(removable))
        for index in sorted(removable, key=swarm.links, reverse=True)[:num_victims]:
            swarm.stop_node(index, math.inf, silent=True)
        self._on_healing()
