"""Draw a swarm of unlike members and its faults from a seed. Times are in seconds."""

import random
from dataclasses import dataclass, replace
from enum import StrEnum

RUN_S = 90  # The slowest member's own time in a planned run, and the length of any other run.
PATIENCE_S = 20.0
WORKLOAD_SEEDS = 3  # Few, so that many plans share a run without faults.
FAULT_START_S = (10, 40)
SETTLED_S = 50  # Until then, a member may be in its first ten rounds, which always pass.
FAULT_S = (3, 40)  # Some are shorter than the patience, and some are longer.
LONE_S = (20, 90)
AGGREGATION_MEMBERS = 3


class Data(StrEnum):
    """How the classes are divided among the members."""

    SIMILAR = "similar data"
    SKEWED = "skewed data"
    ODD = "one odd member"


class Run(StrEnum):
    """Who decides when members train."""

    PLANNED = "planned"
    OPEN_ENDED = "open-ended"
    DEVICES = "devices"  # They idle once they have converged.


class Kind(StrEnum):
    """What happens to a member."""

    STALL = "stalls"  # Its loop takes no steps, and its node runs on.
    CRASH = "crashes"
    OUTAGE = "is cut off"
    LOSS = "is lost"
    BAN = "is banned"
    # It starts for the first time, while all others are interrupted, and so begins a second run.
    SECOND_RUN = "starts a second run"
    # It starts once the others are idle, and has a steady stream of a few classes.
    STREAM = "streams"
    BROKEN_SENSOR = "gets bad data for good, and reboots,"  # At the fault's end.
    LONE_REBOOT = "reboots without peers"  # It trains on by itself until the fault's end.


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """Everything that determines a run without faults. `seed` draws the sizes and speeds too."""

    size: int
    data: Data
    run: Run
    seed: int
    # Member 0 is then the fastest, and all use SGD, because Adam's strides hardly depend on data.
    has_sensor: bool = False
    aggregates: bool = False  # From `AGGREGATION_MEMBERS` on.


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """One fault. `end` has no meaning after a loss or a ban."""

    kind: Kind
    member: int
    start: int
    end: int

    @property
    def is_final(self) -> bool:
        """True if the member's data is gone for good."""
        return self.kind in (Kind.LOSS, Kind.BAN, Kind.BROKEN_SENSOR)

    def __str__(self) -> str:
        end = "" if self.kind in (Kind.LOSS, Kind.BAN, Kind.STREAM) else f" to {self.end}"
        return f"{self.member} {self.kind} at {self.start}{end} s"


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """A workload and its faults, which hit different members."""

    workload: Workload
    faults: tuple[Fault, ...] = ()

    def __str__(self) -> str:
        workload = self.workload
        swarm = f"{workload.size} members, {workload.data}, {workload.run} ({workload.seed})"
        return "; ".join([swarm, *map(str, self.faults)])


def draw(seed: int) -> Plan:
    """Return the plan of a seed."""
    return _draw(seed, (Run.PLANNED, Run.PLANNED, Run.OPEN_ENDED, Run.OPEN_ENDED, Run.DEVICES))


def draw_with_aggregation(seed: int) -> Plan:
    """Like `draw`, for a run without plans, whose updates are added up in the network."""
    plan = _draw(seed, (Run.OPEN_ENDED, Run.OPEN_ENDED, Run.DEVICES))
    return replace(plan, workload=replace(plan.workload, aggregates=True))


def draw_with_lone_reboot(seed: int) -> Plan:
    """Return a run without plans, in which a member of a settled swarm reboots offline."""
    workload = _draw(seed, (Run.OPEN_ENDED, Run.DEVICES)).workload
    workload = replace(workload, has_sensor=False)
    rng = random.Random(f"reboot {seed}")
    start = SETTLED_S + rng.randrange(30)
    end = start + rng.randint(*LONE_S)
    fault = Fault(kind=Kind.LONE_REBOOT, member=rng.randrange(workload.size), start=start, end=end)
    return Plan(workload=workload, faults=(fault,))


def _draw(seed: int, runs: tuple[Run, ...]) -> Plan:
    rng = random.Random(seed)
    workload = Workload(
        size=rng.choice((3, 4)),
        data=rng.choice(list(Data)),
        run=rng.choice(runs),
        seed=rng.randrange(WORKLOAD_SEEDS),
    )
    last = workload.size - 1
    # A generator of its own keeps the other plans of the seeds in `test_campaign.py`.
    if workload.run is not Run.PLANNED and random.Random(f"sensor {seed}").random() < 1 / 3:
        start = SETTLED_S + rng.randrange(10)
        end = start + rng.randint(3, 15)
        fault = Fault(kind=Kind.BROKEN_SENSOR, member=0, start=start, end=end)
        devices = replace(workload, run=Run.OPEN_ENDED, has_sensor=True)
        return Plan(workload=devices, faults=(fault,))
    if workload.run is Run.DEVICES:
        stream = Fault(kind=Kind.STREAM, member=workload.size, start=RUN_S, end=RUN_S)
        return Plan(workload=workload, faults=(stream,))
    if rng.random() < 1 / 6:
        return Plan(workload=workload, faults=(_draw_fault(rng, Kind.SECOND_RUN, last),))

    faults = []
    for member in rng.sample(range(workload.size), rng.choice((1, 2))):
        kinds = [Kind.STALL, Kind.STALL, Kind.CRASH, Kind.OUTAGE]
        if member == last:
            kinds += [Kind.LOSS, Kind.BAN, Kind.BAN]
        faults.append(_draw_fault(rng, rng.choice(kinds), member))
    return Plan(workload=workload, faults=tuple(faults))


def _draw_fault(rng: random.Random, kind: Kind, member: int) -> Fault:
    start = rng.randint(*FAULT_START_S)
    return Fault(kind=kind, member=member, start=start, end=start + rng.randint(*FAULT_S))
