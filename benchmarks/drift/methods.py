"""The columns of the table. Each method trains the models of fresh sites, and returns them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass, replace
from statistics import fmean
from unittest.mock import patch

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.optim.swa_utils import update_bn

from benchmarks.common.processes import run_members
from benchmarks.drift.workloads import WORKLOADS, training_data
from benchmarks.harm import swarm
from benchmarks.harm.members import Kind, accuracy, local_steps
from benchmarks.harm.tasks import Site
from p2pnode.protocols.sparse.outer_step import OuterStep

FEDAVG_ROUND_STEPS = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """Everything that identifies a run.

    Attributes:
        workload: A key of `WORKLOADS`.
        method: A key of `METHODS`.
        seed: Selects the members' data, the initial weights and the batches.
        server: The learning rate and the momentum of FedAvg's server.
    """

    workload: str
    method: str
    seed: int
    server: Sequence[float] = ()

    @property
    def steps(self) -> int:
        return WORKLOADS[self.workload].steps


def measure(run: Run) -> dict[str, float]:
    """Return the test accuracy and the loss on all training data, as means over the models."""
    sites = WORKLOADS[run.workload].sites(run.seed)
    models = METHODS[run.method](run, sites)
    inputs, targets = training_data(*sites)
    for model in models:
        if run.method != "alone":
            update_bn([inputs], model)
        model.eval()
    return {
        "accuracy": fmean(accuracy(model, sites[0].test_data) for model in models),
        "training_loss": fmean(cross_entropy(model(inputs), targets).item() for model in models),
    }


def ablation(run: Run) -> AbstractContextManager[object]:
    """Return a context in which the members of an `uncorrected` run find no drift to vote on."""
    if run.method == "uncorrected":
        return patch.object(OuterStep, "has_drift", new=False)
    return nullcontext()


def _alone(run: Run, sites: list[Site]) -> list[nn.Module]:
    for site in sites:
        local_steps(site, run.seed).learn(round(run.steps * site.speed), age=0)
    return [site.task.model for site in sites]


def _pooled(run: Run, sites: list[Site]) -> list[nn.Module]:
    batch_size = sum(site.task.batch_size for site in sites)
    task = replace(sites[0].task, train_data=training_data(*sites), batch_size=batch_size)
    return _alone(run, [Site(task, sites[0].test_data)])


def _fedavg(run: Run, sites: list[Site]) -> list[nn.Module]:
    """Run FedAvgM (Hsu et al. 2019, arXiv 1909.06335). Each round waits for the slowest member."""
    members = [local_steps(site, 100 * run.seed + index) for index, site in enumerate(sites)]
    sizes = torch.tensor([len(member.samples) for member in members])
    shared = nn.Parameter(parameters_to_vector(members[0].model.parameters()))
    rate, momentum = run.server
    server = torch.optim.SGD([shared], lr=rate, momentum=momentum)
    steps = round(run.steps * min(site.speed for site in sites))
    for age in range(0, steps, FEDAVG_ROUND_STEPS):
        for member in members:
            member.learn(FEDAVG_ROUND_STEPS, age=age)
        with torch.no_grad():
            trained = [parameters_to_vector(member.model.parameters()) for member in members]
            shared.grad = shared - (sizes / sizes.sum()) @ torch.stack(trained)
            server.step()
            for member in members:
                vector_to_parameters(shared.clone(), member.model.parameters())
    return [members[0].model]


def _swarm(run: Run, sites: list[Site]) -> list[nn.Module]:
    if WORKLOADS[run.workload].is_real:
        return _real_swarm(run, sites)
    members = [
        swarm.make_member(Kind.DAEMON, site, index, run.seed) for index, site in enumerate(sites)
    ]
    with ablation(run):
        swarm.train_honest(members, run.steps)
    return [member.shared_module() for member in members]


def _real_swarm(run: Run, sites: list[Site]) -> list[nn.Module]:
    script = "benchmarks.drift.member"
    outcomes = run_members(script, json.dumps(asdict(run)), members=len(sites))
    for site, (state, _) in zip(sites, outcomes, strict=True):
        site.task.model.load_state_dict(state)
    return [site.task.model for site in sites]


METHODS = {
    "alone": _alone,
    "uncorrected": _swarm,
    "fedavg": _fedavg,
    "p2pnode": _swarm,
    "pooled": _pooled,
}
