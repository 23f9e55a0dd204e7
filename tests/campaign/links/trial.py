"""Run one plan, and check what the ledger promises.

A run has four phases: the faults, the time to catch up, a time in which all members must keep up
and contribute, and a pause in which they must agree. Bytes and accuracy are compared with the same
swarm without faults, after the same total training time.
"""

import math
from dataclasses import dataclass
from enum import StrEnum
from itertools import permutations

from tests.campaign.links.plan import Interval, Plan, Return
from tests.campaign.links.scaled_swarm import ROUND_S
from tests.campaign.links.workload import accuracy, make_swarm, reference_of
from tests.support.members import IN_STEP_UPDATES

CATCH_UP_DOWNLOADS = 2
RECONNECT_S = 15  # To redial, to confirm a conflict, and to finish a round.
WATCH_S = 75
SETTLE_S = 120
IN_STEP_MIN = 0.85
ARRIVED_MIN = 0.9
PUBLISHING_MIN = 0.5  # Of the rounds for which the steps and the slowest link have time.
ACCURACY_LOSS_MAX = 0.05
BYTES_FACTOR_MAX = 1.25


class Check(StrEnum):
    """A promise that a run can break."""

    CATCH_UP = "catch-up"
    IN_STEP = "in step"
    CONTRIBUTION = "contribution"
    AGREEMENT = "agreement"
    CHECKPOINTS = "checkpoints"
    BYTES = "bytes"
    QUALITY = "quality"


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The result of a run.

    Attributes:
        failures: A description of each broken promise.
        accuracy_change: That of the worst member, from the run without faults.
        bytes_factor: The traffic over that of the run without faults and the allowed checkpoints.
    """

    failures: dict[Check, str]
    accuracy_change: float
    bytes_factor: float


class Trial:
    """One run of a plan."""

    def __init__(self, plan: Plan) -> None:
        self.swarm = make_swarm(plan.workload, plan.parameters)
        self.plan = plan
        self._numbers = range(plan.workload.size)
        self._paused: set[int] = set()
        self._work_s = 0  # The members' training times, except for the laptop's time alone.
        self._joint_work_s = 0  # The part of it in which a member with all classes has trained.
        self._received = 0
        self._failures: dict[Check, str] = {}
        for number, rate in enumerate(plan.links):
            if rate < math.inf:
                self.swarm.set_link(number, rate)

    def run(self) -> Outcome:
        """Run all phases, whether or not an earlier phase has failed."""
        plan = self.plan
        self.swarm.start(*range(plan.last))
        self._run_to(max((absence.end for absence in plan.absences), default=0) + 1)
        self._catch_up()
        self._run_to(max((pause.end for pause in plan.pauses), default=0))
        self._watch()
        self._settle()
        self._check_checkpoints()
        return Outcome(
            accuracy_change=self._check_quality(),
            bytes_factor=self._check_bytes(),
            failures=self._failures,
        )

    def _run_to(self, end: float) -> None:
        while self.swarm.now < end:
            self._run_second()

    def _run_second(self) -> None:
        plan = self.plan
        swarm = self.swarm
        now = round(swarm.now)
        if now == plan.joins_at:
            swarm.start(plan.last)
        for outage in filter(None, (*plan.outages, plan.offline)):
            if now == outage.start:
                swarm.interrupt(outage.member, outage.end - now, is_silent=plan.are_outages_silent)

        running = {number for number in self._numbers if swarm[number].is_running}
        paused = {number for number in running if plan.is_paused(number, now)}
        swarm.pause(*paused - self._paused)
        swarm.pause(*self._paused - paused, is_paused=False)
        self._paused = paused

        working = running - paused
        if plan.offline is not None and plan.offline.covers(plan.last, now):
            working.discard(plan.last)
        self._work_s += len(working)
        if not plan.workload.has_laptop or working != {plan.last}:
            self._joint_work_s += len(working)
        swarm.run(1)

    def _is_in_step(self) -> bool:
        updates = self.swarm.updates
        return all(
            updates(author, at=author) - updates(author, at=reader) <= IN_STEP_UPDATES
            for author, reader in permutations(self._numbers, 2)
        )

    def _catch_up(self) -> None:
        allowed_s = CATCH_UP_DOWNLOADS * self.plan.download_s + RECONNECT_S
        deadline = self.swarm.now + allowed_s
        while not self._is_in_step():
            if self.swarm.now >= deadline:
                self._failures[Check.CATCH_UP] = f"not in step after {allowed_s:.0f} s"
                return
            self._run_second()

    def _watch(self) -> None:
        swarm = self.swarm
        rounds_before = [member.rounds for member in swarm.members]
        own_before = [swarm.updates(number, at=number) for number in self._numbers]
        in_step_s = 0
        for _ in range(WATCH_S):
            self._run_second()
            in_step_s += self._is_in_step()
        if in_step_s < IN_STEP_MIN * WATCH_S:
            self._failures[Check.IN_STEP] = f"for {in_step_s} of {WATCH_S} s"

        self._received = swarm.received.total()  # The reference has no refit at rest either.
        swarm.pause(*self._numbers)
        swarm.run(IN_STEP_UPDATES * ROUND_S)  # The last updates are still on their way.
        update_s = self.plan.download_s * swarm.code.update_bytes / swarm.checkpoint_bytes
        # An update goes up, and its acknowledgment comes down behind those of the peers.
        round_s = max(ROUND_S, len(self._numbers) * update_s)
        for author in set(self._numbers) - self._paused:
            published = swarm[author].rounds - rounds_before[author]
            everywhere = min(swarm.updates(author, at=reader) for reader in self._numbers)
            arrived = max(0, everywhere - own_before[author])
            if published < PUBLISHING_MIN * WATCH_S / round_s or arrived < ARRIVED_MIN * published:
                detail = f"{author} published {published} updates, and {arrived:.0f} arrived"
                self._failures[Check.CONTRIBUTION] = detail

    def _settle(self) -> None:
        for _ in range(SETTLE_S):
            digests = {self.swarm[each].model.learner.model.digest for each in self._numbers}
            if len(digests) == 1:
                return
            self.swarm.run(1)
        self._failures[Check.AGREEMENT] = f"the models differ after a pause of {SETTLE_S} s"

    def _justifies_checkpoint(self, absence: Interval) -> bool:
        """An outage may cost no more than the updates that the member has missed."""
        if absence not in self.plan.outages:
            return True
        code = self.swarm.code
        missed = self.plan.last * (absence.end - absence.start) / ROUND_S
        missed_bytes = missed * code.update_bytes
        return missed_bytes >= self.swarm.checkpoint_bytes

    def _allowed_checkpoints(self, number: int) -> int:
        absences = (each for each in self.plan.absences if each.member == number)
        return sum(map(self._justifies_checkpoint, absences))

    def _check_checkpoints(self) -> None:
        for member in self.swarm.members:
            adopted = member.status.adoptions
            allowed = self._allowed_checkpoints(member.number)
            if adopted > allowed:
                detail = f"{member.number} adopted {adopted} instead of {allowed}"
                self._failures[Check.CHECKPOINTS] = detail

    def _check_bytes(self) -> float:
        checkpoints = sum(map(self._allowed_checkpoints, self._numbers))
        expected = reference_of(self.plan.workload).after(self._work_s).received
        expected += checkpoints * self.swarm.checkpoint_bytes
        factor = self._received / expected
        if factor > BYTES_FACTOR_MAX:
            self._failures[Check.BYTES] = f"{factor:.2f} times as many as expected"
        return factor

    def _check_quality(self) -> float:
        expected = reference_of(self.plan.workload).after(self._joint_work_s).accuracy
        judged = set(self._numbers)
        # The laptop forgets the other classes, as it would alone, or is paused and keeps its model.
        laptop = self.swarm[self.plan.last].status
        is_kept = self.plan.on_return is Return.NOBODY and (
            laptop.keeps_model or laptop.on_probation
        )
        if self.plan.on_return is Return.LAPTOP or is_kept:
            judged.discard(self.plan.last)
        worst = min(accuracy(self.swarm[number]) for number in judged)
        if worst < expected - ACCURACY_LOSS_MAX:
            self._failures[Check.QUALITY] = f"accuracy {worst:.1%} instead of {expected:.1%}"
        return worst - expected
