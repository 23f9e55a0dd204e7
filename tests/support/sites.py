"""Members that call `join`. Of the fixtures `ann`, `bob` and `cat`, Ann creates the swarm.

Their nodes run in virtual time, inside the test's process; see `tests.virtual.inline`. A test that
is marked with `real_nodes` or `smoke` gets processes, libp2p and the real clock instead.
"""

import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode import Outcome, OutcomeReason
from tests.support.scripts import invitation_of
from tests.support.threads import in_thread
from tests.support.waiting import COME_S, wait_for

ALONE: dict[str, Any] = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}
INPUTS = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :2].argmax(1)
PLAN = 200
STEP_S = 0.01
LOSS_MAX = 0.4  # An untrained model has 0.7.

Captured = pytest.CaptureFixture[str]

real_nodes = pytest.mark.usefixtures("real_world")


def network(classes: int = 2) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, classes))


def network_with_unused_parameter() -> nn.Module:
    """Training leaves `unused` at 0, so any other value has come from a peer."""
    model = network()
    model.register_parameter("unused", nn.Parameter(torch.zeros(1)))
    return model


def weights_of(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def take_step(swarm: p2pnode.Swarm, optimizer: torch.optim.Optimizer, loss: Tensor) -> None:
    loss.backward()  # type: ignore[no-untyped-call]
    optimizer.step()
    optimizer.zero_grad()
    swarm.step(loss)


class Site:
    """A member's machine. Unless a test says otherwise, it waits for the others without limit."""

    swarm: p2pnode.Swarm
    rate = 0.1

    def __init__(self, directory: Path, inviter: Site | None = None) -> None:
        self.directory = directory
        self.name = directory.name
        self.invitation: str | None = None
        self._inviters_directory = inviter.directory if inviter else None

    def join(
        self, steps: float = PLAN, model: nn.Module | None = None, **options: Any
    ) -> p2pnode.Swarm:
        """Only the first call needs the inviter to be online."""
        if self._inviters_directory and not self.invitation:
            self.invitation = invitation_of(self._inviters_directory)
        defaults = {"patience_s": None if steps == math.inf else math.inf, "timeout_s": COME_S}
        self.swarm = p2pnode.join(
            network() if model is None else model,
            steps=steps or None,
            invitation=self.invitation,
            data_dir=self.directory,
            config=ALONE | {"name": self.name} | options.pop("config", {}),
            **defaults | options,
        )
        return self.swarm

    def make_optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.swarm.model.parameters(), self.rate)

    def batch_loss(self) -> Tensor:
        batch = torch.randint(len(INPUTS), (32,))
        return cross_entropy(self.swarm.model(INPUTS[batch]), LABELS[batch])

    def train(self, steps: int, step_s: float = STEP_S) -> None:
        optimizer = self.make_optimizer()
        for _ in range(steps):
            time.sleep(step_s)  # simulates the duration of a step
            take_step(self.swarm, optimizer, self.batch_loss())

    def finish(self, steps: int = PLAN, step_s: float = STEP_S) -> Outcome:
        """Train until step `steps`, and close the swarm."""
        self.train(steps - self.swarm.steps, step_s)
        return self.swarm.close()

    def outlast(self, other: Site) -> Outcome:
        """Train slowly until `other` has left the run, and only then close the swarm."""

        def has_left() -> bool:
            self.train(1)
            return other.swarm.outcome is not None

        wait_for(has_left, f"the end of the run for {other.name}")
        return self.swarm.close()

    def wait_for_step(self, other: Site, steps: int) -> None:
        def has_reached() -> bool:
            members = self.swarm.status().progress
            return any(each.name == other.name and each.steps >= steps for each in members)

        wait_for(has_reached, f"step {steps} of {other.name}")

    @property
    def weights(self) -> Tensor:
        return weights_of(self.swarm.model)

    @property
    def loss(self) -> float:
        return float(cross_entropy(self.swarm.model(INPUTS).detach(), LABELS))


def at_once[T](*scripts: Callable[[], T]) -> list[T]:
    """Run each script in a thread of its own. The first error is raised at once."""
    results = [in_thread(script) for script in scripts]

    def are_done() -> bool:
        return len([each.result() for each in results if each.done()]) == len(results)

    wait_for(are_done, "the end of the scripts", timeout_s=2 * COME_S)
    return [each.result() for each in results]


def meet(plans: dict[Site, int], **options: Any) -> None:
    options.setdefault("min_members", sum(map(bool, plans.values())))
    at_once(*(partial(site.join, plan, **options) for site, plan in plans.items()))


def one_outcome(*sites: Site) -> Outcome:
    """Check that all have ended with the same model and the same record, and return that."""
    first, *others = sites
    outcome = first.swarm.outcome
    assert outcome is not None
    assert (outcome.reason, outcome.is_final) == (OutcomeReason.SHARED, True)
    for other in others:
        assert other.swarm.outcome == outcome
        assert torch.equal(other.weights, first.weights)
    return outcome


def train_until(sites: Sequence[Site], is_done: Callable[[], object], what: str) -> None:
    def train_and_check() -> object:
        for site in sites:
            site.train(20, step_s=0)
        return is_done()

    wait_for(train_and_check, what)
