"""The nemesis injects faults into a run: churn, crashes, unreliable links and partitions.

Faults are drawn from the run's seed before the run. Each kind has its own random generator, so
enabling one kind doesn't change the others. Important nodes are not spared: victims of churn are
drawn from all running nodes except the bootstrap nodes. All faults end `heal_s` before the run.

The design follows Jepsen's nemesis and TigerBeetle's VOPR (a phase with faults, then a healed
phase). Clogging is FoundationDB's "swizzle": a random half of the nodes is blocked one by one, and
released in another random order.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from pathlib import Path

from p2pnode.simulations.environment.rules import (
    DROP,
    PASS,
    PacketRule,
    delayed,
    duplicated,
    hold_until,
    loss,
    reordered,
)
from p2pnode.simulations.faults.contacts import only_contacts, read_contacts
from p2pnode.simulations.faults.partitions import partition_of_shape, partition_order
from p2pnode.simulations.faults.schedule import FaultKind, ScheduledFault, nights, random_times
from p2pnode.simulations.swarm.node import Environment
from p2pnode.simulations.swarm.swarm import SimulatedSwarm

BATTERY_CHECK_INTERVAL_S = 1.0
SPIKE_S = 5.0  # Duration of a latency spike.
BANDWIDTH_INTERVAL_S = 10.0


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
        self._network = environment.network
        self._rules = environment.network.rules
        self._swarm = swarm
        self._schedule = faults
        self._until = scenario.seconds - scenario.heal_s
        self._honest = [index for index in range(swarm.identities) if index not in swarm.byzantine]
        self._crashes = world.randomness("crash")
        self._victims = world.randomness("victims")
        self._link_breaks = world.randomness("cuts")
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
                case FaultKind.LINK_BREAK:
                    world.at(fault.at, self._break_link)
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
        self._plan_link_faults()
        self._schedule_repeatedly(
            "pauses", scenario.pause_per_minute, scenario.pause_s, self._pause
        )
        self._schedule_repeatedly(
            "crashes", scenario.crash_per_minute, scenario.crash_s, self._crash
        )
        self._schedule_repeatedly(
            "full disks", scenario.disk_full_per_minute, scenario.disk_full_s, self._fill_disk
        )
        if scenario.battery_steps:
            world.at(BATTERY_CHECK_INTERVAL_S, self._check_batteries)

    def _plan_partitions(self) -> None:
        """Schedule partitions, contacts and islands.

        Nodes that join later belong to a side by their number.
        """
        scenario = self._scenario
        world = self._world
        if scenario.partition_for_s:
            rule = partition_of_shape(
                scenario.partition_shape, partition_order(world, self._swarm.identities)
            )
            turn_s = (
                scenario.flap_s
                if scenario.partition_shape == "flapping"
                else scenario.partition_for_s
            )
            end = scenario.partition_s + scenario.partition_for_s

            def start_turn() -> None:  # A flapping partition is active on every other turn.
                if world.now < end:
                    world.at(min(world.now + turn_s, end), self._rules.add(rule))
                    world.after(2 * turn_s, start_turn)

            world.at(scenario.partition_s, start_turn)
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

    def _break_link(self) -> None:
        if links := self._network.up:
            self._network.break_link(*self._link_breaks.choice(links))

    # --- links ------------------------------------------------------------------------------------

    def _plan_link_faults(self) -> None:
        scenario = self._scenario
        world = self._world
        nodes = range(self._swarm.identities)
        for is_set, rule in (
            (scenario.loss, loss(scenario.loss, world.randomness("loss"))),
            (
                scenario.duplicate,
                duplicated(scenario.duplicate, scenario.reorder_s, world.randomness("duplicate")),
            ),
            (
                scenario.reorder,
                reordered(scenario.reorder, scenario.reorder_s, world.randomness("reorder")),
            ),
            (
                scenario.slow_share and scenario.slow_ms,
                delayed(self._swarm.slow_nodes, scenario.slow_ms / 1000),
            ),
        ):
            if is_set:
                world.at(self._until if scenario.heal_s else math.inf, self._rules.add(rule))
        spikes, clogs, bandwidths = map(world.randomness, ("spikes", "clogs", "bandwidth"))
        for at in random_times(scenario.spike_per_minute * len(nodes), self._until, spikes):
            self._add_between(
                at, at + SPIKE_S, delayed([spikes.choice(nodes)], scenario.spike_s), "spikes"
            )
        for at in random_times(scenario.clog_per_minute, self._until, clogs):
            for node in clogs.sample(nodes, len(nodes) // 2):
                start = at + clogs.uniform(0, scenario.clog_s)
                end = min(self._until, at + scenario.clog_s + clogs.uniform(0, scenario.clog_s))
                if start < end:
                    self._add_between(start, end, hold_until(end, [node]), "clogs")

        def vary_bandwidths() -> None:
            self._network.bandwidth_fractions = {}
            if world.now < self._until:
                self._network.bandwidth_fractions = {
                    node: bandwidths.uniform(scenario.bandwidth_low, 1) for node in nodes
                }
                world.at(min(world.now + BANDWIDTH_INTERVAL_S, self._until), vary_bandwidths)

        if scenario.bandwidth_low < 1:
            world.at(0.0, vary_bandwidths)

    def _add_between(self, start: float, end: float, rule: PacketRule, kind: str) -> None:
        """Activate `rule` from `start` to `end`, or until faults end."""

        def begin() -> None:
            self.injected_faults[kind] += 1
            self._world.at(min(end, self._until), self._rules.add(rule))

        self._world.at(start, begin)

    # --- nodes ------------------------------------------------------------------------------------

    def _schedule_repeatedly(
        self, kind: str, per_minute: float, seconds: float, act: Callable[[int, float], None]
    ) -> None:
        """Call `act(node, until)` at random times, each lasting 0.5 to 1.5 times `seconds`.

        `per_minute` is the rate per node. `kind` also names the random generator.
        """
        randomness = self._world.randomness(kind)

        def happen(node: int, until: float) -> None:
            if self._swarm.is_up(node):
                self.injected_faults[kind] += 1
                act(node, until)

        for at in random_times(per_minute * len(self._honest), self._until, randomness):
            node = randomness.choice(self._honest)
            end = at + seconds * randomness.uniform(0.5, 1.5)
            self._world.at(at, partial(happen, node, min(end, self._until)))

    def _pause(self, index: int, until: float) -> None:
        node = self._swarm.nodes[index]
        node.freeze()
        self._world.at(until, node.thaw)

    def _crash(self, index: int, until: float) -> None:
        torn = self._crashes.random() < self._scenario.torn_share
        self._swarm.nodes[index].disk.crash(self._crashes, torn=torn)
        self._swarm.stop_node(index, until, silent=True)

    def _fill_disk(self, index: int, until: float) -> None:
        self._swarm.nodes[index].disk.full_until = until

    def _check_batteries(self) -> None:
        """Shut down each node whose battery is empty, until it has been charged."""
        now = self._world.now
        scenario = self._scenario
        if now >= self._until:
            return
        for index in self._honest:
            if (
                self._swarm.is_up(index)
                and self._swarm.nodes[index].steps_done >= scenario.battery_steps
            ):
                self.injected_faults["empty batteries"] += 1
                returns_at = min(
                    now + scenario.charge_s, max(self._until, now + BATTERY_CHECK_INTERVAL_S * 2)
                )
                self._swarm.stop_node(index, returns_at, silent=False)
        self._world.after(BATTERY_CHECK_INTERVAL_S, self._check_batteries)
