"""An open-ended loop whose data change drastically publishes again only if that is accepted."""

import math
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.protocols.sparse.stride import PERSISTENT_DROPS
from p2pnode.status.alerts import AlertCode
from tests.virtual.lab import Lab, Machine, run_lab

pytestmark = pytest.mark.long

STEP_S = 0.02
CHANGE_STEP = 300
STEPS = 900
LOUDNESS = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    has_alerted: bool
    consecutive_drops: int


def run_with_louder_sensor(directory: Path, *, calls: bool, on_data_change: str) -> Result:
    def script(machine: Machine) -> Result:
        torch.manual_seed(0)
        model = nn.Linear(8, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        generator = torch.Generator().manual_seed(machine.index)
        arguments = machine.join_arguments
        arguments["config"] = {**arguments["config"], "sparse.on_data_change": on_data_change}
        has_alerted = False
        with p2pnode.join(model, steps=math.inf, min_members=2, **arguments) as swarm:
            for step in range(STEPS):
                inputs = torch.randn(16, 8, generator=generator)
                labels = (inputs[:, 0] > 0).long()
                if machine.index and step >= CHANGE_STEP:
                    inputs = -LOUDNESS * inputs
                optimizer.zero_grad()
                cross_entropy(model(inputs), labels).backward()
                optimizer.step()
                time.sleep(STEP_S)
                swarm.step()
                if machine.index and step % 30 == 0 and not has_alerted:
                    codes = [alert.code for alert in swarm.status().alerts]
                    has_alerted = AlertCode.ROUNDS_DROPPED in codes
                    if has_alerted and calls:
                        assert swarm.accept_change()
            drops = swarm.status().strides.consecutive_drops
        return Result(has_alerted=has_alerted, consecutive_drops=drops)

    results = []

    async def scenario(lab: Lab) -> None:
        machines = await lab.start(script, members=2)
        await lab.finish(100)
        assert [each.latest.error for each in machines] == [None, None]
        results.append(machines[1].latest.result)

    run_lab(scenario, directory, seed=1)
    return results[0]


def test_changed_data_stay_out_until_somebody_accepts_them(tmp_path: Path) -> None:
    result = run_with_louder_sensor(tmp_path, calls=False, on_data_change="ask")
    assert result.has_alerted
    assert result.consecutive_drops > PERSISTENT_DROPS


@pytest.mark.parametrize(("calls", "on_data_change"), [(True, "ask"), (False, "accept")])
def test_accepted_data_are_published(tmp_path: Path, calls: bool, on_data_change: str) -> None:
    result = run_with_louder_sensor(tmp_path, calls=calls, on_data_change=on_data_change)
    assert result.consecutive_drops == 0
