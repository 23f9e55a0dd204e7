"""Helpers for tests of `join`: train as a script would, and start or question its node."""

import math
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.errors import NotRunning
from p2pnode.loop.link import node_process
from p2pnode.loop.link.node_process import NodeProcess, load_settings
from p2pnode.loop.swarm import Swarm
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.status.holdup import HoldupCause
from tests.support.sites import ALONE, Site, take_step
from tests.support.waiting import COME_S, wait_for


@dataclass
class Member:
    """A person who starts a script again and again. Its one weight moves toward a target."""

    directory: Path
    invitation: str | None = None
    swarm: Any = None

    def join(self, start: float = 0.0, *, width: int = 1, **options: Any) -> p2pnode.Swarm:
        model = nn.Linear(width, 1, bias=False)
        nn.init.constant_(model.weight, start)
        self.swarm = p2pnode.join(
            model,
            "study",
            invitation=self.invitation,
            data_dir=self.directory,
            config=ALONE | {"name": self.directory.name},
            **{"steps": math.inf, "timeout_s": COME_S} | options,
        )
        return self.swarm

    @property
    def weight(self) -> float:
        return float(self.swarm.model.weight.detach().mean())

    def train(self, target: float, steps: int = 30) -> None:
        optimizer = torch.optim.SGD(self.swarm.model.parameters(), 0.1)
        for _ in range(steps):
            take_step(self.swarm, optimizer, (self.swarm.model.weight - target).square().sum())


def is_choosing(directory: Path) -> bool:
    with suppress(NotRunning):
        return ask(directory, {"do": "status"})["joining"] is not None
    return False


def learn_one_parity(swarm: Swarm, parity: int, inputs: Tensor, labels: Tensor) -> float:
    """Train a little, wherever the model is. Return the shared model's accuracy on all classes."""
    model = swarm.model.train()
    rows = (labels % 2 == parity).nonzero()[:128, 0]
    inputs = inputs.to(next(model.parameters()))
    labels = labels.to(inputs.device)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for _ in range(20):
        take_step(swarm, optimizer, cross_entropy(model(inputs[rows]), labels[rows]))
    with swarm.shared():
        return float((model.eval()(inputs).argmax(1) == labels).float().mean())


def learn_all_classes(swarms: list[Swarm], data: tuple[Tensor, Tensor], *, accuracy: float) -> None:
    def lowest_accuracy() -> float:
        return min(learn_one_parity(swarm, parity, *data) for parity, swarm in enumerate(swarms))

    wait_for(lambda: lowest_accuracy() > accuracy, "more than the half that each has seen")


def wait_for_cause(site: Site, cause: HoldupCause) -> str:
    def find() -> str:
        holdup = fetch_status(site.directory, COME_S).holdup
        return str(holdup) if holdup and holdup.cause is cause else ""

    wait_for(find, f"the wait of {site.name}")
    return find()


def replace_node_program(source: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each `NodeProcess` run `source`."""
    (directory / "other_node.py").write_text(source)
    monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
    monkeypatch.setattr(node_process, "PROGRAM", "other_node")


def spawn(directory: Path, **config: object) -> NodeProcess:
    return NodeProcess(load_settings(directory, "greenhouse", None, ALONE | config))
