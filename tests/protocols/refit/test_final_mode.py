"""Modes that exchange whole models end with a last layer that fits all members' data."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy

from p2pnode import Shard
from p2pnode.protocols.api.refit import RefitOutcome, RefitStatus
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation
from p2pnode.tasks.digits import digits
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.waiting import until

MODES = pytest.mark.parametrize("mode", ["models", "modest"])
GOOD_ACCURACY = 0.8  # The rate is so low that the trained layer stays below `POOR_ACCURACY`.
POOR_ACCURACY = 0.6


def slow_task(shard):
    optimizer = partial(torch.optim.SGD, lr=0.002)
    return replace(digits(shard), loss=cross_entropy, optimizer=optimizer, schedule=None)


def simulate(mode, **keys):
    keys = {"nodes": 4, "alpha": 0.3, "steps": (60,), "seconds": 120, "evaluate_s": 1e6} | keys
    simulation = Simulation(Scenario(task=slow_task, mode=mode, **keys))
    result = simulation.run()
    assert result.ok, result.failures
    return simulation, result


@pytest.mark.slow
@MODES
def test_a_simulated_swarm_ends_with_a_fitted_layer(mode):
    simulation, result = simulate(mode)
    assert result.series[-1].accuracy_min > GOOD_ACCURACY
    for _, status in simulation.swarm.statuses():
        report = status.of(RefitStatus).report
        assert (report.outcome, report.members) == (RefitOutcome.KEPT, 4)
    if mode == "modest":
        first, *others = (node.model() for node in simulation.swarm.alive)
        assert all(each[name].equal(first[name]) for each in others for name in first)
    assert simulate(mode, refit=False)[1].series[-1].accuracy_mean < POOR_ACCURACY


def accuracy(path):
    task = digits(Shard(0, 1, 0))
    task.model.load_state_dict(load_file(path))
    images, labels = task.test_data
    return (task.model(images).argmax(1) == labels).float().mean().item()


@pytest.mark.realtime
@MODES
async def test_finish_leaves_the_layer_in_each_export_also_after_a_restart(make, mode, tmp_path):
    def member(index, **options):
        options |= {
            "mode": mode,
            "shard_count": 2,
            "shard_index": index,
            "alpha": 0.5,
            "open": False,
        }
        return make(f"n{index}", slow_task, **options)

    first = member(0)
    await first.start()
    second = member(1, join=[first.admission.invite()])
    await second.start()
    await until(lambda: min(each.status().merges for each in (first, second)) >= 2, "merges")
    await until(first.finish, "the end")
    await until(lambda: second.status().refit.is_used, "the layer")
    for index, node in enumerate((first, second)):
        assert node.status().refit.report.outcome is RefitOutcome.KEPT
        await node.export(tmp_path / f"{index}.safetensors")
        assert accuracy(tmp_path / f"{index}.safetensors") > GOOD_ACCURACY
        await node.stop()

    async with member(0) as again:
        await until(lambda: again.status().refit.is_used, "the layer")
        await again.export(tmp_path / "again.safetensors")
    assert accuracy(tmp_path / "again.safetensors") == accuracy(tmp_path / "0.safetensors")
