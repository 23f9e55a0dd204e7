"""Draw a study's scripts and their faults from a seed. Times are in seconds."""

import random
from dataclasses import dataclass, replace
from enum import StrEnum

from tests.campaign.members.plan import WORKLOAD_SEEDS, Data, Run, Workload
from tests.campaign.scripts.damage import Damage

FAULT_S = (3, 60)  # Some are shorter than the patience, and some are longer.


class Resuming(StrEnum):
    """What a script does after a restart."""

    REPLAY = "replays its steps"
    CHECKPOINT = "loads its own checkpoint"
    SKIP = "skips to the run's step"


class Kind(StrEnum):
    """What happens to a member."""

    VALIDATION = "validates"
    REBOOT = "reboots"
    OUTAGE = "is cut off"
    SLOW_LINK = "has a slow link"
    REQUEUE = "is requeued"  # It starts again after the run has ended.
    BLACKOUT = "reboots, like all others,"
    CORRECTION = "stops all, who correct a rate that was far too high,"
    OTHER_BATCH = "reboots, and halves its batches,"
    NEW_MACHINE = "loses its node's directory"
    OTHER_KIND = "reboots, and first returns without a plan,"
    LEAVES = "leaves an unnamed run and starts again, before all others reboot,"


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """A fault that begins when `member` has taken this fraction of its plan.

    A reboot or a requeue may come with `damage`, which happens while the member is down.
    """

    kind: Kind
    member: int
    position: float = 1.0
    seconds: int = 0
    damage: Damage | None = None

    def __str__(self) -> str:
        time = "" if self.kind is Kind.REQUEUE else f" at {self.position:.0%} for {self.seconds} s"
        damage = "" if self.damage is None else " with a damaged file"
        return f"{self.member} {self.kind}{time}{damage}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """A workload and its faults, which hit different members."""

    workload: Workload
    resuming: Resuming = Resuming.REPLAY
    faults: tuple[Fault, ...] = ()
    shares_gradients: bool = False

    def __str__(self) -> str:
        workload = self.workload
        swarm = f"{workload.size} members, {workload.data} ({workload.seed}), each {self.resuming}"
        if self.shares_gradients:
            swarm += " and shares gradients"
        return "; ".join([swarm, *map(str, self.faults)])


def draw(seed: int) -> Plan:
    """Return the plan of a seed."""
    rng = random.Random(seed)
    workload = Workload(
        size=rng.choice((3, 4)),
        data=rng.choice(list(Data)),
        run=Run.PLANNED,
        seed=rng.randrange(WORKLOAD_SEEDS),
    )
    faults = tuple(
        Fault(
            kind=rng.choice([*Kind, Kind.REBOOT, Kind.REBOOT]),
            member=member,
            position=min(1.0, rng.randint(1, 115) / 100),  # The last step is the most delicate.
            seconds=rng.randint(*FAULT_S),
        )
        for member in rng.sample(range(workload.size), rng.choice((1, 2)))
    )
    resuming = rng.choice(list(Resuming))
    if any(fault.kind is Kind.NEW_MACHINE for fault in faults):
        resuming = Resuming.CHECKPOINT
    faults = _made_possible(faults)
    if faults[0].kind is Kind.LEAVES:  # A checkpoint would identify the run.
        resuming = Resuming.SKIP
    return Plan(workload=workload, resuming=resuming, faults=faults)


def draw_with_gradients(seed: int) -> Plan:
    """Like `draw`, with `share_gradients`. A member can then not change its plan."""
    plan = draw(seed)
    faults = (
        replace(fault, kind=Kind.REBOOT) if fault.kind is Kind.OTHER_BATCH else fault
        for fault in plan.faults
    )
    return replace(plan, faults=tuple(faults), shares_gradients=True)


def draw_with_damage(seed: int) -> Plan:
    """Return a plan in which two members reboot and one is requeued, each with a damaged file.

    Consecutive seeds take the kinds of files in turn, so a few dozen hit all of them.
    """
    rng = random.Random(seed)
    workload = Workload(size=3, data=rng.choice(list(Data)), run=Run.PLANNED, seed=0)
    requeued, *rebooted = rng.sample(range(workload.size), workload.size)
    faults = [
        Fault(
            kind=Kind.REBOOT,
            member=member,
            position=min(1.0, rng.randint(10, 115) / 100),
            seconds=rng.randint(*FAULT_S),
            damage=Damage(turn=turn, seed=rng.getrandbits(32)),
        )
        for turn, member in enumerate(rebooted, start=len(rebooted) * seed)
    ]
    damage = Damage(turn=seed, seed=rng.getrandbits(32))
    faults.append(Fault(kind=Kind.REQUEUE, member=requeued, damage=damage))
    return Plan(workload=workload, resuming=rng.choice(list(Resuming)), faults=tuple(faults))


def _made_possible(faults: tuple[Fault, ...]) -> tuple[Fault, ...]:
    """Keep to what needs no person, such as one who serves the final model or passes on keys."""
    for fault in faults:
        if fault.kind in (Kind.CORRECTION, Kind.NEW_MACHINE, Kind.OTHER_KIND, Kind.LEAVES):
            position = min(0.7 if fault.kind is Kind.LEAVES else 0.9, max(0.3, fault.position))
            return (replace(fault, member=max(1, fault.member), position=position),)
    return faults
