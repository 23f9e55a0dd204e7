"""Scripts with `share_gradients=True`, with their real nodes, in virtual time."""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.optim import Optimizer

import p2pnode
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.api.events import BulkAllowed
from p2pnode.protocols.api.gradients import GradientStatus
from p2pnode.protocols.rounds.planned.gradients import GradientPart
from tests.support.sites import Site, at_once, real_nodes
from tests.virtual.lab import Lab, Machine, run_lab
from tests.virtual.links import DelayedTransport

pytestmark = pytest.mark.long

RATE = 0.05
Step = Callable[[nn.Module, Optimizer, Callable[[], Tensor]], object]


def plain_step(model: nn.Module, optimizer: Optimizer, loss: Callable[[], Tensor]) -> None:
    optimizer.zero_grad()
    loss().backward()
    optimizer.step()


def make_model(width: int = 16) -> nn.Module:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(8, width), nn.Tanh(), nn.Linear(width, 1))


def site_loss(model: nn.Module, site: int) -> Tensor:
    """The sites' targets contradict each other."""
    inputs = torch.randn(32, 8, generator=torch.Generator().manual_seed(site))
    return mse_loss(model(inputs), (1 + site) * inputs[:, site % 8, None])


def samples_of(site: int) -> int:
    return 100 * (1 + site)


@dataclass(kw_only=True)
class Study:
    """Full-batch gradient descent at sites of unequal size.

    Attributes:
        arguments: For `join` at all sites, and `differences` at some.
        steps_by_site: Replaces `plain_step`.
        weights: Of each site, after its first optimizer step.
    """

    members: int = 3
    plan: int = 20
    epochs: int = 2
    width: int = 16
    arguments: dict[str, Any] = field(default_factory=dict)
    differences: dict[int, dict[str, Any]] = field(default_factory=dict)
    make_optimizer: Callable[..., Optimizer] = lambda values: torch.optim.SGD(values, RATE)
    steps_by_site: dict[int, Step] = field(default_factory=dict)
    before_step: Callable[[Machine, p2pnode.Swarm], object] = lambda machine, swarm: None
    steps: Counter[int] = field(default_factory=Counter)
    weights: dict[int, Tensor] = field(default_factory=dict)
    statuses: dict[int, GradientStatus] = field(default_factory=dict)
    files: dict[int, bytes] = field(default_factory=dict)

    def script(self, machine: Machine) -> p2pnode.Outcome:
        site = machine.index
        model = make_model(self.width)
        optimizer = self.make_optimizer(model.parameters())
        arguments = {
            "steps": self.plan,
            "samples": samples_of(site),
            "share_gradients": True,
            "min_members": self.members,
            "resume_step": "run",
            **machine.join_arguments,
            **self.arguments,
            **self.differences.get(site, {}),
        }
        length = (arguments["steps"] or 0) // self.epochs
        with p2pnode.join(model, **arguments) as swarm:
            for epoch in range(swarm.steps // length if length else self.epochs, self.epochs):
                for _ in swarm.epoch(range(swarm.steps, (epoch + 1) * length)):
                    self.before_step(machine, swarm)
                    time.sleep(0.1 + site / 20)
                    step = self.steps_by_site.get(site, plain_step)
                    step(model, optimizer, lambda: site_loss(model, site))
                    self.weights.setdefault(site, flat(model))
                    swarm.step()
                    self.steps[site] = swarm.steps
                swarm.mean(1.0)
            self.statuses[site] = swarm.status().gradients
        self.files[site] = save(model.state_dict())
        return swarm.outcome

    def run(
        self, directory: Path, story: Callable[[Lab], Awaitable[object]] | None = None
    ) -> list[Machine]:
        """Assert that all members end with the same file."""

        async def scenario(lab: Lab) -> None:
            await lab.start(self.script, members=self.members)
            if story is not None:
                await story(lab)
            await lab.finish(200)

        lab = run_lab(scenario, directory)
        assert [each.latest.error for each in lab.machines] == [None] * len(lab.machines)
        assert not lab.errors
        assert len(set(self.files.values())) == 1
        return lab.machines

    def error_of_last(self, directory: Path, *, timeout_s: float = 200) -> ConfigError:
        """Return what ends the last member's script."""

        async def scenario(lab: Lab) -> None:
            *_, last = await lab.start(self.script, members=self.members)
            await lab.until(lambda: last.latest.error, timeout_s)

        error = run_lab(scenario, directory).machines[-1].latest.error
        assert isinstance(error, ConfigError), error
        return error


def flat(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def pooled_step(sites: list[int], *, max_norm: float = math.inf) -> Tensor:
    """Return how the first step on the data of some sites changes the weights."""
    model = make_model()
    total = sum(map(samples_of, sites))
    sum(samples_of(site) / total * site_loss(model, site) for site in sites).backward()
    nn.utils.clip_grad_norm_(model.parameters(), max_norm)
    return -RATE * torch.cat([value.grad.view(-1) for value in model.parameters()])


def assert_first_step(study: Study, site: int, expected: Tensor) -> None:
    change = study.weights[site] - flat(make_model())
    assert (change - expected).norm() < 0.02 * expected.norm()


def printed(machines: list[Machine], text: str) -> list[str]:
    lines = (line for each in machines for line in each.latest.printed)
    return [line for line in lines if text in line and "invitation" not in line]


def test_members_step_on_their_weighted_mean_and_announce_their_recipients(tmp_path: Path) -> None:
    study = Study()
    machines = study.run(tmp_path)
    assert_first_step(study, 0, pooled_step([0, 1, 2]))
    assert all(torch.equal(study.weights[0], each) for each in study.weights.values())
    assert study.statuses[0] == GradientStatus(shared_steps=20)
    assert all(
        name in "".join(printed(machines[:1], "gradients")) for name in ("member1", "member2")
    )
    assert not printed(machines, "warning")


def test_the_mean_is_clipped_and_not_each_part(tmp_path: Path) -> None:
    study = Study(plan=2, arguments={"max_grad_norm": 0.1})
    study.run(tmp_path)
    assert_first_step(study, 1, pooled_step([0, 1, 2], max_norm=0.1))


def test_closures_accumulation_and_loss_scales_give_the_same_step(tmp_path: Path) -> None:
    def with_closure(model: nn.Module, optimizer: Optimizer, loss: Callable[[], Tensor]) -> None:
        optimizer.zero_grad()
        optimizer.step(lambda: loss().backward())

    def accumulating(model: nn.Module, optimizer: Optimizer, loss: Callable[[], Tensor]) -> None:
        optimizer.zero_grad()
        for _ in range(4):
            (loss() / 4).backward()
        optimizer.step()

    def scaled(model: nn.Module, optimizer: Optimizer, loss: Callable[[], Tensor]) -> None:
        scaler = torch.amp.GradScaler("cpu", init_scale=1024)
        optimizer.zero_grad()
        scaler.scale(loss()).backward()
        scaler.step(optimizer)

    study = Study(
        plan=2,
        arguments={"max_grad_norm": 0.1},
        make_optimizer=lambda values: torch.optim.SGD(values, RATE, fused=True),
        steps_by_site={0: with_closure, 1: accumulating, 2: scaled},
    )
    study.run(tmp_path)
    for site in range(3):
        assert_first_step(study, site, pooled_step([0, 1, 2], max_norm=0.1))


def test_gradients_that_are_skipped_or_not_finite_are_left_out_and_counted(tmp_path: Path) -> None:
    def not_finite(model: nn.Module, optimizer: Optimizer, loss: Callable[[], Tensor]) -> None:
        plain_step(model, optimizer, lambda: math.nan * loss())

    study = Study(members=4, plan=6, steps_by_site={1: lambda *_: None, 3: not_finite})
    machines = study.run(tmp_path)
    assert [len(printed([each], "data don't count")) for each in machines] == [0, 1, 0, 1]
    for site in (0, 3):
        assert_first_step(study, site, pooled_step([0, 2]))
    assert (study.statuses[0].skipped, study.statuses[3].invalid) == (12, 6)


def test_a_step_without_a_backward_pass_does_not_dilute_the_mean(tmp_path: Path) -> None:
    def without_backward(model: nn.Module, optimizer: Optimizer, loss: object) -> None:
        optimizer.zero_grad()
        optimizer.step()

    study = Study(members=2, plan=2, steps_by_site={1: without_backward})
    study.run(tmp_path)
    assert_first_step(study, 1, pooled_step([0]))


def test_a_step_is_shared_if_it_is_repeated_after_an_error_or_nested(tmp_path: Path) -> None:
    def retrying(model: nn.Module, optimizer: Optimizer, loss: Callable[[], Tensor]) -> None:
        optimizer.zero_grad()
        with pytest.raises(ZeroDivisionError):
            optimizer.step(lambda: 1 / 0)
        optimizer.step(lambda: loss().backward())

    class Subclass(torch.optim.SGD):
        def step(self, closure: Callable[[], Any] | None = None) -> None:
            super().step(closure)

    torch.optim.SGD(make_model().parameters())  # Only now does the parent's step run the hooks.
    study = Study(members=2, plan=2, steps_by_site={1: retrying})
    study.make_optimizer = lambda values: Subclass(values, RATE)
    study.run(tmp_path)
    for site in range(2):
        assert_first_step(study, site, pooled_step([0, 1]))


def test_local_layers_do_not_change_how_the_mean_is_clipped(tmp_path: Path) -> None:
    shared = ["0.weight", "0.bias"]
    study = Study(members=2, plan=2, arguments={"share": shared, "max_grad_norm": 0.01})

    async def scenario(lab: Lab) -> None:
        await lab.start(study.script, members=2)
        await lab.until(lambda: len(study.weights) == 2)

    run_lab(scenario, tmp_path)
    size = sum(make_model().get_parameter(name).numel() for name in shared)
    assert torch.equal(study.weights[0][:size], study.weights[1][:size])
    assert not torch.equal(study.weights[0], study.weights[1])


def test_steps_on_the_borrowed_shared_model_are_not_shared(tmp_path: Path) -> None:
    def personalize(machine: Machine, swarm: p2pnode.Swarm) -> None:
        if swarm.steps == 1:
            with swarm.shared():
                optimizer = torch.optim.SGD(swarm.model.parameters(), RATE)
                twice(swarm.model, optimizer, lambda: site_loss(swarm.model, 5))

    study = Study(members=2, plan=4, before_step=personalize)
    study.run(tmp_path)
    assert study.statuses[0].shared_steps == 4


def test_a_member_too_many_is_refused_even_if_it_only_evaluates(tmp_path: Path) -> None:
    study = Study(members=4, plan=40, differences={4: {"steps": None, "share_gradients": False}})

    def script(machine: Machine) -> p2pnode.Outcome:
        config = machine.join_arguments["config"] | {"limits": "edge"}
        study.differences.setdefault(machine.index, {})["config"] = config
        return study.script(machine)

    async def scenario(lab: Lab) -> None:
        await lab.start(script, members=4)
        await lab.until(lambda: study.steps[0] >= 2)
        await lab.start(script, members=1)
        await lab.finish(200)

    *errors, last = (each.latest.error for each in run_lab(scenario, tmp_path).machines)
    assert errors == [None] * 4
    assert (last.code, last.subject) == (ErrorCode.CONFLICTING_SETTINGS, "share_gradients")


@pytest.mark.parametrize(("resume_step", "killed_at"), [("run", 17), (0, 25), ("run", 50)])
def test_the_others_wait_for_a_member_that_restarts(
    resume_step: object, killed_at: int, tmp_path: Path
) -> None:
    study = Study(plan=50, arguments={"resume_step": resume_step})

    async def restart(lab: Lab) -> None:
        await lab.until(lambda: study.steps[2] >= killed_at - 1)
        lab.machines[2].kill()
        await asyncio.sleep(20)
        lab.machines[2].start()

    study.run(tmp_path, restart)
    assert (study.statuses[0].shared_steps, study.statuses[0].missed_steps) == (50, 0)
    assert study.statuses[0].skipped <= 2


def test_no_gradient_is_lost_with_a_link(tmp_path: Path) -> None:
    study = Study(plan=40)

    async def cut(lab: Lab) -> None:
        for step in (5, 20, 31):
            await lab.until(lambda step=step: study.steps[1] >= step)
            await lab.machines[1].cut_off(3)

    study.run(tmp_path, cut)
    assert {(each.shared_steps, each.skipped) for each in study.statuses.values()} == {(40, 0)}


def test_all_links_return_soon_after_a_long_outage(tmp_path: Path) -> None:
    study = Study(members=4, plan=10)

    async def cut(lab: Lab) -> None:
        await lab.until(lambda: study.steps[3] >= 2)
        await lab.machines[3].cut_off(100)
        await lab.until(lambda: study.steps[3] >= 6, timeout_s=6)

    study.run(tmp_path, cut)


def test_a_quorum_goes_on_and_a_latecomer_catches_up(tmp_path: Path) -> None:
    study = Study(members=2, plan=100, differences={2: {"resume_step": 0}})

    async def arrive_late(lab: Lab) -> None:
        await lab.until(lambda: study.steps[0] >= 20)
        await lab.start(study.script, members=1)

    study.run(tmp_path, arrive_late)
    assert study.statuses[0].shared_steps == 100
    assert study.statuses[2].shared_steps > 50


def test_a_call_that_only_one_member_makes_blocks_nobody(tmp_path: Path) -> None:
    def call_alone(machine: Machine, swarm: p2pnode.Swarm) -> None:
        if machine.index == 1 and swarm.steps in (0, 25):
            swarm.mean({"alone": 1.0})

    study = Study(plan=40, before_step=call_alone)
    machines = study.run(tmp_path)
    assert printed(machines, "no matching call")
    assert printed(machines[1:2], "skips steps")
    assert study.statuses[0].shared_steps == 40


def test_a_member_whose_data_cap_is_spent_releases_its_partners(tmp_path: Path) -> None:
    study = Study()

    async def spend(lab: Lab) -> None:
        await lab.until(lambda: study.steps[1] >= 5)
        lab.machines[1].latest.node._driver.post_event(BulkAllowed(False))

    machines = study.run(tmp_path, spend)
    assert study.statuses[0].shared_steps == study.statuses[2].shared_steps == 20
    assert study.statuses[1].shared_steps < 10
    assert len(printed(machines, "without shared gradients")) == 1


def test_a_member_whose_setup_is_refused_releases_its_partners(tmp_path: Path) -> None:
    def too_fast(model: nn.Module, optimizer: Optimizer, loss: Callable[[], Tensor]) -> None:
        optimizer.param_groups[0]["lr"] = optimizer.defaults["lr"] = RATE / 100
        plain_step(model, optimizer, loss)

    study = Study(plan=200, steps_by_site={2: too_fast}, arguments={"min_members": 2})

    async def scenario(lab: Lab) -> None:
        *_, last = await lab.start(study.script, members=3)
        await lab.until(lambda: last.latest.error)
        await lab.until(lambda: study.steps[0] >= min(5, study.steps[2] + 2), 10)

    assert run_lab(scenario, tmp_path).machines[2].latest.error.code is ErrorCode.SETUP_MISMATCH


def test_a_member_that_only_evaluates_gets_the_model_but_no_gradient(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def record(transport: DelayedTransport, peer: bytes, frame: bytes, **options: bool) -> bool:
        if frame[1] == GradientPart.TYPE:
            recipients.add(peer)
        return send(transport, peer, frame, **options)

    recipients = set()
    send = DelayedTransport.send
    monkeypatch.setattr(DelayedTransport, "send", record)
    evaluates = {"steps": None, "share_gradients": False}
    study = Study(plan=60, arguments={"min_members": 2}, differences={2: evaluates})
    study.run(tmp_path)
    assert len(recipients) == 2
    assert len(study.files) == 3


@pytest.mark.parametrize(
    ("first", "last", "subject"),
    [
        ({}, {"steps": 30}, "steps"),
        ({}, {"max_grad_norm": 1.0}, "max_grad_norm"),
        ({}, {"share_gradients": False}, "share_gradients"),
        ({"share_gradients": False}, {}, "share_gradients"),
    ],
)
def test_a_member_with_other_arguments_is_refused_before_it_sends_anything(
    first: dict[str, Any], last: dict[str, Any], subject: str, tmp_path: Path
) -> None:
    study = Study(members=2, differences={0: first, 1: last})
    error = study.error_of_last(tmp_path)
    assert (error.code, error.subject) == (ErrorCode.CONFLICTING_SETTINGS, subject)
    assert subject != "steps" or "plan 20 steps" in str(error)
    assert not study.weights


def test_a_changed_plan_is_refused_and_the_old_one_resumes(tmp_path: Path) -> None:
    study = Study(members=2, plan=40)

    async def restart_twice(lab: Lab) -> None:
        guest = lab.machines[1]
        await lab.until(lambda: study.steps[1] >= 10)
        guest.kill()
        study.differences[1] = {"steps": 80}
        guest.start()
        await lab.until(lambda: not guest.latest.is_running)
        assert guest.latest.error.subject == "steps"
        study.differences.clear()
        guest.start()

    machines = study.run(tmp_path, restart_twice)
    assert not printed(machines[1:], "plan")


def test_members_that_cannot_be_linked_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def dial(transport: DelayedTransport, peer: bytes | None, addresses: tuple[str, ...]) -> None:
        creator = transport._network.hosts["/ip4/203.0.113.1/tcp/4001"]
        is_between_guests = transport is not creator and "113.1/" not in addresses[0]
        usual(transport, peer, ("/ip4/192.0.2.1/tcp/1",) if is_between_guests else addresses)

    usual = DelayedTransport.dial
    monkeypatch.setattr(DelayedTransport, "dial", dial)

    async def scenario(lab: Lab) -> None:
        machines = await lab.start(Study().script, members=3)
        await lab.until(lambda: any(each.latest.error for each in machines), 200)

    errors = [each.latest.error for each in run_lab(scenario, tmp_path).machines]
    assert {each.code for each in errors if isinstance(each, ConfigError)} == {
        ErrorCode.NOT_CONNECTED
    }


def twice(model: nn.Module, optimizer: Optimizer, loss: Callable[[], Tensor]) -> None:
    plain_step(model, optimizer, loss)
    plain_step(model, optimizer, loss)


def by_hand(model: nn.Module, optimizer: Optimizer, loss: Callable[[], Tensor]) -> None:
    model.zero_grad()
    loss().backward()
    for value in model.parameters():
        value.data -= RATE * value.grad


def with_lbfgs(model: nn.Module, optimizer: Optimizer, loss: Callable[[], Tensor]) -> None:
    def closure() -> Tensor:
        model.zero_grad()
        value = loss()
        value.backward()
        return value.detach()

    torch.optim.LBFGS(model.parameters()).step(closure)


def with_sparse_gradient(model: nn.Module, optimizer: Optimizer, loss: object) -> None:
    model[0].weight.grad = model[0].weight.detach().to_sparse()
    optimizer.step()


@pytest.mark.parametrize("step", [twice, by_hand, with_lbfgs, with_sparse_gradient])
def test_a_loop_whose_gradient_cannot_be_shared_is_refused(step: Step, tmp_path: Path) -> None:
    error = Study(members=1, steps_by_site={0: step}).error_of_last(tmp_path)
    assert (error.code, error.subject) == (ErrorCode.CONFLICTING_SETTINGS, "share_gradients")


@pytest.mark.parametrize(
    ("arguments", "subject"),
    [
        ({"steps": math.inf}, "share_gradients"),
        ({"steps": None}, "share_gradients"),
        ({"samples": None}, "share_gradients"),
        ({"min_members": 11}, "share_gradients"),
        ({"share_gradients": "no"}, "share_gradients"),
        ({"max_grad_norm": 0}, "max_grad_norm"),
        ({"max_grad_norm": 1, "share_gradients": False}, "max_grad_norm"),
    ],
)
def test_invalid_arguments_are_refused(
    arguments: dict[str, Any], subject: str, tmp_path: Path
) -> None:
    usual = {"steps": 10, "samples": 10, "share_gradients": True, "data_dir": tmp_path}
    with pytest.raises(ConfigError) as raised:
        p2pnode.join(make_model(), **usual | arguments)
    assert raised.value.subject == subject


def test_a_script_that_clips_its_own_gradient_is_warned(tmp_path: Path) -> None:
    def clipping(model: nn.Module, optimizer: Optimizer, loss: Callable[[], Tensor]) -> None:
        optimizer.zero_grad()
        loss().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()

    machines = Study(members=2, steps_by_site={1: clipping}).run(tmp_path)
    assert [len(printed([each], "max_grad_norm")) for each in machines] == [0, 1]


def test_a_slow_exchange_is_noted_early_with_the_duration_of_the_run(tmp_path: Path) -> None:
    study = Study(members=2, plan=1000, width=30_000)
    study.make_optimizer = lambda values: torch.optim.SGD(values, 1e-6)

    async def scenario(lab: Lab) -> None:
        for machine in await lab.start(study.script, members=2):
            machine.uplink.bytes_per_s = 500_000
        await lab.until(lambda: study.steps[0] >= 8)

    notes = printed(run_lab(scenario, tmp_path).machines, "makes a step take")
    assert len(notes) == 2
    assert all("min" in note for note in notes)


@real_nodes
@pytest.mark.realtime
def test_a_gradient_may_be_larger_than_the_queue_of_a_real_link(ann: Site, bob: Site) -> None:
    def script(site: Site, index: int, model: nn.Module) -> GradientStatus:
        optimizer = torch.optim.SGD(model.parameters(), 1e-7)
        with site.join(20, model, samples=1, min_members=2, share_gradients=True) as swarm:
            for _ in range(2):
                plain_step(model, optimizer, lambda: site_loss(model, index))
                swarm.step()
            status = swarm.status().gradients
            swarm.mean(1.0)
            swarm.suspend()
        return status

    scripts = (
        partial(script, site, index, make_model(1_000_000)) for index, site in enumerate((ann, bob))
    )
    assert {(each.shared_steps, each.skipped) for each in at_once(*scripts)} == {(2, 0)}
