"""Run one plan, and judge the worst member's final model on everyone's data.

The reference is the same run without faults. Both are scored without the data that is gone for
good. An open-ended run goes on for as long as its faults have lasted.
"""

from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cache

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.phases import Phase
from p2pnode.protocols.membership.run_choice import Follow, choose_run
from p2pnode.protocols.membership.visits import Visitor
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import RUN_BYTES, RunNotice, RunStage
from tests.campaign.members.plan import PATIENCE_S, RUN_S, Fault, Kind, Plan, Run, Workload
from tests.campaign.members.swarm import MemberSwarm
from tests.campaign.members.workload import held_out
from tests.support.core import identity

ACCURACY_LOSS_MAX = 0.05
SERVED_LOSS_MAX = 0.02  # At any time after a reboot.
SERVED_EVERY_S = 2
END_S_MAX = 3 * RUN_S  # Beyond the faults, and the patience for each.
SETTLE_S = 10
STREAM_S = 60  # Then the streaming device must have converged, and the others have recovered.
WATCH_S = 180
BUSY_SHARE_MAX = 0.1
FIRST_RUN = b"1" * RUN_BYTES
SECOND_RUN = b"2" * RUN_BYTES
ACCUSATIONS = (
    ReportKind.PEER_FAULT,
    ReportKind.CHECKPOINT_REJECTED,
    ReportKind.ROLLED_BACK,
    ReportKind.DIVERGED,
)


class Check(StrEnum):
    """A promise that a run can break."""

    QUALITY = "quality"
    END = "end"
    IDENTICAL = "identical"
    ACCUSED = "accused"
    RESUMED = "resumed"
    RESTS = "rests"
    STALL = "stall"
    KIND = "kind"
    BAD_DATA = "bad data"
    SERVED = "served"


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """Each broken promise, and the worst member's accuracy relative to the reference."""

    failures: dict[Check, str]
    accuracy_change: float


class Trial:
    """One run of a plan."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.swarm = MemberSwarm(plan.workload)
        gone = {fault.member for fault in plan.faults if fault.is_final}
        self._judged = tuple(sorted(set(range(plan.workload.size)) - gone))
        self._failures: dict[Check, str] = {}
        self._accuracy_at_reboot: float | None = None

    def run(self) -> Outcome:
        """Train, and apply all checks."""
        self.train()
        reference = reference_of(self.plan.workload)
        expected = reference.worst_accuracy(self._judged)
        worst = self.worst_accuracy(self._judged)
        if worst < expected - ACCURACY_LOSS_MAX:
            self._failures[Check.QUALITY] = f"accuracy {worst:.1%} instead of {expected:.1%}"
        self._check_accusations()
        for number in self.swarm.broken:
            if not self.swarm[number].model.learner.rounds.limit.strides.consecutive_drops:
                self._failures[Check.BAD_DATA] = f"{number} publishes from a broken sensor"
        return Outcome(failures=self._failures, accuracy_change=worst - expected)

    def train(self) -> None:
        """Run until the members hold their final models."""
        plan = self.plan
        late = {fault.member for fault in plan.faults if fault.kind is Kind.SECOND_RUN}
        first = [number for number in range(plan.workload.size) if number not in late]
        lost = {fault.member for fault in plan.faults if fault.is_final}
        self.swarm.min_members = max(1, len(set(first) - lost))
        self.swarm.start(*first)
        faults_s = sum(fault.end - fault.start for fault in plan.faults if not fault.is_final)
        match plan.workload.run:
            case Run.PLANNED:
                self._finish_plans(END_S_MAX + faults_s + len(plan.faults) * PATIENCE_S)
            case Run.OPEN_ENDED:
                self._run_to(RUN_S + faults_s)
                for member in self.swarm.running:
                    self.swarm.post(member.number, ev.Pause(True, ev.PauseReason.WAITING))
                self._run_to(self.swarm.now + SETTLE_S)
            case Run.DEVICES:
                self._run_to(RUN_S + faults_s)
                for fault in plan.faults:
                    if fault.kind is Kind.STREAM:
                        self._watch_stream(fault.member)

    def worst_accuracy(self, members: tuple[int, ...]) -> float:
        """Return the lowest accuracy that one of these members serves, on the data of all."""
        data = held_out(self.plan.workload, members)
        return min(self.swarm[number].score(data) for number in members)

    # Faults

    def _run_to(self, end: float) -> None:
        while self.swarm.now < end:
            self._run_second()

    def _run_second(self) -> None:
        now = round(self.swarm.now)
        for fault in self.plan.faults:
            if now == fault.start:
                self._begin(fault)
            elif now == fault.end:
                self._end(fault)
            elif now > fault.start and fault.kind is Kind.BAN:
                self._ban(fault.member)
        self.swarm.run_second()
        self._check_absences()
        if not now % SERVED_EVERY_S:
            self._check_served()

    def _begin(self, fault: Fault) -> None:
        swarm = self.swarm
        match fault.kind:
            case Kind.STALL:
                swarm.stalled.add(fault.member)
            case Kind.CRASH | Kind.LOSS:
                swarm.crash(fault.member)
            case Kind.OUTAGE:
                swarm.interrupt(fault.member, fault.end - fault.start, is_silent=True)
            case Kind.SECOND_RUN:
                swarm.crash(*range(fault.member))
            case Kind.STREAM:
                swarm.streaming.add(fault.member)
                swarm.start(fault.member)
            case Kind.BROKEN_SENSOR:
                swarm.break_sensor(fault.member)
            case Kind.LONE_REBOOT:
                self._accuracy_at_reboot = self.worst_accuracy(self._judged)
                swarm.crash(fault.member)
                swarm.partition([fault.member])
                swarm.streaming.add(fault.member)
                swarm.start(fault.member)

    def _end(self, fault: Fault) -> None:
        match fault.kind:
            case Kind.STALL:
                self.swarm.stalled.remove(fault.member)
            case Kind.CRASH:
                self.swarm.start(fault.member)
            case Kind.SECOND_RUN:
                self._return_to(newcomer=fault.member)
            case Kind.BROKEN_SENSOR:
                self.swarm.crash(fault.member)
                self.swarm.start(fault.member)
            case Kind.LONE_REBOOT:
                self.swarm.heal()

    def _ban(self, number: int) -> None:
        """The creator bans a member as soon as it runs. That member goes on training."""
        if self.swarm[0].is_running:
            self.swarm.post(0, ev.BanPeer(identity(number).peer, b"next key"))

    def _return_to(self, *, newcomer: int) -> None:
        """Restart the interrupted members. The newcomer then restarts too, as its alert advises.

        Its own run has no links to theirs, so only its notice needs to exist.
        """
        swarm = self.swarm
        roster = [identity(number).peer for number in range(newcomer + 1)]
        interrupted = RunNotice(RunStage.CHOOSING, run=FIRST_RUN, is_shared=True)
        notices = dict.fromkeys(roster, interrupted)
        notices[roster[newcomer]] = RunNotice(RunStage.TRAINING, run=SECOND_RUN)
        for number, peer in enumerate(roster[:newcomer]):
            notices[peer] = RunNotice(RunStage.TRAINING, run=_choose(peer, notices))
            if notices[peer].run != FIRST_RUN:
                self._failures[Check.RESUMED] = f"{number} has abandoned its run"
                swarm.forget_run(number)
        notices[roster[newcomer]] = replace(interrupted, run=SECOND_RUN, is_shared=False)
        if _choose(roster[newcomer], notices) != notices[roster[0]].run:
            self._failures[Check.RESUMED] = "the newcomer stays in its own run"
        swarm.start(*range(newcomer + 1))

    # Checks

    def _finish_plans(self, deadline: float) -> None:
        swarm = self.swarm
        members = [swarm[number] for number in self._judged]
        faults_end = max((fault.end for fault in self.plan.faults), default=0)
        self._run_to(faults_end + 1)
        while not all(swarm.progress(member).pace.phase is Phase.OVER for member in members):
            if swarm.now > deadline:
                self._failures[Check.END] = f"members still wait after {deadline:.0f} s"
                return
            self._run_second()
        swarm.run(1)  # The last entries are applied.
        models = {
            b"".join(value.numpy().tobytes() for value in member.model.state().values())
            for member in members
        }
        if len(models) > 1:
            self._failures[Check.IDENTICAL] = f"there are {len(models)} final models"

    def _watch_stream(self, number: int) -> None:
        self._run_to(self.swarm.now + STREAM_S)
        before_s = self.swarm.busy_s(number)
        self._run_to(self.swarm.now + WATCH_S)
        share = (self.swarm.busy_s(number) - before_s) / WATCH_S
        if share > BUSY_SHARE_MAX:
            self._failures[Check.RESTS] = f"the streaming device trains {share:.0%} of the time"

    def _check_served(self) -> None:
        if (before := self._accuracy_at_reboot) is None or Check.SERVED in self._failures:
            return
        if (worst := self.worst_accuracy(self._judged)) < before - SERVED_LOSS_MAX:
            detail = f"{worst:.1%} at {self.swarm.now:.0f} s, and {before:.1%} before the reboot"
            self._failures[Check.SERVED] = detail

    def _check_absences(self) -> None:
        """A member without a fault may be called absent only by a member that is cut off."""
        faults = self.plan.faults
        if self.plan.workload.run is not Run.PLANNED:
            return
        faulty = {fault.member for fault in faults}
        cut_off = {fault.member for fault in faults if fault.kind in (Kind.OUTAGE, Kind.BAN)}
        for member in self.swarm.running:
            if member.number in cut_off:
                continue
            for other in self.swarm.progress(member).members:
                if other.is_absent and other.is_stepping and int(other.name) not in faulty:
                    self._failures[Check.ACCUSED] = f"{member.number} calls {other.name} absent"

    def _check_accusations(self) -> None:
        banned = {identity(fault.member).peer for fault in self.plan.faults if fault.is_final}
        for member in (self.swarm[number] for number in (*self._judged, *self.swarm.streaming)):
            if member.has_dropped_round:
                self._failures[Check.ACCUSED] = f"{member.number} has dropped a round"
            for report in member.reports:
                if report.kind in ACCUSATIONS and not banned & {report.peer, *report.authors}:
                    self._failures[Check.ACCUSED] = f"{member.number} reports: {report.text}"


def _choose(me: PeerId, notices: dict[PeerId, RunNotice]) -> bytes:
    """Return the run that a member enters."""
    visitors = {peer: Visitor(peer=peer, notice=notice) for peer, notice in notices.items()}
    choice = choose_run(visitors.pop(me), list(visitors.values()), list(notices))
    return choice.leader.notice.run if isinstance(choice, Follow) else notices[me].run


@cache
def reference_of(workload: Workload) -> Trial:
    """Return the finished run without faults."""
    trial = Trial(Plan(workload=workload))
    trial.train()
    return trial
