"""Planned scripts with slow links, data caps and restarts, in virtual time."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import save
from torch import nn

import p2pnode
from p2pnode.learning.files import stash
from p2pnode.loop.link.planned import PlannedRun
from p2pnode.loop.sessions.session import LoopSession
from p2pnode.status.alerts import AlertCode
from tests.virtual.lab import Lab, Machine, run_lab
from tests.virtual.stalls import STALL_S_MAX, StallWatch

pytestmark = pytest.mark.long


@dataclass(kw_only=True)
class Study:
    """A noisy regression at a constant rate.

    Attributes:
        plan: By default, the steps of all epochs.
        update_factor: See `Uplink`.
        slow_bytes_per_s: The first member's uplink, if it differs.
        restarts_at: The step at which the last member is killed, and started again.
        files: What the members hold after each epoch.
    """

    epoch_steps: int
    epochs: int = 1
    plan: int = 0
    members: int = 2
    width: int = 32
    step_s: float = 0.2
    update_factor: float = 1.0
    slow_bytes_per_s: float = 0.0
    restarts_at: int = 0
    config: dict[str, str] = field(default_factory=dict)
    after_epoch: Callable[[nn.Module], object] = lambda model: None
    before_step: Callable[[nn.Module, p2pnode.Swarm], object] = lambda model, swarm: None
    files: dict[int, set[bytes]] = field(default_factory=lambda: defaultdict(set))
    steps: int = 0
    watch: StallWatch = field(default_factory=StallWatch)

    def script(self, machine: Machine) -> p2pnode.Outcome:
        model = nn.Sequential(nn.Linear(8, self.width), nn.Tanh(), nn.Linear(self.width, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.6 / self.width)
        arguments = machine.join_arguments
        arguments["config"] |= self.config
        machine.uplink.update_factor = self.update_factor
        if self.slow_bytes_per_s and not machine.index:
            machine.uplink.bytes_per_s = self.slow_bytes_per_s
        plan = self.plan or self.epochs * self.epoch_steps
        with p2pnode.join(
            model, steps=plan, min_members=self.members, resume_step="run", **arguments
        ) as swarm:
            for epoch in range(self.epochs):
                for _ in swarm.epoch(range(swarm.steps, (epoch + 1) * self.epoch_steps)):
                    self.before_step(model, swarm)
                    inputs = torch.randn(16, 8)
                    targets = inputs[:, :1].sin() + torch.randn(16, 1) / 2
                    loss = nn.functional.mse_loss(model(inputs), targets)
                    optimizer.zero_grad()
                    loss.backward()
                    optimizer.step()
                    self.watch.work(self.step_s)
                    swarm.step(loss)
                    self.steps = swarm.steps
                self.files[epoch].add(save(model.state_dict()))
                assert swarm.mean(1.0) == 1
                self.after_epoch(model)
        return swarm.outcome

    def run(self, directory: Path, *, seconds: float = 100.0) -> list[Machine]:
        """Assert that all members end in time, with the same files and without a warning."""

        async def scenario(lab: Lab) -> None:
            *_, last = await lab.start(self.script, members=self.members)
            if self.restarts_at:
                await lab.until(lambda: self.steps >= self.restarts_at)
                last.kill()
                last.start()
            await asyncio.gather(self.watch.watch(lab), lab.finish(seconds))

        torch.manual_seed(0)
        machines = run_lab(scenario, directory).machines
        assert [machine.latest.error for machine in machines] == [None] * self.members
        assert [len(files) for files in self.files.values()] == [1] * self.epochs
        assert not [line for line in printed(machines) if "warning" in line]
        return machines


def printed(machines: list[Machine]) -> list[str]:
    return [line for each in machines for line in each.latest.printed if "invitation" not in line]


def test_a_lone_member_does_not_miss_the_end_of_its_own_run(tmp_path: Path) -> None:
    Study(members=1, epoch_steps=50, step_s=0.6).run(tmp_path)


def test_an_epoch_ends_with_one_model_however_long_updates_take(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.virtual.lab.POLL_S", 3.0)
    monkeypatch.setattr("p2pnode.loop.link.planned.COMPARISONS_MAX", 4)
    monkeypatch.setattr("p2pnode.protocols.sparse.sync_interval.UPDATES_MIN", 1)
    study = Study(epochs=2, epoch_steps=2, plan=40, width=60_000, update_factor=1500)
    assert not [line for line in printed(study.run(tmp_path, seconds=900)) if "no step" in line]


def test_optional_rounds_leave_enough_of_a_data_cap_for_the_plan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pnode.config.config.DATA_CAP_MIN", 1)
    Study(epoch_steps=100, width=15_000, step_s=0.6, config={"data_cap": "1.2 MB"}).run(tmp_path)


def test_a_late_restart_costs_no_further_updates(tmp_path: Path) -> None:
    first, _ = Study(epoch_steps=50, width=640, step_s=0.1, restarts_at=42).run(tmp_path)
    ledger = first.latest.node.status().ledger
    assert ledger.entries - ledger.own_steps <= ledger.own_steps + 3


def test_updates_count_once_if_a_script_changes_a_weight_between_epochs(tmp_path: Path) -> None:
    progress = []

    def measure(model: nn.Module, swarm: p2pnode.Swarm) -> None:
        if swarm.steps and not swarm.steps % 10:
            progress.append(float(swarm._member.session.learner.model.local_progress().norm()))

    Study(
        members=3,
        epochs=6,
        epoch_steps=10,
        update_factor=1000,
        after_epoch=lambda model: model[-1].bias.data.add_(0.001),
        before_step=measure,
    ).run(tmp_path)
    assert progress == pytest.approx([0.001] * 15, rel=0.01)


def test_guests_that_join_together_are_linked_at_once_and_never_stall(tmp_path: Path) -> None:
    peers = []

    def count_peers(model: nn.Module, swarm: p2pnode.Swarm) -> None:
        if swarm.steps == 5:
            peers.append(swarm.status().peers)

    study = Study(members=7, epoch_steps=10, update_factor=1000, before_step=count_peers)
    study.run(tmp_path)
    assert peers == [6] * 7
    assert not study.watch.stalls


@pytest.mark.parametrize("restarts_at", [0, 30])
def test_others_pass_on_the_updates_of_a_slow_uplink(restarts_at: int, tmp_path: Path) -> None:
    study = Study(
        members=4,
        epoch_steps=50,
        width=15_000,
        slow_bytes_per_s=30_000,
        restarts_at=restarts_at,
    )
    slow, *others = study.run(tmp_path, seconds=200)
    assert slow.uplink.sent_bytes < 0.6 * min(each.uplink.sent_bytes for each in others)


def test_a_guest_that_dials_too_early_is_in_two_seconds_after_its_host(tmp_path: Path) -> None:
    stepped_at = []
    study = Study(epoch_steps=5, before_step=lambda *_: stepped_at.append(time.monotonic()))

    async def scenario(lab: Lab) -> None:
        [host] = await lab.start(study.script, members=1)
        outage = asyncio.create_task(host.cut_off(20))
        Machine(lab, study.script).start()
        await outage
        stepped_at.append(time.monotonic())
        await lab.finish()

    run_lab(scenario, tmp_path)
    assert stepped_at[1] - stepped_at[0] < 2 + 0.8  # The rest is the join itself.


def test_an_epoch_copies_the_model_once_and_the_end_writes_one_checkpoint(tmp_path: Path) -> None:
    counts = []
    study = Study(epochs=3, epoch_steps=5, width=3000)
    study.after_epoch = lambda model: counts.append((copy.call_count, checkpoint.call_count))
    with (
        patch.object(stash, "_copy_to_memory", side_effect=stash._copy_to_memory) as copy,
        patch.object(
            LoopSession,
            "_collect_checkpoint",
            autospec=True,
            side_effect=LoopSession._collect_checkpoint,
        ) as checkpoint,
    ):
        study.run(tmp_path)
    (first_copies, _), *_, (last_copies, saved) = counts
    assert last_copies - first_copies == study.members * (study.epochs - 1)
    assert checkpoint.call_count - saved == study.members


def test_an_interrupted_wait_leaves_the_local_weights_in_the_model(tmp_path: Path) -> None:
    def interrupt(model: nn.Module, swarm: p2pnode.Swarm) -> None:
        if swarm.steps == 5:
            local = save(model.state_dict())
            with pytest.raises(KeyboardInterrupt), swarm.shared(wait=True):
                pass
            assert save(model.state_dict()) == local

    def compare(run: PlannedRun, *arguments: object, **options: object) -> bool:
        if run._loop.steps == 5:
            raise KeyboardInterrupt
        return usual(run, *arguments, **options)

    usual = PlannedRun._compare_model
    with patch.object(PlannedRun, "_compare_model", compare):
        Study(epoch_steps=10, before_step=interrupt).run(tmp_path)


def test_a_member_that_restarts_between_two_comparisons_takes_part_in_the_next(
    tmp_path: Path,
) -> None:
    study = Study(epoch_steps=10, epochs=2)
    differences = [bytes([number]) for number in range(8)]
    describe = LoopSession.describe_sum

    def differ(session: LoopSession) -> bytes:
        return differences.pop() if differences else describe(session)

    async def scenario(lab: Lab) -> None:
        _, guest = await lab.start(study.script, members=2)
        await lab.until(lambda: len(differences) <= 2)
        guest.kill()
        guest.start()
        await lab.finish()

    with patch.object(LoopSession, "describe_sum", differ):
        machines = run_lab(scenario, tmp_path).machines
    assert [len(files) for files in study.files.values()] == [1, 1]
    assert not [line for line in printed(machines) if "warning" in line]


def test_a_wait_of_all_members_on_idle_links_counts_as_a_stall(tmp_path: Path) -> None:
    def wait(model: nn.Module, swarm: p2pnode.Swarm) -> None:
        if swarm.steps == 2:
            time.sleep(2 * STALL_S_MAX)

    study = Study(epoch_steps=5, before_step=wait)
    study.run(tmp_path)
    assert len(study.watch.stalls) == 1


def test_nobody_waits_for_the_last_record_of_a_slow_uplink(tmp_path: Path) -> None:
    study = Study(members=4, epoch_steps=5, step_s=1.0, slow_bytes_per_s=1500)
    assert not [line for line in printed(study.run(tmp_path)) if "absent" in line]


@pytest.mark.parametrize(("update_factor", "is_noted"), [(1.0, False), (30_000.0, True)])
def test_a_run_whose_traffic_takes_far_longer_than_its_steps_says_so_early(
    tmp_path: Path, update_factor: float, is_noted: bool
) -> None:
    times = []
    estimates: dict[int, float] = {}  # By the steps at which there is a note.

    def look(model: nn.Module, swarm: p2pnode.Swarm) -> None:
        times.append(time.monotonic())
        status = swarm.status()
        if status.ledger and AlertCode.TRAFFIC_DOMINATES in {each.code for each in status.alerts}:
            estimates[swarm.steps] = status.ledger.forecast.sending_s

    study = Study(epoch_steps=100, members=3, update_factor=update_factor, before_step=look)
    lines = printed(study.run(tmp_path, seconds=300))
    assert sum("uplink needs about" in line for line in lines) == study.members * is_noted
    if is_noted:
        assert min(estimates) <= 10
        assert estimates[min(estimates)] == pytest.approx(times[-1] - times[0], rel=0.2)
