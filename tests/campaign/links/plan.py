"""Draw a swarm and its faults from a seed. Times are in seconds since the start of the run."""

import math
import random
from dataclasses import dataclass, replace
from enum import StrEnum

from p2pnode.protocols.ledger.settings import SUM_BYTES
from tests.support.members import BYTES_PER_MBIT

MILLION = 1_000_000
PARAMETERS = (10 * MILLION, 300 * MILLION)
# The time that a checkpoint takes on the slowest link. On still slower links, the small model's
# signatures and control messages would decide the result.
DOWNLOAD_S = (4.0, 64.0)
OUTAGE_S = (3.0, 60.0)
MODEL_SEEDS = 2  # Few, so that many plans share a run without faults.


class Return(StrEnum):
    """Who trains once the laptop is back."""

    NOBODY = "nobody"
    LAPTOP = "only the laptop"
    EVERYBODY = "everybody"


@dataclass(frozen=True, slots=True, kw_only=True)
class Interval:
    """A time in which something applies to one member."""

    member: int
    start: int
    end: int

    def covers(self, member: int, now: float) -> bool:
        """Return True if it applies to this member at this time."""
        return member == self.member and self.start <= now < self.end

    def __str__(self) -> str:
        return f"{self.member} from {self.start} to {self.end} s"


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """Everything that determines a run without faults.

    Attributes:
        size: Number of members.
        has_laptop: True if the last member has only a few classes.
        seed: Chooses the initial weights and the order of the samples.
    """

    size: int
    has_laptop: bool
    seed: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """A workload and its faults.

    Attributes:
        parameters: The size of the model that is emulated.
        links: Each member's Mbit/s. The first is infinite, and the last is the lowest.
        joins_at: When the last member starts.
        outages: When a member's link is down.
        are_outages_silent: True if packets are held, and False if connections close.
        pauses: When a member does not train.
        offline: When the laptop trains alone.
        on_return: Who trains after that.
    """

    workload: Workload
    parameters: int
    links: tuple[float, ...]
    joins_at: int = 0
    outages: tuple[Interval, ...] = ()
    are_outages_silent: bool = False
    pauses: tuple[Interval, ...] = ()
    offline: Interval | None = None
    on_return: Return = Return.EVERYBODY

    @property
    def last(self) -> int:
        """The member with the slowest link."""
        return self.workload.size - 1

    @property
    def download_s(self) -> float:
        """The time that a checkpoint takes on the slowest link."""
        return SUM_BYTES * self.parameters / (self.links[-1] * BYTES_PER_MBIT)

    @property
    def absences(self) -> tuple[Interval, ...]:
        """All times in which a member cannot be reached."""
        late = Interval(member=self.last, start=0, end=self.joins_at) if self.joins_at else None
        return tuple(filter(None, (late, self.offline, *self.outages)))

    def is_paused(self, member: int, now: float) -> bool:
        """Return True if a member is not supposed to train."""
        if self.offline is not None and now >= self.offline.end:
            is_left_running = self.on_return is Return.LAPTOP and member == self.last
            return not (is_left_running or self.on_return is Return.EVERYBODY)
        return any(pause.covers(member, now) for pause in self.pauses)

    def __str__(self) -> str:
        rates = "/".join(f"{rate:.0f}" for rate in self.links)
        parts = [f"{self.parameters // MILLION} M at {rates} Mbit/s ({self.download_s:.0f} s)"]
        if self.joins_at:
            parts.append(f"{self.last} joins at {self.joins_at} s")
        kind = "silent" if self.are_outages_silent else "closed"
        parts += [f"{kind} {outage}" for outage in self.outages]
        parts += [f"paused {pause}" for pause in self.pauses]
        if self.offline is not None:
            parts.append(f"offline {self.offline}, then {self.on_return} trains")
        return "; ".join(parts)


def draw(seed: int) -> Plan:
    """Return the plan of a seed."""
    rng = random.Random(seed)
    has_laptop = rng.random() < 1 / 4
    size = rng.choice((3, 4) if has_laptop else (2, 3, 3, 4))
    workload = Workload(size=size, has_laptop=has_laptop, seed=rng.randrange(MODEL_SEEDS))
    parameters = round(_log_uniform(rng, *PARAMETERS))
    slowest = SUM_BYTES * parameters / _log_uniform(rng, *DOWNLOAD_S) / BYTES_PER_MBIT
    others = [slowest * rng.choice((2, 4, math.inf)) for _ in range(size - 2)]
    plan = Plan(workload=workload, parameters=parameters, links=(math.inf, *others, slowest))
    if has_laptop:
        return _with_laptop(plan, rng)
    for add_fault in (_with_late_join, _with_outages, _with_pause):
        if rng.random() < 3 / 5:
            plan = add_fault(plan, rng)
    return plan


def _log_uniform(rng: random.Random, low: float, high: float) -> float:
    return math.exp(rng.uniform(math.log(low), math.log(high)))


def _with_laptop(plan: Plan, rng: random.Random) -> Plan:
    """The others pause, and the laptop goes on until it has trained more than all of them."""
    paused_at = rng.randint(45, 75)
    returns_at = 90 + round(plan.last * paused_at * rng.uniform(1.0, 1.5))
    pauses = (Interval(member=each, start=paused_at, end=returns_at) for each in range(plan.last))
    offline = Interval(member=plan.last, start=rng.randint(1, 15), end=returns_at)
    return replace(plan, pauses=tuple(pauses), offline=offline, on_return=rng.choice(list(Return)))


def _with_late_join(plan: Plan, rng: random.Random) -> Plan:
    return replace(plan, joins_at=rng.randint(40, 90))


def _with_outages(plan: Plan, rng: random.Random) -> Plan:
    """One link fails once, or flaps with shorter outages."""
    member = rng.randint(1, plan.last)
    count = rng.randint(1, 3)
    shortest, longest = OUTAGE_S
    end = plan.joins_at if member == plan.last else 0
    outages = []
    for _ in range(count):
        start = end + rng.randint(10, 40)
        end = start + round(rng.uniform(shortest, longest / count))
        outages.append(Interval(member=member, start=start, end=end))
    return replace(plan, outages=tuple(outages), are_outages_silent=rng.random() < 1 / 2)


def _with_pause(plan: Plan, rng: random.Random) -> Plan:
    start = rng.randint(20, 90)
    pause = Interval(member=rng.randint(0, plan.last), start=start, end=start + rng.randint(10, 60))
    return replace(plan, pauses=(pause,))
