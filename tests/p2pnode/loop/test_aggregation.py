"""Open-ended scripts add up their updates in the network, in virtual time."""

import asyncio
import math
import time
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.config.config import PRESETS
from p2pnode.protocols.wire.limits import LAPTOP
from tests.virtual.lab import Lab, Machine, run_lab

pytestmark = pytest.mark.long

MEMBERS = 5  # Each has one class.
STEP_S = 0.1
STEPS = 500
VALIDATION_S = 8.0
CENTERS = 2 * torch.eye(MEMBERS, 8)


def batch(labels: torch.Tensor) -> torch.Tensor:
    return CENTERS[labels] + torch.randn(len(labels), 8) / 2


def test_scripts_learn_all_classes_although_they_validate_and_their_aggregator_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(PRESETS, "laptop", replace(LAPTOP, aggregation_members_min=4))
    aggregators: list[Machine] = []

    def script(machine: Machine) -> float:
        model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, MEMBERS))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        labels = torch.full((16,), machine.index)
        with p2pnode.join(model, steps=math.inf, **machine.join_arguments) as swarm:
            for step in range(STEPS):
                optimizer.zero_grad()
                cross_entropy(model(batch(labels)), labels).backward()
                optimizer.step()
                time.sleep(VALIDATION_S if step == 50 * (machine.index + 1) else STEP_S)
                swarm.step()
                if step % 20 == 0:
                    status = swarm.status()
                    aggregation = status.ledger and status.ledger.aggregation
                    if aggregation and aggregation.aggregator == status.peer_id:
                        aggregators.append(machine)
        labels = torch.arange(1000) % MEMBERS
        return float((model(batch(labels)).argmax(1) == labels).float().mean())

    async def scenario(lab: Lab) -> None:
        await lab.start(script, members=MEMBERS)
        await asyncio.sleep(20)
        aggregators[-1].kill()
        await asyncio.sleep(10)
        assert aggregators[-1].latest.is_running, "another member has taken the role"
        next(machine for machine in lab.machines if machine.latest.is_killed).start()
        await lab.finish(300)

    torch.manual_seed(0)
    lab = run_lab(scenario, tmp_path)
    assert not lab.errors
    assert [machine.latest.error for machine in lab.machines] == [None] * MEMBERS
    assert not [line for each in lab.machines for line in each.latest.printed if "warning" in line]
    assert min(machine.latest.result for machine in lab.machines) > 0.9
