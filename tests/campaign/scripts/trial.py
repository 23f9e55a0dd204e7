"""Run one plan, and judge the files that its scripts have saved, and how they have exited.

The reference is the same run without faults. All members are in `min_members`, so no fault may cost
the run a member's steps. A member with a damaged file may refuse to start, with a `P2PNodeError`.
"""

import asyncio
import math
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import torch
from safetensors.torch import load, save_file

import p2pnode
from tests.campaign.members import trial as members_trial
from tests.campaign.members.plan import PATIENCE_S, RUN_S, Workload
from tests.campaign.members.trial import Check
from tests.campaign.members.workload import held_out, make_task, sites_of
from tests.campaign.scripts.damage import Damage, Hit
from tests.campaign.scripts.plan import Fault, Kind, Plan, Resuming
from tests.virtual.lab import Lab, Machine, Start, run_lab
from tests.virtual.stalls import StallWatch

EPOCHS = 5
RATE = 0.006
WRONG_RATE = 0.6
ACCURACY_LOSS_MAX = 0.03
COUNTED_STEPS_MIN = 0.95
SLOW_BYTES_PER_S = 2000.0
RUN_S_MAX = 10 * RUN_S
MODEL_FILE = "model.safetensors"
CHECKPOINT_FILE = "checkpoint.pt"
SAVE_S = 3  # If all lose power sooner after a member has left, they wait for it until `proceed`.


@dataclass(slots=True, kw_only=True)
class Incident:
    """The damage that a fault has done, and the error with which the next start has refused."""

    fault: Fault
    hit: Hit
    refusal: p2pnode.P2PNodeError | None = None

    def __str__(self) -> str:
        answer = "no refusal"
        if self.refusal is not None:
            answer = f"{self.refusal.headline} [{self.refusal.code}]"
        return f"{self.fault.member} {self.fault.kind}, {self.hit}: {answer}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome(members_trial.Outcome):
    """Also has an incident for each damaged file."""

    incidents: tuple[Incident, ...]


class Trial:
    """One run of a plan.

    Attributes:
        accuracy: Of the worst saved file, after `train`.
    """

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.accuracy = 0.0
        self._sites = list(sites_of(plan.workload))
        if plan.shares_gradients:
            steps = min(site.plan for site in self._sites if site.plan)
            self._sites = [
                replace(site, plan=steps, step_s=site.step_s * site.plan / steps)
                for site in self._sites
            ]
        self._kinds = {fault.kind for fault in plan.faults}
        self._rate = WRONG_RATE if Kind.CORRECTION in self._kinds else RATE
        self._skips = plan.resuming is Resuming.SKIP
        self._halved: set[int] = set()
        self._without_plan: set[int] = set()  # At their next start.
        self._leaves_at = {
            each.member: each.position for each in plan.faults if each.kind is Kind.LEAVES
        }
        self._failures: dict[Check, str] = {}
        self._steps = Counter[int]()
        self._replays: dict[int, tuple[float, int]] = {}  # Up to which step, and the own entries.
        self._validation_s: dict[int, float] = {}
        self._watch = StallWatch()
        self._incidents: list[Incident] = []
        self._refused: set[Start] = set()

    def run(self) -> Outcome:
        """Train, and apply all checks."""
        self.train()
        expected = reference_of(self.plan.workload, shares_gradients=self.plan.shares_gradients)
        if self._leaves_at:  # The model forgets that member.
            expected = self.accuracy
        if self.accuracy < expected - ACCURACY_LOSS_MAX:
            self._failures[Check.QUALITY] = f"accuracy {self.accuracy:.1%}, not {expected:.1%}"
        return Outcome(
            failures=self._failures,
            accuracy_change=self.accuracy - expected,
            incidents=tuple(self._incidents),
        )

    def train(self) -> Lab:
        """Run until all scripts have ended."""
        with tempfile.TemporaryDirectory() as directory:
            lab = run_lab(self._scenario, Path(directory), seed=self.plan.workload.seed)
            paths = [machine.directory / MODEL_FILE for machine in lab.machines]
            self._check_files({path.read_bytes() for path in paths if path.exists()})
        for machine in lab.machines:
            self._check_exit(machine)
        if lab.errors:
            self._failures[Check.ACCUSED] = f"a node logs: {lab.errors[0]}"
        if self._watch.stalls:
            self._failures[Check.STALL] = self._watch.stalls[0]
        return lab

    def _script(self, machine: Machine) -> p2pnode.Outcome:
        index = machine.index
        site = self._sites[index]
        torch.manual_seed(index)
        task = make_task(self.plan.workload, index)
        model = task.model
        inputs, labels = task.train_data
        optimizer = torch.optim.Adam(model.parameters(), self._rate, fused=True)
        resume_step = "run" if self._skips else 0
        checkpoint = machine.directory / CHECKPOINT_FILE
        if checkpoint.exists():
            resume_step, weights, state = torch.load(checkpoint, weights_only=True)
            model.load_state_dict(weights)
            optimizer.load_state_dict(state)

        batch_size = task.batch_size // (2 if index in self._halved else 1)
        epoch_steps = site.plan // EPOCHS
        if index in self._without_plan:
            self._without_plan.remove(index)
            self._try_without_plan(model, machine)
        with p2pnode.join(
            model,
            run=None if self._leaves_at else "study",
            steps=site.plan,
            min_members=self.plan.workload.size,
            patience_s=PATIENCE_S,
            resume_step=resume_step,
            samples=len(labels) if self.plan.shares_gradients else None,
            share_gradients=self.plan.shares_gradients,
            **machine.join_arguments,
        ) as swarm:
            self._watch_replay(index, swarm)
            for epoch in range(swarm.steps // epoch_steps, EPOCHS):
                for step in swarm.epoch(range(swarm.steps, (epoch + 1) * epoch_steps)):
                    factor = (1 + math.cos(math.pi * step / site.plan)) / 2
                    optimizer.param_groups[0]["lr"] = self._rate * factor
                    generator = torch.Generator().manual_seed(step)
                    batch = torch.randint(len(labels), (batch_size,), generator=generator)
                    loss = task.loss(model(inputs[batch]), labels[batch])
                    optimizer.zero_grad()
                    loss.backward()
                    self._steps[index] = step + 1
                    self._watch.work(site.step_s)
                    optimizer.step()
                    swarm.step(loss)
                    if step >= self._leaves_at.get(index, math.inf) * site.plan:
                        return swarm.close(wait=False)
                self._check_replay(index, swarm)
                self._watch.work(self._validation_s.pop(index, 1.0))
                swarm.mean(_accuracy(model, task.test_data))
                if self.plan.resuming is Resuming.CHECKPOINT:
                    torch.save(
                        (swarm.steps, model.state_dict(), optimizer.state_dict()), checkpoint
                    )
        save_file(model.state_dict(), machine.directory / MODEL_FILE)
        return swarm.outcome

    def _try_without_plan(self, model: torch.nn.Module, machine: Machine) -> None:
        try:
            p2pnode.join(model, run="study", steps=math.inf, **machine.join_arguments)
        except p2pnode.ConfigError as error:
            if error.subject != "steps":
                raise
        else:
            self._failures[Check.KIND] = f"{machine.name} has entered the run without a plan"

    # Faults

    async def _scenario(self, lab: Lab) -> None:
        await lab.start(self._script, members=self.plan.workload.size)
        try:
            async with asyncio.timeout(RUN_S_MAX):
                faults = (self._inflict(fault, lab) for fault in self.plan.faults)
                await asyncio.gather(self._watch.watch(lab), *faults)
                await lab.finish()
        except TimeoutError:
            lines = [each.latest.printed[-1:] for each in lab.machines if each.latest.is_running]
            self._failures[Check.END] = f"members still wait: {lines}"

    async def _inflict(self, fault: Fault, lab: Lab) -> None:
        machine = lab.machines[fault.member]
        step = fault.position * self._sites[fault.member].plan
        await lab.until(lambda: self._steps[fault.member] >= step)
        if fault.kind in (Kind.REQUEUE, Kind.LEAVES):
            await lab.until(lambda: not machine.latest.is_running)
        if fault.damage is not None:
            await self._restart_with_damage(fault, fault.damage, lab)
            return
        with self._watch.fault():
            await self._cause(fault, lab)

    async def _restart_with_damage(self, fault: Fault, damage: Damage, lab: Lab) -> None:
        """If the member refuses to start, restore the file. The next start must then succeed."""
        machine = lab.machines[fault.member]
        with self._watch.fault():
            machine.kill()
            incident = Incident(fault=fault, hit=damage.inflict(machine.directory / "node"))
            self._incidents.append(incident)
            await asyncio.sleep(fault.seconds)
            machine.start()
        start = machine.latest
        await lab.until(lambda: not start.is_running)
        if not isinstance(start.error, p2pnode.P2PNodeError):
            return
        if start.error.code is p2pnode.ErrorCode.NODE_START_FAILED:
            return  # The node has raised another exception, which is no refusal.
        incident.refusal = start.error
        self._refused.add(start)
        names_file = start.error.subject == str(incident.hit.path)
        if fault.kind is Kind.REQUEUE and not names_file:
            return  # Nobody waits for this member, and the others have the final model.
        with self._watch.fault():
            incident.hit.restore()
            machine.start()

    async def _cause(self, fault: Fault, lab: Lab) -> None:
        machine = lab.machines[fault.member]
        match fault.kind:
            case Kind.VALIDATION:
                self._validation_s[fault.member] = fault.seconds
            case Kind.REBOOT:
                await _reboot([machine], fault)
            case Kind.BLACKOUT:
                await _reboot(lab.machines, fault)
            case Kind.CORRECTION:
                await _reboot(lab.machines, fault, self._correct_rate)
            case Kind.OTHER_BATCH:
                await _reboot([machine], fault, self._halve_batches)
            case Kind.NEW_MACHINE:
                await _reboot([machine], fault, lambda each: shutil.rmtree(each.directory / "node"))
                await asyncio.sleep(PATIENCE_S - fault.seconds)  # Its predecessor is still awaited.
            case Kind.OUTAGE:
                await machine.cut_off(fault.seconds)
            case Kind.SLOW_LINK:
                usual = machine.uplink.bytes_per_s
                machine.uplink.bytes_per_s = SLOW_BYTES_PER_S
                await asyncio.sleep(fault.seconds)
                machine.uplink.bytes_per_s = usual
            case Kind.REQUEUE:
                machine.start()
            case Kind.OTHER_KIND:
                await _reboot([machine], fault, lambda each: self._without_plan.add(each.index))
            case Kind.LEAVES:
                others = [each for each in lab.machines if each is not machine]
                machine.start()  # It waits for partners in a new run.
                await asyncio.sleep(SAVE_S)
                await _reboot(others, fault)
                await lab.until(lambda: not any(each.latest.is_running for each in others))
                machine.kill()

    def _correct_rate(self, machine: Machine) -> None:
        self._rate = RATE
        self._skips = False
        (machine.directory / CHECKPOINT_FILE).unlink(missing_ok=True)

    def _halve_batches(self, machine: Machine) -> None:
        site = self._sites[machine.index]
        self._sites[machine.index] = replace(site, plan=2 * site.plan, step_s=site.step_s / 2)
        self._steps[machine.index] *= 2
        self._halved.add(machine.index)
        (machine.directory / CHECKPOINT_FILE).unlink(missing_ok=True)

    # Checks

    def _watch_replay(self, index: int, swarm: p2pnode.Swarm) -> None:
        published = self._steps[index] - (1 - COUNTED_STEPS_MIN) * self._sites[index].plan
        if self._kinds & {Kind.BLACKOUT, Kind.LEAVES}:  # Only the finished epochs survive.
            published -= self._sites[index].plan / EPOCHS
        may_start_over = self._kinds & {Kind.BLACKOUT, Kind.CORRECTION}
        if self._steps[index] and not (swarm.is_resumed or may_start_over):
            self._failures[Check.RESUMED] = f"member {index} has started over"
        self._replays.pop(index, None)
        if swarm.is_resumed and swarm.steps < published:
            self._replays[index] = published, swarm.status().ledger.own_steps

    def _check_replay(self, index: int, swarm: p2pnode.Swarm) -> None:
        published, entries = self._replays.get(index, (0, 0))
        if swarm.steps < published and swarm.status().ledger.own_steps > entries:
            self._failures[Check.RESUMED] = f"member {index} publishes steps that it repeats"

    def _check_files(self, files: set[bytes]) -> None:
        workload = self.plan.workload
        if len(files) > 1:
            self._failures[Check.IDENTICAL] = f"there are {len(files)} final models"
        model = make_task(workload, 0).model
        scores = []
        for file in files:
            model.load_state_dict(load(file))
            scores.append(_accuracy(model, held_out(workload, tuple(range(workload.size)))))
        self.accuracy = min(scores, default=0.0)

    def _check_exit(self, machine: Machine) -> None:
        for start in machine.starts:
            if start.error is not None and not start.is_killed and start not in self._refused:
                self._failures[Check.END] = f"{machine.name} has failed: {start.error!r}"
            counted = Counter[str]()  # A machine and its successor have one name.
            for member in start.result.members if start.result else ():
                counted[member.name] += member.steps / member.plan
            for index in self._leaves_at:
                counted.pop(f"member{index}", None)
            if (
                machine.index not in self._leaves_at
                and min(counted.values(), default=1) < COUNTED_STEPS_MIN
            ):
                self._failures[Check.RESUMED] = f"{machine.name} ends with {start.result}"
        is_healthy = all(fault.kind is Kind.VALIDATION for fault in self.plan.faults)
        for line in machine.latest.printed:
            if is_healthy and "warning" in line and "invitation" not in line:
                self._failures[Check.ACCUSED] = f"{machine.name} prints: {line}"


async def _reboot(
    machines: Sequence[Machine], fault: Fault, edit: Callable[[Machine], None] = lambda each: None
) -> None:
    """Machines return one after the other, unless another fault has started them already."""
    for machine in machines:
        machine.kill()
        edit(machine)
    for machine in reversed(machines):
        await asyncio.sleep(fault.seconds / len(machines))
        if machine.latest.is_killed or not machine.latest.is_running:
            machine.start()


@torch.no_grad()
def _accuracy(model: torch.nn.Module, data: tuple[torch.Tensor, torch.Tensor]) -> float:
    inputs, labels = data
    return float((model(inputs).argmax(1) == labels).float().mean())


@cache
def reference_of(workload: Workload, *, shares_gradients: bool = False) -> float:
    """Return the accuracy of the run without faults."""
    trial = Trial(Plan(workload=workload, shares_gradients=shares_gradients))
    trial.train()
    return trial.accuracy
