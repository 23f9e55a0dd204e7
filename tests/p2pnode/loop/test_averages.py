"""Members end with the same moving averages, and keep their queues and counters."""

import copy
from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

from p2pnode import Task
from p2pnode.learning.refit.averages import Averages
from p2pnode.protocols.api.refit import FittedLayer, RefitOutcome
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation
from tests.support.sites import at_once, one_outcome, take_step

CLASSES = 4
LOCAL = ("queue", "last_batch", "count")


class Model(nn.Module):
    def __init__(self, *, has_local=False):
        super().__init__()
        self.has_local = has_local
        self.hidden = nn.Linear(8, 16)
        self.teacher = copy.deepcopy(self.hidden).requires_grad_(False)
        self.head = nn.Linear(16, CLASSES)
        self.register_buffer("center", torch.zeros(8))
        self.register_buffer("tied_center", self.center)
        self.register_buffer("scale", torch.ones(8))
        self.register_buffer("queue", torch.ones(160, 8))
        self.register_buffer("last_batch", torch.zeros(16, 8))
        self.register_buffer("count", torch.tensor(0.0))

    def forward(self, inputs):
        if self.training:
            self.center.lerp_(inputs.mean(0), 0.1)
            self.teacher.weight.lerp_(self.hidden.weight.detach(), 0.1)
        if self.training and self.has_local:
            self.queue[16 * (int(self.count) % 10) :][:16] = inputs
            self.last_batch.copy_(inputs + 100)
            self.count += 1
        return self.head(self.hidden(self.scale * (inputs - self.center)).relu())


def draw(site, count=320):
    generator = torch.Generator().manual_seed(site)
    labels = 2 * site + torch.arange(count) % 2
    return 1.5 * torch.eye(8)[labels] + torch.randn(count, 8, generator=generator), labels


def differing(first, second):
    return {name for name in first if not torch.equal(first[name], second[name])}


def test_only_averages_are_pooled():
    model = Model(has_local=True)
    averages = Averages(model, dict(model.named_buffers()), has_local_layers=False)
    for inputs in draw(0)[0].split(16):
        model.hidden.weight.data += 0.01
        model.head.requires_grad_(False).weight.data += 0.01  # Frozen only for now.
        model(inputs)
        averages.after_step()
    assert averages.names == ["center", "teacher.weight"]
    assert averages.take_unreported(is_pooled=True) == set(LOCAL)

    pooled = averages.mean(averages.measure(7))
    layer, taken = averages.take_from(averages.add_to(FittedLayer("w", "", bytes(8)), pooled))
    assert layer == FittedLayer("w", "", bytes(8))
    torch.testing.assert_close(taken, {name: model.state_dict()[name] for name in averages.names})
    for size in (0, 4, 40):
        assert averages.take_from(FittedLayer("+", "", b"\0\0\x80?" * size)) == (FittedLayer(), {})


def squared_error(outputs, labels):
    return mse_loss(outputs, torch.eye(CLASSES)[labels])


@pytest.mark.slow
@pytest.mark.parametrize("loss", [cross_entropy, squared_error])
def test_tasks_end_with_one_model(loss):
    def task(shard):
        data = draw(shard.index)
        return Task(Model(), data, data, loss, partial(torch.optim.SGD, lr=0.1), batch_size=16)

    simulation = Simulation(
        Scenario(task=task, nodes=2, steps=(60,), seconds=100.0, evaluate_s=1e6)
    )
    assert not simulation.run().failures
    first, second = (node.model() for node in simulation.swarm.alive)
    assert not differing(first, second)
    assert first["center"][:CLASSES].min() > 0.15  # Each member has half of those classes.
    report = simulation.nodes[0].core.status(100.0).of(LedgerStatus).refit.report
    assert (report is not None and report.outcome is RefitOutcome.KEPT) == (loss is cross_entropy)


@pytest.mark.realtime
@pytest.mark.parametrize("loss", [cross_entropy, squared_error])
def test_scripts_end_each_epoch_with_the_same_averages(ann, bob, loss, capsys):
    def script(site, number):
        model = Model(has_local=True)
        batches = list(zip(*(each.split(16) for each in draw(number)), strict=True))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        saved = []
        with site.join(3 * len(batches), model, min_members=2) as swarm:
            for _ in range(3):
                for inputs, labels in swarm.epoch(batches):
                    take_step(swarm, optimizer, loss(model(inputs), labels))
                saved.append(copy.deepcopy(model.state_dict()))
        swarm.run.export(site.directory / "final.safetensors")
        return [*saved, model.state_dict(), load_file(site.directory / "final.safetensors")]

    for first, second in zip(
        *at_once(partial(script, ann, 0), partial(script, bob, 1)), strict=True
    ):
        assert differing(first, second) == {"queue", "last_batch"}
    one_outcome(ann, bob)
    warnings = [line for line in capsys.readouterr().err.splitlines() if "not shared" in line]
    assert ["queue" in line and "center" not in line for line in warnings] == [True, True]
