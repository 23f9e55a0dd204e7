"""Real cores and learners in virtual time, with plans, speeds, stalls and idle devices."""

from dataclasses import replace
from functools import partial

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import StepsTaken, TakeSteps
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.resting.bursts import BurstSchedule, Reading
from p2pnode.protocols.rounds.planned.mode import ProgressSettings
from p2pnode.protocols.rounds.planned.status import ProgressStatus
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.simulations.environment.disk import SimulatedDisk
from p2pnode.simulations.training.ledger_jobs import SimulatedLedgerJobs
from p2pnode.tasks.evaluation import evaluate_module
from p2pnode.tasks.samples import Samples
from tests.campaign.members.plan import AGGREGATION_MEMBERS, PATIENCE_S, Run, Workload
from tests.campaign.members.workload import VALIDATION_SAMPLES, make_task, sites_of
from tests.support.members import CPU, Member
from tests.support.swarm import Swarm

SAVE_S = 10
BROKEN_GAIN = -30.0
DEVICE_SPEEDUP = 8  # So that a few bursts fit into a run.


class _SiteMember(Member):
    def make_core(self) -> Core:
        swarm = self.swarm
        number = self.number
        progress = ProgressSettings(
            name=str(number),
            plan=swarm.sites[number].plan if swarm.run_kind is Run.PLANNED else 0,
            patience_s=PATIENCE_S,
            min_members=swarm.min_members,
        )
        return super().make_core(progress, steps=swarm.earlier_steps[number], limits=swarm.limits)

    def make_jobs(self) -> tuple[SimulatedLedgerJobs, LedgerSettings]:
        swarm = self.swarm
        number = self.number
        model, settings = self.make_model()
        model.local.steps = swarm.earlier_steps[number]
        if number in swarm.broken:
            self.task.train_data[0].mul_(BROKEN_GAIN)
        train = model.train

        def unless_stalled(job: TakeSteps) -> StepsTaken:
            return model.learner.rounds.report(job) if number in swarm.stalled else train(job)

        def duration_s(steps: int) -> float:
            return 1.0 if number in swarm.stalled else steps * swarm.step_s(number)

        model.train = unless_stalled  # type: ignore[method-assign]
        return SimulatedLedgerJobs(self, model, self.disk, duration_s), settings


class MemberSwarm(Swarm):
    """Advance it only with `run_second`.

    Attributes:
        min_members: The quorum.
        stalled: The members whose loops take no steps.
        streaming: The devices that always have new samples.
        broken: The members whose sensor is broken.
    """

    def __init__(self, workload: Workload) -> None:
        task_of = partial(make_task, workload)
        super().__init__(_SiteMember(task_of, seed=workload.seed) for _ in range(workload.size + 1))
        self.limits = LAPTOP
        if workload.aggregates:
            self.limits = replace(LAPTOP, aggregation_members_min=AGGREGATION_MEMBERS)
        self.min_members = workload.size
        self.stalled: set[int] = set()
        self.streaming: set[int] = set()
        self.broken: set[int] = set()
        self.run_kind = workload.run
        self.sites = sites_of(workload)
        self.earlier_steps = [0] * len(self.members)
        self._bursts = [BurstSchedule() for _ in self.members]

    def progress(self, member: Member) -> ProgressStatus:
        status = member.core.status(self.now).of(ProgressStatus)
        assert status is not None
        return status

    def busy_s(self, number: int) -> float:
        """Return how long a member has trained since it started."""
        return self[number].model.local.steps * self.step_s(number)

    def crash(self, *numbers: int) -> None:
        for number in numbers:
            self.earlier_steps[number] = self[number].model.local.steps
        self.stop(*numbers)

    def break_sensor(self, number: int) -> None:
        self.broken.add(number)
        self[number].task.train_data[0].mul_(BROKEN_GAIN)

    def forget_run(self, number: int) -> None:
        """Make a stopped member start as in a run that is new to it."""
        self[number].disk = SimulatedDisk()
        self.earlier_steps[number] = 0

    def run_second(self) -> None:
        for member in self.running:
            if not round(self.now) % SAVE_S:
                self.post(member.number, ev.SaveRequested())
            if self.run_kind is Run.DEVICES:
                self._schedule_bursts(member)
        self.run(1)

    def _schedule_bursts(self, member: Member) -> None:
        number = member.number
        bursts = self._bursts[number]
        if number in self.streaming and bursts.wants_samples(self.now):
            bursts.start()
        if bursts.is_training or number in self.streaming:
            task = member.task
            with member.model.host.holding(member.model.learner.shared_weights()):
                loss, _ = evaluate_module(task, task.model, Samples(task.test_data, CPU))
            reading = Reading(
                loss=loss,
                samples=VALIDATION_SAMPLES,
                steps=member.model.local.steps,
                members=len(self.running),
            )
            bursts.record(reading, self.now)
        activity = ev.Activity.TRAINING if bursts.is_training else ev.Activity.SATISFIED
        self.post(number, ev.ActivityChanged(activity))
        self.post(number, ev.Pause(not bursts.is_training, ev.PauseReason.IDLE, is_serving=True))

    def step_s(self, number: int) -> float:
        return self.sites[number].step_s / (DEVICE_SPEEDUP if self.run_kind is Run.DEVICES else 1)
