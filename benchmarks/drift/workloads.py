"""The rows of the table: variations of the honest swarms of `harm`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import nn

from benchmarks.common.data import CLASSES, Pairs, concatenate
from benchmarks.harm import tasks
from benchmarks.harm.situations import STEPS
from benchmarks.harm.tasks import Site

MOMENTUM_SGD = partial(torch.optim.SGD, lr=0.01, momentum=0.9, fused=True)
SLOW_SPEED = 0.25
UNEQUAL_SIZES = (1000, 1000, 500, 250, 250)
HOSPITAL_STEPS = 2000

MakeSites = Callable[[int], list[Site]]


@dataclass(frozen=True, slots=True)
class Workload:
    """What a swarm trains.

    Attributes:
        sites: Takes a seed. All sites have the same initial weights and the same test data.
        steps: Of a member at speed 1.
        seeds: The default seeds.
        is_real: Whether the swarm consists of processes that call `join`.
        slowest: How many times longer than the first the last real member takes for its steps.
    """

    sites: MakeSites
    steps: int = STEPS
    seeds: tuple[int, ...] = (1, 2, 3)
    is_real: bool = False
    slowest: float = 1.0


def training_data(*sites: Site) -> Pairs:
    """Return the training samples of all given sites."""
    parts = []
    for site in sites:
        assert isinstance(site.task.train_data, tuple)
        parts.append(site.task.train_data)
    return concatenate(parts)


def _disjoint(seed: int) -> list[Site]:
    return tasks.disjoint_images(5, seed)


def _dirichlet(seed: int, *, members: int = 8) -> list[Site]:
    return tasks.dirichlet_images(members, seed, alpha=0.1)


def _with_sgd(sites: MakeSites, seed: int) -> list[Site]:
    return [replace(site, task=replace(site.task, optimizer=MOMENTUM_SGD)) for site in sites(seed)]


def _one_slow(seed: int) -> list[Site]:
    *others, last = _disjoint(seed)
    return [*others, replace(last, speed=SLOW_SPEED)]


def _unequal_sizes(seed: int) -> list[Site]:
    sites = []
    for site, size in zip(_disjoint(seed), UNEQUAL_SIZES, strict=True):
        inputs, labels = training_data(site)
        task = replace(site.task, train_data=(inputs[:size], labels[:size]))
        sites.append(replace(site, task=task))
    return sites


def _batch_norm(seed: int) -> list[Site]:
    def make_model() -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            hidden = nn.Linear(tasks.IMAGE_SIDE**2, 64, bias=False)
            return nn.Sequential(hidden, nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, CLASSES))

    return [replace(site, task=replace(site.task, model=make_model())) for site in _dirichlet(seed)]


def _hospitals(seed: int) -> list[Site]:
    sites = tasks.hospitals(seed)
    all_patients = concatenate([site.test_data for site in sites])
    return [replace(site, test_data=all_patients) for site in sites]


WORKLOADS = {
    "disjoint": Workload(_disjoint),
    "disjoint-sgd": Workload(partial(_with_sgd, _disjoint)),
    "dirichlet": Workload(_dirichlet),
    "dirichlet-sgd": Workload(partial(_with_sgd, _dirichlet)),
    "slow-member": Workload(_one_slow),
    "unequal-sizes": Workload(_unequal_sizes),
    "friends": Workload(tasks.friends),
    "dirichlet-32": Workload(partial(_dirichlet, members=32), seeds=(1,)),
    "batch-norm": Workload(_batch_norm),
    "uneven-ends": Workload(_disjoint, is_real=True, slowest=2.0),
    "hospitals": Workload(_hospitals, steps=HOSPITAL_STEPS, is_real=True),
    "hospitals-sgd": Workload(partial(_with_sgd, _hospitals), steps=HOSPITAL_STEPS, is_real=True),
}
