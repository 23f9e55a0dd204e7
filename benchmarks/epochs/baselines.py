"""Trains a workload without p2pnode, in plain PyTorch loops with the members' settings."""

from __future__ import annotations

import copy
import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice
from statistics import fmean

from torch import Tensor, nn

from benchmarks.common.data import Pairs, concatenate
from benchmarks.epochs.sites import Sites
from benchmarks.epochs.workloads import Workload
from p2pnode.simulations.baselines.methods import FedAvg
from p2pnode.simulations.baselines.mixer import Mixer

SERVER_MOMENTA = (0.0, 0.6, 0.9)


def measure(workload: Workload, sites: Sites, seed: int) -> dict[str, float]:
    """Return the score of each baseline."""
    members = len(sites.training)
    wide = replace(workload, batch_size=workload.batch_size and members * workload.batch_size)
    return {
        "best_alone": best_alone(workload, sites, seed),
        "fedavg": best_fedavg(workload, sites, seed),
        "pooled_wide": workload.score(pooled(wide, sites, seed), sites.test),
        "pooled": workload.score(pooled(workload, sites, seed), sites.test),
    }


def best_alone(workload: Workload, sites: Sites, seed: int) -> float:
    """Return the best score that a member reaches on its own."""
    models = (_alone(workload, sites, index, seed) for index in range(len(sites.training)))
    return max(workload.score(model, sites.test) for model in models)


def best_fedavg(workload: Workload, sites: Sites, seed: int) -> float:
    """Return the score of FedAvg. A server momentum is chosen on the test data, in its favor."""
    if not workload.fedavg_rounds:
        return workload.score(fedavg(workload, sites, seed), sites.test)
    models = (fedavg_with_momentum(workload, sites, seed, each) for each in SERVER_MOMENTA)
    return max(workload.score(model, sites.test) for model in models)


def pooled(workload: Workload, sites: Sites, seed: int) -> nn.Module:
    """Train on all members' data."""
    model = workload.initial_model(seed)
    data = concatenate(sites.training)
    steps = workload.steps(model, data)
    for _ in _epochs(workload, model, sites.validation):
        _take_epoch(workload, steps, data)
    return model


def fedavg(workload: Workload, sites: Sites, seed: int) -> nn.Module:
    """Run FedAvg (McMahan et al. 2017, arXiv 1602.05629), with one epoch per round.

    Each round has new optimizers. Buffers are averaged like parameters.
    """
    model = workload.initial_model(seed)
    members = [copy.deepcopy(model) for _ in sites.training]
    mixer = Mixer(FedAvg(), members, [len(targets) for _, targets in sites.training])
    for epoch in _epochs(workload, model, sites.validation):
        for member, data in zip(members, sites.training, strict=True):
            _take_epoch(workload, workload.steps(member, data, first_epoch=epoch), data)
        mixer.mix()
        model.load_state_dict(members[0].state_dict())
    return model


def fedavg_with_momentum(workload: Workload, sites: Sites, seed: int, momentum: float) -> nn.Module:
    """Run FedAvgM (Hsu et al. 2019, arXiv 1909.06335), and return its last model.

    The members keep their optimizers from round to round. Buffers are averaged without momentum.
    """
    rounds = workload.fedavg_rounds
    model = workload.initial_model(seed)
    sizes = [len(targets) for _, targets in sites.training]
    members = [copy.deepcopy(model) for _ in sites.training]
    loops = list(map(workload.steps, members, sites.training))
    plans = list(map(workload.plan, sites.training))
    average_in_rounds(members, loops, plans, sizes, rounds=rounds, momentum=momentum)
    return members[0]


def average_in_rounds(
    members: Sequence[nn.Module],
    loops: Sequence[Iterator[Tensor]],
    plans: Sequence[int],
    sizes: Sequence[int],
    *,
    rounds: int,
    momentum: float,
) -> None:
    """Train equal models with FedAvgM. Each loop yields after a step of its member."""
    mixer = Mixer(FedAvg(momentum=momentum), members, sizes)
    for index in range(rounds):
        for loop, plan in zip(loops, plans, strict=True):
            deque(islice(loop, plan * (index + 1) // rounds - plan * index // rounds), maxlen=0)
        mixer.mix()


def _alone(workload: Workload, sites: Sites, index: int, seed: int) -> nn.Module:
    own = slice(index, index + 1)
    site = replace(sites, training=sites.training[own], validation=sites.validation[own])
    return pooled(workload, site, seed)


def _take_epoch(workload: Workload, steps: Iterator[Tensor], data: Pairs) -> None:
    deque(islice(steps, len(workload.loader(data))), maxlen=0)


def _epochs(workload: Workload, model: nn.Module, validation: Sequence[Pairs]) -> Iterator[int]:
    """Yield the epochs, and then load the best epoch's weights, if there is validation data.

    Training stops early as with Lightning's `EarlyStopping`.
    """
    if not validation:
        yield from range(workload.epochs)
        return
    sizes = [len(targets) for _, targets in validation]
    best_score = -math.inf
    best_epoch = 0
    best_state = copy.deepcopy(model.state_dict())
    for epoch in range(workload.epochs):
        yield epoch
        score = fmean([workload.validate(model, data) for data in validation], weights=sizes)
        if score > best_score:
            best_score = score
            best_epoch = epoch
            best_state = copy.deepcopy(model.state_dict())
        if workload.patience is not None and epoch - best_epoch >= workload.patience:
            break
    model.load_state_dict(best_state)
