"""Faults that only the fuzzer injects, such as unreliable links, torn writes and full disks.

Like the simulator's own faults, each kind has its own random generator and ends `heal_s` before the
run. The design follows Jepsen's nemesis and TigerBeetle's VOPR. Clogging is FoundationDB's
"swizzle": a random half of the nodes is blocked one by one, and released in another random order.
"""

import math
from collections.abc import Callable, Container
from dataclasses import dataclass, fields, replace
from functools import partial
from random import Random

from p2pnode.protocols.api.events import BanPeer
from p2pnode.protocols.rounds.mode import LedgerMode
from p2pnode.simulations.environment.rules import PASS, PacketFate, PacketKind, PacketRule
from p2pnode.simulations.faults.nemesis import Nemesis
from p2pnode.simulations.faults.schedule import (
    MINUTE_S,
    FaultKind,
    ScheduledFault,
    draw_departure,
    partition_order,
    schedule,
)
from p2pnode.simulations.scenarios.keys import Values, fraction, number, one_of
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation
from tests.fuzzer.partitions import SHAPES, partition_of_shape

SPIKE_S = 5.0  # Duration of a latency spike.
BANDWIDTH_INTERVAL_S = 10.0
BATTERY_CHECK_INTERVAL_S = 1.0
BAN_CHECK_INTERVAL_S = 0.1


@dataclass(frozen=True, kw_only=True)
class ChaosKeys:
    """The keys of these faults."""

    link_breaks_per_minute: float = number(0.0, "Per node. Both ends notice immediately.")
    duplicate: float = fraction(0.0, "Fraction of frames that arrive again later.")
    reorder: float = fraction(0.0, "Fraction of frames that are overtaken.")
    reorder_s: float = number(1.0, "The longest delay of those two kinds.")
    spike_per_minute: float = number(0.0, "Latency spikes of 5 s, per node.")
    spike_s: float = number(0.5, "Additional latency during a spike.")
    clog_per_minute: float = number(0.0, "How often half of the nodes are blocked one by one.")
    clog_s: float = number(5.0, "Time to block them, and again to release them.", low=0.001)
    bandwidth_low: float = number(
        1.0, "Every 10 s, each uplink is scaled by a factor from this to 1.", low=0.0001, high=1
    )
    pause_per_minute: float = number(0.0, "How often each node's process is suspended.")
    pause_s: float = number(5.0, "For how long, on average.")
    crash_per_minute: float = number(0.0, "How often each node loses power during writes.")
    crash_s: float = number(5.0, "For how long, on average.", low=0.001)
    torn_share: float = fraction(0.2, "Fraction of crashes that corrupt the latest checkpoint.")
    disk_full_per_minute: float = number(0.0, "How often each node's disk is full.")
    disk_full_s: float = number(10.0, "For how long, on average.")
    slow_ms: float = number(0.0, "Additional latency of their frames.")
    replace_s: float = number(0.0, "Interval at which new nodes replace all but the bootstraps.")
    battery_steps: int = number(0, "Local steps that one charge lasts.")
    charge_s: float = number(60.0, "How long a node is off while it charges.", low=2)
    flash_crowd: int = number(0, "Number of nodes that join at once.")
    flash_s: float = number(0.0, "When they join.")
    partition_shape: str = one_of(
        SHAPES, "lopsided cuts off a tenth of the nodes. With bridge, one node reaches both halves."
    )
    flap_s: float = number(10.0, "Duration of each turn of a flapping partition.", low=0.01)
    ban_entries: int = number(0, "Node 0 bans a poisoner after this many entries.")


@dataclass(frozen=True, kw_only=True)
class ChaosScenario(Scenario, ChaosKeys):
    """A scenario with the fuzzer's faults."""

    @property
    def without_faults(self) -> Scenario:
        return replace(super().without_faults, **vars(ChaosKeys()))


def build_with_chaos(values: Values) -> ChaosScenario:
    """Like `build`, but also accept the `ChaosKeys`."""
    names = {key.name for key in fields(ChaosKeys)}
    scenario = build({key: value for key, value in values.items() if key not in names})
    return ChaosScenario(**vars(scenario), **{key: values[key] for key in names & values.keys()})


def schedule_with_chaos(scenario: ChaosScenario, randomness: Random) -> list[ScheduledFault]:
    """Like `schedule`, but with replacements and a flash crowd."""
    until = scenario.seconds - scenario.heal_s
    faults = schedule(scenario, randomness)
    faults += _replacements(scenario, randomness, until)
    faults += [ScheduledFault(scenario.flash_s, FaultKind.JOIN)] * scenario.flash_crowd
    return sorted((fault for fault in faults if fault.at < until), key=lambda fault: fault.at)


def _replacements(
    scenario: ChaosScenario, randomness: Random, until: float
) -> list[ScheduledFault]:
    """Every `replace_s`, stop the honest nodes except the bootstraps, and start as many others."""
    if not scenario.replace_s:
        return []
    replaced = scenario.honest_nodes - len(scenario.bootstrap_nodes)
    faults = []
    for generation in range(1, math.ceil(until / scenario.replace_s)):
        at = generation * scenario.replace_s
        faults += [
            ScheduledFault(at, draw_departure(scenario, randomness)) for _ in range(replaced)
        ]
        faults += [ScheduledFault(at, FaultKind.JOIN)] * replaced
    return faults


class ChaosNemesis(Nemesis):
    """Adds partitions of other shapes, empty batteries, and bans."""

    _scenario: ChaosScenario

    def plan(self) -> None:
        super().plan()
        if self._scenario.battery_steps:
            self._world.at(BATTERY_CHECK_INTERVAL_S, self._check_batteries)
        if self._scenario.ban_entries:
            self._swarm.excluded |= frozenset(self._scenario.poisoning)
            self._world.at(0.0, self._ban_poisoners)

    def _plan_split(self, end: float) -> None:
        scenario = self._scenario
        world = self._world
        rule = partition_of_shape(
            scenario.partition_shape, partition_order(world, self._swarm.identities)
        )
        turn_s = (
            scenario.flap_s if scenario.partition_shape == "flapping" else scenario.partition_for_s
        )

        def start_turn() -> None:  # A flapping partition is active on every other turn.
            if world.now < end:
                world.at(min(world.now + turn_s, end), self._rules.add(rule))
                world.after(2 * turn_s, start_turn)

        world.at(scenario.partition_s, start_turn)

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

    def _ban_poisoners(self) -> None:
        """Have the first node ban the poisoners that have published enough entries."""
        creator = self._swarm.nodes[0]
        mode = creator.core.mode(LedgerMode)
        assert mode is not None, "poisoners write into a ledger"
        for peer in [self._swarm.keys[index].peer for index in self._scenario.poisoning]:
            published = sum(mode.ledger.author_counts(peer).values())
            if (
                peer not in creator.core.status(self._world.now).banned
                and published >= self._scenario.ban_entries
            ):
                creator.handle(BanPeer(peer, b"the next key"))
        self._world.after(BAN_CHECK_INTERVAL_S, self._ban_poisoners)


class Chaos:
    """Injects the remaining faults of the `ChaosKeys` into a simulation."""

    def __init__(self, simulation: Simulation, scenario: ChaosScenario) -> None:
        swarm = simulation.swarm
        self._scenario = scenario
        self._world = simulation.world
        self._network = simulation.network
        self._rules = simulation.rules
        self._swarm = swarm
        self._injected = simulation.nemesis.injected_faults
        self._until = scenario.seconds - scenario.heal_s
        self._honest = [index for index in range(swarm.identities) if index not in swarm.byzantine]
        self._crashes = self._world.randomness("crash")
        self._link_breaks = self._world.randomness("cuts")

    def plan(self) -> None:
        """Schedule all faults."""
        scenario = self._scenario
        self._plan_link_breaks()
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

    # --- links ------------------------------------------------------------------------------------

    def _plan_link_breaks(self) -> None:
        scenario = self._scenario
        randomness = self._world.randomness("nemesis")
        # In `regressions.toml`, the breaks follow these draws.
        schedule_with_chaos(scenario, randomness)
        count = int(scenario.link_breaks_per_minute * scenario.nodes * self._until / MINUTE_S)
        for _ in range(count):
            self._world.at(randomness.random() * self._until, self._break_link)

    def _break_link(self) -> None:
        if links := self._network.up:
            self._network.break_link(*self._link_breaks.choice(links))

    def _plan_link_faults(self) -> None:
        scenario = self._scenario
        world = self._world
        nodes = range(self._swarm.identities)
        for is_set, rule in (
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
            self._injected[kind] += 1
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
                self._injected[kind] += 1
                act(node, until)

        for at in random_times(per_minute * len(self._honest), self._until, randomness):
            node = randomness.choice(self._honest)
            end = at + seconds * randomness.uniform(0.5, 1.5)
            self._world.at(at, partial(happen, node, min(end, self._until)))

    def _pause(self, index: int, until: float) -> None:
        node = self._swarm.nodes[index]
        node.suspend()
        self._world.at(until, node.resume)

    def _crash(self, index: int, until: float) -> None:
        torn = self._crashes.random() < self._scenario.torn_share
        self._swarm.nodes[index].disk.crash(self._crashes, torn=torn)
        self._swarm.stop_node(index, until, silent=True)

    def _fill_disk(self, index: int, until: float) -> None:
        self._swarm.nodes[index].disk.full_until = until


def random_times(per_minute: float, until: float, randomness: Random) -> list[float]:
    """Return the times of a Poisson process up to `until`."""
    times = []
    now = 0.0
    while per_minute > 0:
        now += randomness.expovariate(per_minute / MINUTE_S)
        if now >= until:
            break
        times.append(now)
    return times


def duplicated(share: float, seconds: float, randomness: Random) -> PacketRule:
    """Duplicate each frame with probability `share`. The copy is up to `seconds` late."""
    return _sometimes(
        share, randomness, lambda: PacketFate(duplicate_after_s=randomness.uniform(0, seconds))
    )


def reordered(share: float, seconds: float, randomness: Random) -> PacketRule:
    """Delay each frame with probability `share` by up to `seconds`, so that others overtake it."""
    return _sometimes(
        share,
        randomness,
        lambda: PacketFate(delay_s=randomness.uniform(0, seconds), overtaken=True),
    )


def _sometimes(share: float, randomness: Random, verdict: Callable[[], PacketFate]) -> PacketRule:
    return lambda packet: (
        verdict() if packet.kind is PacketKind.FRAME and randomness.random() < share else PASS
    )


def delayed(slow: Container[int], seconds: float) -> PacketRule:
    """Delay everything from and to the nodes in `slow`."""
    return lambda packet: (
        PacketFate(delay_s=seconds) if packet.source in slow or packet.target in slow else PASS
    )


def hold_until(time: float, nodes: Container[int]) -> PacketRule:
    """Hold everything from and to `nodes` until `time`."""

    return lambda packet: delayed(nodes, time - packet.now)(packet) if packet.now < time else PASS
