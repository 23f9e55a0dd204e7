"""The nemesis: injects faults into a run, such as churn, crashes, broken links and partitions.

Owns the schedule of faults and carries it out. The whole schedule is drawn from the run's seed
before the run, so that the number of identities is known, and another scenario key doesn't change
it. Must never spare important nodes: victims are drawn among all nodes that are up and aren't
bootstraps.

Idea: Jepsen's nemesis; TigerBeetle's VOPR (a safety phase with faults, then a healed phase:
`heal_s`).
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import numpy as np

from p2pnode.errors import ConfigError
from p2pnode.simulations.environment.network import (
    DROP,
    PASS,
    Packet,
    PacketKind,
    PacketRule,
    Verdict,
    delayed,
    duplicated,
    hold_until,
    loss,
    partition,
    reordered,
)
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.swarm import Environment, SimulatedSwarm

# --- link faults ----------------------------------------------------------------------------------
# Faults of links: loss, duplicates, reordering, latency spikes, blocked and slow uplinks, slow
# nodes.
#
# Owns the times and victims of these rules, drawn before the run. Each kind has randomness of its
# own, so that one more changes no other. Must never touch a node. All of them end when faults end.
#
# Clogging is FoundationDB's "swizzle": a random half of the nodes is blocked one by one, and
# released in another random order.
#
# Partitions have the shapes of Jepsen's nemesis (halves, one node, bridge) and of Alquraan et al.
# 2018 (partial, one-way).


class Encounter(NamedTuple):
    """Nodes `one` and `other` reach each other from `start` for `duration` seconds."""

    start: float
    one: int
    other: int
    duration: float


def read_contacts(path: Path, nodes: int) -> list[Encounter]:
    """Return the contacts of a trace, by start. Raises ConfigError for an invalid line."""
    try:
        lines = np.loadtxt(path, encoding="utf-8-sig", ndmin=2).tolist()
        contacts = sorted(
            Encounter(start, int(one), int(other), duration)
            for start, one, other, duration in lines
        )
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"contacts {path} can't be read: {error}; write lines 'time a b duration', as 60 0 3 "
            "20.5."
        ) from None
    known = range(nodes)
    for start, one, other, duration in contacts:
        if not (
            0 <= start < math.inf
            and 0 < duration < math.inf
            and one in known
            and other in known
            and one != other
        ):
            raise ConfigError(
                f"contact '{start:g} {one} {other} {duration:g}' in {path.name} needs a time from "
                f"0 on, two different nodes from 0 to {nodes - 1} and a duration above 0."
            )
    return contacts


def only_contacts(contacts: list[Encounter]) -> PacketRule:
    """Drop everything except between two nodes that have a contact."""
    # Starts, with the latest end so far.
    spans = defaultdict[frozenset[int], list[tuple[float, float]]](lambda: [(0.0, 0.0)])
    for start, one, other, duration in contacts:
        theirs = spans[frozenset((one, other))]
        theirs.append((start, max(start + duration, theirs[-1][1])))

    def rule(packet: Packet) -> Verdict:
        theirs = spans[frozenset((packet.source, packet.target))]
        _, end = theirs[bisect_right(theirs, (packet.now, math.inf)) - 1]
        return PASS if packet.now < end else DROP

    return rule


LOPSIDED_SHARE = 0.1


def one_way(deaf: Container[int]) -> PacketRule:
    """Drop frames from the others to the nodes in `deaf`, but not the reverse.

    No link can open: that takes both directions.
    """

    def rule(packet: Packet) -> Verdict:
        crosses = (packet.source in deaf) != (packet.target in deaf)
        return (
            DROP if crosses and (packet.target in deaf or packet.kind is PacketKind.DIAL) else PASS
        )

    return rule


def bridged(half: Container[int], bridge: int) -> PacketRule:
    """Partition the nodes, except that both sides and `bridge` reach each other."""
    parted = partition(half)
    return lambda packet: PASS if bridge in (packet.source, packet.target) else parted(packet)


def partition_side(shape: str, order: list[int]) -> frozenset[int]:
    """Return the nodes on one side of a partition of this shape; `order`: all nodes in random
    order.
    """
    sizes = {"lopsided": max(1, round(len(order) * LOPSIDED_SHARE)), "one": 1}
    return frozenset(order[: sizes.get(shape, len(order) // 2)])


def partition_of_shape(shape: str, order: list[int]) -> PacketRule:
    """Return the rule for a partition of this shape; `order`: the nodes in random order."""
    side = partition_side(shape, order)
    match shape:
        case "one_way":
            return one_way(side)
        case "bridge":
            return bridged(side, order[-1])
    return partition(side)


def partition_order(world: World, identities: int) -> list[int]:
    """Return all nodes in the random order by which this run's partition divides them."""
    order = list(range(identities))
    world.randomness("halves").shuffle(order)
    return order


def random_times(per_minute: float, until: float, randomness: Random) -> list[float]:
    """Return random times up to `until`, in order, with a mean of `per_minute` a minute."""
    found = []
    now = 0.0
    while per_minute > 0 and (now := now + randomness.expovariate(per_minute / MINUTE_S)) < until:
        found.append(now)
    return found


BATTERY_LOOK_S = 1.0  # between two checks of all batteries
SPIKE_S = 5.0  # length of a latency spike
BANDWIDTH_S = 10.0  # between two changes of all bandwidths
OFF_S_MIN = 2.0  # longer than a goodbye takes


def nights(scenario: Scenario, randomness: Random, until: float) -> list[tuple[float, float]]:
    """Return the nights of one node up to `until`, as (from, to) in order.

    Every node begins switched on.
    """
    if scenario.on_share == 1:
        return []
    spans = []
    if scenario.day_s:
        evening = randomness.random() * scenario.day_s
        while evening < until:
            spans.append((evening, min(evening + (1 - scenario.on_share) * scenario.day_s, until)))
            evening += scenario.day_s
    else:
        morning = scenario.start_s
        off_s = scenario.on_s * (1 - scenario.on_share) / scenario.on_share
        while morning < until:
            evening = morning + randomness.expovariate(1 / scenario.on_s)
            morning = evening + max(OFF_S_MIN, randomness.expovariate(1 / off_s))
            spans.append((evening, min(morning, until)))
    return [(start, end) for start, end in spans if start > 0 and end - start >= OFF_S_MIN]


MINUTE_S = 60.0


class FaultKind(Enum):
    """Kinds of scheduled faults."""

    LEAVE = "leave"  # a node says goodbye and stops
    VANISH = "vanish"  # a node loses power
    JOIN = "join"  # a new node starts
    CUT = "cut"  # a link breaks, with all frames on their way
    DISASTER = "disaster"  # many nodes lose power at once, for good


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """One fault at virtual second `at`. Its victim is drawn among the nodes that are up.

    `returns_at`: when the victim restarts from its disk; infinite: never.
    """

    at: float
    kind: FaultKind
    returns_at: float = math.inf


def schedule(scenario: Scenario, randomness: Random) -> list[ScheduledFault]:
    """Draw all faults of a run, in order.

    Each virtual minute has its share of nodes that leave and join, at random times in it; cuts fall
    anywhere.
    """
    until = scenario.seconds - scenario.heal_s
    faults: list[ScheduledFault] = []
    owed_leave = owed_join = 0.0
    for minute in range(math.ceil(until / MINUTE_S)):
        owed_leave += scenario.leave_per_minute * scenario.nodes
        owed_join += scenario.join_per_minute * scenario.nodes
        for _ in range(int(owed_leave)):
            kind = (
                FaultKind.VANISH if randomness.random() < scenario.crash_share else FaultKind.LEAVE
            )
            at = (minute + randomness.random()) * MINUTE_S
            back = math.inf
            # Before faults end, so that all have the same time to recover.
            if kind is FaultKind.VANISH and scenario.return_s:
                back = min(at + scenario.return_s * randomness.uniform(0.5, 1.5), until)
            faults.append(ScheduledFault(at, kind, back))
        faults.extend(
            ScheduledFault((minute + randomness.random()) * MINUTE_S, FaultKind.JOIN)
            for _ in range(int(owed_join))
        )
        owed_leave = owed_leave % 1
        owed_join = owed_join % 1
    faults.extend(
        ScheduledFault(
            scenario.gone_s + one // scenario.gone_per_minute * MINUTE_S, FaultKind.VANISH
        )
        for one in range(round(scenario.gone * scenario.nodes))
    )
    faults += [ScheduledFault(scenario.flash_s, FaultKind.JOIN)] * scenario.flash_crowd
    if scenario.loss_fraction:
        faults.append(ScheduledFault(scenario.disaster_s, FaultKind.DISASTER))
    cuts = int(scenario.link_breaks_per_minute * scenario.nodes * until / MINUTE_S)
    faults.extend(ScheduledFault(randomness.random() * until, FaultKind.CUT) for _ in range(cuts))
    return sorted((one for one in faults if one.at < until), key=lambda one: one.at)


class Nemesis:
    """Carries out the schedule, and the scenario's faults of links and nodes."""

    def __init__(
        self,
        environment: Environment,
        swarm: SimulatedSwarm,
        faults: Sequence[ScheduledFault],
        on_healing: Callable[[], None],
    ) -> None:
        """`on_healing` is called when the overlay can recover: after a disaster, and when a
        partition ends.
        """
        self._harmed = on_healing
        self.happened: Counter[str] = Counter()
        scenario = environment.scenario
        world = environment.world
        self._scenario = scenario
        self._world = world
        self._network = environment.network
        self._rules = environment.network.rules
        self._swarm = swarm
        self._schedule = faults
        self._until = scenario.seconds - scenario.heal_s
        self._honest = [one for one in range(swarm.identities) if one not in swarm.byzantine]
        self._crashes = world.randomness("crash")
        self._victims = world.randomness("victims")
        self._cuts = world.randomness("cuts")
        self._nights = world.randomness("goodnight")

    def plan(self) -> None:
        """Schedule all faults."""
        scenario = self._scenario
        world = self._world
        joiners = count(scenario.nodes)
        for one in self._schedule:
            match one.kind:
                case FaultKind.JOIN:
                    world.at(one.at, partial(self._swarm.start, next(joiners)))
                case FaultKind.CUT:
                    world.at(one.at, self._cut)
                case FaultKind.DISASTER:
                    world.at(one.at, self._disaster)
                case FaultKind.LEAVE | FaultKind.VANISH:
                    world.at(one.at, partial(self._stop_node, one))
        for index in range(scenario.honest_nodes):
            for start, end in nights(scenario, world.randomness("nights", index), self._until):
                world.at(
                    start, partial(self._sleep, index, end if end < scenario.seconds else math.inf)
                )
        self._plan_parts()
        self._plan_link_faults()
        self._schedule_often("pauses", scenario.pause_per_minute, scenario.pause_s, self._pause)
        self._schedule_often("crashes", scenario.crash_per_minute, scenario.crash_s, self._crash)
        self._schedule_often(
            "full disks", scenario.disk_full_per_minute, scenario.disk_full_s, self._fill_disk
        )
        if scenario.battery_steps:
            world.at(BATTERY_LOOK_S, self._batteries)

    def _plan_parts(self) -> None:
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

            def part() -> None:  # for every other turn, until the end
                if world.now < end:
                    world.at(min(world.now + turn_s, end), self._rules.add(rule))
                    world.after(2 * turn_s, part)

            world.at(scenario.partition_s, part)
            world.at(end, self._harmed)
        if scenario.contacts:
            contacts = read_contacts(Path(scenario.contacts), scenario.nodes)
            self._rules.add(only_contacts(contacts))
            for one in contacts:
                world.at(one.start, partial(self._swarm.introduce, one.one, one.other))
        if scenario.islands > 1:
            join = self._rules.add(
                lambda packet: (
                    PASS
                    if scenario.island(packet.source) == scenario.island(packet.target)
                    else DROP
                )
            )
            if scenario.islands_until_s:
                world.at(scenario.islands_until_s, join)
                world.at(scenario.islands_until_s, self._harmed)

    def _stop_node(self, one: ScheduledFault) -> None:
        """Stop a random node that is neither bootstrap nor byzantine."""
        safe = self._scenario.bootstrap_nodes
        if removable := [node.index for node in self._swarm.alive if node.index not in safe]:
            self.happened[one.kind.value] += 1
            self._swarm.stop_node(
                self._victims.choice(removable), one.returns_at, silent=one.kind is FaultKind.VANISH
            )

    def _sleep(self, index: int, back: float) -> None:
        """Switch a node off for a night, with or without a goodbye."""
        if self._swarm.is_up(index):
            self.happened["sleep"] += 1
            self._swarm.stop_node(
                index, back, silent=self._nights.random() < self._scenario.crash_share
            )

    def _disaster(self) -> None:
        """Have a share of the nodes lose power for good."""
        swarm = self._swarm
        scenario = self._scenario
        removable = [index for index in self._honest if swarm.is_up(index)]
        many = round(scenario.loss_fraction * len(removable))
        if scenario.disaster_victims == "linked":
            victims = sorted(removable, key=swarm.links, reverse=True)[:many]
        else:
            victims = self._world.randomness("disaster").sample(removable, many)
        for index in victims:
            swarm.stop_node(index, math.inf, silent=True)
        self._harmed()

    def _cut(self) -> None:
        """Break a random link."""
        if links := self._network.up:
            self._network.cut(*self._cuts.choice(links))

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
                delayed(self._swarm.gray, scenario.slow_ms / 1000),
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
            self._network.shares = {}
            if world.now < self._until:
                self._network.shares = {
                    node: bandwidths.uniform(scenario.bandwidth_low, 1) for node in nodes
                }
                world.at(min(world.now + BANDWIDTH_S, self._until), vary_bandwidths)

        if scenario.bandwidth_low < 1:
            world.at(0.0, vary_bandwidths)

    def _add_between(self, start: float, end: float, rule: PacketRule, kind: str) -> None:
        """Put `rule` in force from `start` to `end`, or until faults end."""

        def begin() -> None:
            self.happened[kind] += 1
            self._world.at(min(end, self._until), self._rules.add(rule))

        self._world.at(start, begin)

    # --- nodes ------------------------------------------------------------------------------------

    def _schedule_often(
        self, kind: str, per_minute: float, seconds: float, act: Callable[[int, float], None]
    ) -> None:
        """Call `act(node, until)` at random times, `per_minute` per node, each for 0.5 to 1.5 times
        `seconds`.
        """
        randomness = self._world.randomness(kind)

        def happen(node: int, until: float) -> None:
            if self._swarm.is_up(node):
                self.happened[kind] += 1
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

    def _batteries(self) -> None:
        """Stop each node whose battery is empty, with a goodbye, until it is charged."""
        now = self._world.now
        scenario = self._scenario
        if now >= self._until:
            return
        for index in self._honest:
            if (
                self._swarm.is_up(index)
                and self._swarm.nodes[index].steps_done >= scenario.battery_steps
            ):
                self.happened["empty batteries"] += 1
                back = min(now + scenario.charge_s, max(self._until, now + BATTERY_LOOK_S * 2))
                self._swarm.stop_node(index, back, silent=False)
        self._world.after(BATTERY_LOOK_S, self._batteries)
