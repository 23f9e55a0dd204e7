"""Faults that only the fuzzer injects: unreliable links, pauses, torn writes and full disks.

Like the simulator's own faults, each kind has its own random generator and ends `heal_s` before the
run. The design follows Jepsen's nemesis and TigerBeetle's VOPR. Clogging is FoundationDB's
"swizzle": a random half of the nodes is blocked one by one, and released in another random order.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container
from dataclasses import dataclass, fields, replace
from functools import partial
from random import Random

from p2pnode.simulations.environment.rules import PASS, PacketFate, PacketKind, PacketRule
from p2pnode.simulations.faults.schedule import MINUTE_S, schedule
from p2pnode.simulations.scenarios.keys import Values, fraction, number
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation

SPIKE_S = 5.0  # Duration of a latency spike.
BANDWIDTH_INTERVAL_S = 10.0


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
    pause_per_minute: float = number(0.0, "How often each node's process is frozen.")
    pause_s: float = number(5.0, "For how long, on average.")
    crash_per_minute: float = number(0.0, "How often each node loses power during writes.")
    crash_s: float = number(5.0, "For how long, on average.", low=0.001)
    torn_share: float = fraction(0.2, "Fraction of crashes that corrupt the latest checkpoint.")
    disk_full_per_minute: float = number(0.0, "How often each node's disk is full.")
    disk_full_s: float = number(10.0, "For how long, on average.")
    slow_ms: float = number(0.0, "Additional latency of their frames.")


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


class Chaos:
    """Injects the faults of the `ChaosKeys` into a simulation."""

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
        schedule(scenario, randomness)  # In `regressions.toml`, the breaks follow these draws.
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
        node.freeze()
        self._world.at(until, node.thaw)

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
