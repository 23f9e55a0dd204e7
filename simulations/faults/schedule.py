"""Draw the times of faults before a run, so that the number of identities is known in advance."""

import math
from dataclasses import dataclass
from enum import Enum
from random import Random

from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.keys import OFF_S_MIN
from p2pnode.simulations.scenarios.scenario import Scenario


def nights(scenario: Scenario, randomness: Random, until: float) -> list[tuple[float, float]]:
    """Return one node's offline periods up to `until`, as sorted (start, end) pairs.

    Every node starts online.
    """
    if scenario.on_share == 1:
        return []
    spans = []
    morning = scenario.start_s
    off_s = scenario.on_s * (1 - scenario.on_share) / scenario.on_share
    while morning < until:
        evening = morning + randomness.expovariate(1 / scenario.on_s)
        morning = evening + max(OFF_S_MIN, randomness.expovariate(1 / off_s))
        spans.append((evening, min(morning, until)))
    return [(start, end) for start, end in spans if end - start >= OFF_S_MIN]


MINUTE_S = 60.0


class FaultKind(Enum):
    LEAVE = "leave"  # A node shuts down gracefully.
    VANISH = "vanish"  # A node loses power.
    JOIN = "join"  # A new node starts.
    DISASTER = "disaster"  # Many nodes lose power at once, permanently.


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """A fault whose victim will be drawn from the nodes that are up.

    Attributes:
        at: Virtual time of the fault.
        kind: What happens.
        returns_at: When the victim restarts from its disk, or infinity if it never does.
    """

    at: float
    kind: FaultKind
    returns_at: float = math.inf


def schedule(scenario: Scenario, randomness: Random) -> list[ScheduledFault]:
    """Draw the churn, absences and disasters of a run, sorted by time.

    Each virtual minute gets its quota of leaves and joins, at random times within it.
    """
    until = scenario.seconds - scenario.heal_s
    faults: list[ScheduledFault] = []
    owed_leave = 0.0
    owed_join = 0.0
    for minute in range(math.ceil(until / MINUTE_S)):
        owed_leave += scenario.leave_per_minute * scenario.nodes
        owed_join += scenario.join_per_minute * scenario.nodes
        for _ in range(int(owed_leave)):
            kind = draw_departure(scenario, randomness)
            at = (minute + randomness.random()) * MINUTE_S
            returns_at = math.inf
            # Before faults end, so that all have the same time to recover.
            if kind is FaultKind.VANISH and scenario.return_s:
                returns_at = min(at + scenario.return_s * randomness.uniform(0.5, 1.5), until)
            faults.append(ScheduledFault(at, kind, returns_at))
        faults.extend(
            ScheduledFault((minute + randomness.random()) * MINUTE_S, FaultKind.JOIN)
            for _ in range(int(owed_join))
        )
        owed_leave = owed_leave % 1
        owed_join = owed_join % 1
    faults.extend(
        ScheduledFault(
            scenario.gone_s + number // scenario.gone_per_minute * MINUTE_S, FaultKind.VANISH
        )
        for number in range(round(scenario.gone * scenario.nodes))
    )
    returns_at = min(scenario.absent_s + scenario.absent_for_s, until)
    if returns_at - scenario.absent_s >= OFF_S_MIN:
        faults.extend(
            ScheduledFault(scenario.absent_s, draw_departure(scenario, randomness), returns_at)
            for _ in range(round(scenario.absent * scenario.nodes))
        )
    if scenario.loss_fraction:
        faults.append(ScheduledFault(scenario.disaster_s, FaultKind.DISASTER))
    return sorted((fault for fault in faults if fault.at < until), key=lambda fault: fault.at)


def draw_departure(scenario: Scenario, randomness: Random) -> FaultKind:
    """Draw whether a node loses power or shuts down."""
    return FaultKind.VANISH if randomness.random() < scenario.crash_share else FaultKind.LEAVE


def partition_order(world: World, identities: int) -> list[int]:
    """Return all nodes in the random order by which this run's partition divides them."""
    order = list(range(identities))
    world.randomness("halves").shuffle(order)
    return order
