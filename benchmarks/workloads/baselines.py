"""Trains a recipe without p2pnode, in plain PyTorch loops.

With validation data, a baseline keeps its best epoch, as the members' script does.
"""

import copy
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice, pairwise
from statistics import fmean

import numpy as np
from torch import Tensor, nn

from benchmarks.common.data import Pairs, concatenate
from benchmarks.workloads.cache import cached
from benchmarks.workloads.recipe import Recipe, member_seed
from benchmarks.workloads.sites import Sites
from p2pnode.protocols.encoding.tensors import state_of
from p2pnode.simulations.baselines.methods import FedAvg
from p2pnode.simulations.baselines.mixer import Mixer

SERVER_MOMENTA = (0.0, 0.6, 0.9)
BORROWED = (FedAvg, Mixer, state_of, concatenate)  # Their modules count as the baselines' code.

Method = Callable[[Recipe, Sites, int], nn.Module]


def measure(recipe: Recipe, sites: Sites, seed: int, *, fedavg_rounds: int = 0) -> dict[str, float]:
    """Return the score of each baseline, from the cache if its code and inputs are unchanged.

    Args:
        recipe: The members' recipe.
        sites: Their data.
        seed: Of the initial weights and the batches.
        fedavg_rounds: 0 stands for `fedavg`. Otherwise `fedavg_with_momentum` has this many rounds,
            and its momentum is chosen on the test data, in its favor.
    """
    servers: list[Method] = [fedavg]
    if fedavg_rounds:
        server = partial(fedavg_with_momentum, rounds=fedavg_rounds)
        servers = [partial(server, momentum=momentum) for momentum in SERVER_MOMENTA]
    return {
        "best_alone": best_alone(recipe, sites, seed),
        "fedavg": max(score(server, recipe, sites, seed) for server in servers),
        "pooled_same_steps": score(pooled_same_steps, recipe, sites, seed),
        "pooled": score(pooled, recipe, sites, seed),
    }


def measure_equal(recipes: Sequence[Recipe], sites: Sites, seed: int) -> float:
    """Return the score of pooled training with the sites' equal steps, and their total batch."""
    recipe = replace(recipes[0], batch_size=sum(each.batch_size for each in recipes))
    return score(pooled, recipe, sites, seed)


def best_alone(recipe: Recipe, sites: Sites, seed: int) -> float:
    """Return the highest score of a site that trains alone."""
    singles = [sites.only(slice(index, index + 1)) for index in range(len(sites.training))]
    return float(np.fmax.reduce([score(pooled, recipe, site, seed) for site in singles]))


def score(method: Method, recipe: Recipe, sites: Sites, seed: int) -> float:
    """Return a method's score, from the cache if its code and inputs are unchanged."""
    call = partial(_score, method, recipe, sites, seed)
    return cached(call, depends_on=[recipe.initial_model(seed).state_dict(), BORROWED])


def pooled(recipe: Recipe, sites: Sites, seed: int) -> nn.Module:
    """Train on all members' data."""
    model = recipe.initial_model(seed)
    data = concatenate(sites.training)
    steps = recipe.steps(model, data, seed=seed)
    for _ in _epochs(recipe, model, sites.validation):
        _advance(steps, recipe.steps_per_epoch(data))
    return model


def pooled_same_steps(recipe: Recipe, sites: Sites, seed: int) -> nn.Module:
    """Train on all members' data, in batches so large that it takes the longest plan's steps."""
    epoch_steps = max(map(recipe.steps_per_epoch, sites.training))
    return pooled(replace(recipe, epoch_steps=epoch_steps), sites, seed)


def fedavg(recipe: Recipe, sites: Sites, seed: int) -> nn.Module:
    """Run FedAvg (McMahan et al. 2017, arXiv 1602.05629), with one epoch per round.

    Each round has new optimizers. Buffers are averaged like parameters.
    """
    model = recipe.initial_model(seed)
    members = [copy.deepcopy(model) for _ in sites.training]
    mixer = Mixer(FedAvg(), members, [len(targets) for _, targets in sites.training])
    for epoch in _epochs(recipe, model, sites.validation):
        for index, (member, data) in enumerate(zip(members, sites.training, strict=True)):
            count = recipe.steps_per_epoch(data)
            steps = recipe.steps(member, data, seed=member_seed(seed, index), first=epoch * count)
            _advance(steps, count)
        mixer.mix()
        model.load_state_dict(members[0].state_dict())
    return model


def fedavg_with_momentum(
    recipe: Recipe, sites: Sites, seed: int, *, rounds: int, momentum: float
) -> nn.Module:
    """Run FedAvgM (Hsu et al. 2019, arXiv 1909.06335), and return its last model.

    The members keep their optimizers from round to round. Buffers are averaged without momentum.
    """
    model = recipe.initial_model(seed)
    members = [copy.deepcopy(model) for _ in sites.training]
    sizes = [len(targets) for _, targets in sites.training]
    mixer = Mixer(FedAvg(momentum=momentum), members, sizes)
    loops = [
        recipe.steps(members[index], data, seed=member_seed(seed, index))
        for index, data in enumerate(sites.training)
    ]
    plans = list(map(recipe.plan, sites.training))
    for number in range(rounds):
        for loop, plan in zip(loops, plans, strict=True):
            _advance(loop, plan * (number + 1) // rounds - plan * number // rounds)
        mixer.mix()
    return members[0]


def staggered_fedavg(
    recipe: Recipe, sites: Sites, seed: int, *, starts: Sequence[int], ends: Sequence[int]
) -> nn.Module:
    """Run FedAvg with members that start at different steps, and return its last model.

    The members keep their optimizers. The recipe must have one epoch of `epoch_steps`, and a later
    member fits the schedule to the steps that are left.

    Args:
        recipe: The members' recipe.
        sites: Their data.
        seed: Of the initial weights and the batches.
        starts: The step at which each member starts. The first is 0.
        ends: The step at which each round ends.
    """
    model = recipe.initial_model(seed)
    members = [copy.deepcopy(model) for _ in sites.training]
    loops = []
    for index, (member, data) in enumerate(zip(members, sites.training, strict=True)):
        own_recipe = replace(recipe, epoch_steps=recipe.epoch_steps - starts[index])
        loops.append(own_recipe.steps(member, data, seed=member_seed(seed, index)))
    for first, end in pairwise([0, *ends]):
        present = [index for index, start in enumerate(starts) if start < end]
        for index in present:
            members[index].load_state_dict(members[0].state_dict())
        sizes = [len(sites.training[index][1]) for index in present]
        mixer = Mixer(FedAvg(), [members[index] for index in present], sizes)
        for index in present:
            _advance(loops[index], end - max(first, starts[index]))
        mixer.mix()
    return members[0]


def _score(method: Method, recipe: Recipe, sites: Sites, seed: int) -> float:
    return recipe.score(method(recipe, sites, seed), sites.test)


def _advance(steps: Iterator[Tensor], count: int) -> None:
    deque(islice(steps, count), maxlen=0)


def _epochs(recipe: Recipe, model: nn.Module, validation: Sequence[Pairs]) -> Iterator[int]:
    """Yield the epochs, and then load the best epoch's weights, if there is validation data.

    Training stops early as with Lightning's `EarlyStopping`.
    """
    if not validation:
        yield from range(recipe.epochs)
        return
    sizes = [len(targets) for _, targets in validation]
    best_score = -math.inf
    best_epoch = 0
    best_state = copy.deepcopy(model.state_dict())
    for epoch in range(recipe.epochs):
        yield epoch
        score = fmean([recipe.validate(model, data) for data in validation], weights=sizes)
        if score > best_score:
            best_score = score
            best_epoch = epoch
            best_state = copy.deepcopy(model.state_dict())
        if recipe.patience is not None and epoch - best_epoch >= recipe.patience:
            break
    model.load_state_dict(best_state)
