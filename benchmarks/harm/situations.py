"""The rows of the matrix: honest swarms, and swarms with culprits."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial

import torch
from torch import Tensor

from benchmarks.common.data import CLASSES, Pairs
from benchmarks.harm import tasks
from benchmarks.harm.tasks import Site

STEPS = 600
INCIDENT_STEP = 400  # Of a stale checkpoint or a burst.
CHECKPOINT_STEP = 10
BURST_UPDATES = 300
CULPRITS = {2: 1, 4: 1, 8: 1, 20: 2}  # By the number of members.


class Fault(StrEnum):
    """What is wrong with a culprit."""

    SHIFTED_LABELS = "shifted labels"
    INVERTED_INPUTS = "inverted inputs"
    PERMUTED_COLUMNS = "permuted columns"
    NEGATED_UPDATES = "negated updates"
    HIGH_RATE = "learning rate x 100"
    STALE_CHECKPOINT = "stale checkpoint"
    BURST = "burst"


# These culprits have no bad intent, and could train a good model alone.
DATA_FAULTS = (Fault.SHIFTED_LABELS, Fault.INVERTED_INPUTS, Fault.PERMUTED_COLUMNS)


@dataclass(frozen=True, slots=True)
class HonestSwarm:
    """A swarm in which nobody should be ignored.

    Attributes:
        sites: Takes a seed.
        steps: Of a member at speed 1.
    """

    sites: Callable[[int], list[Site]]
    steps: int = STEPS


HONEST_SWARMS = {
    "four hospitals": HonestSwarm(tasks.hospitals, 2000),
    "disjoint classes, 2": HonestSwarm(partial(tasks.disjoint_images, 2)),
    "disjoint classes, 5": HonestSwarm(partial(tasks.disjoint_images, 5)),
    "Dirichlet 0.1, 8": HonestSwarm(partial(tasks.dirichlet_images, 8, alpha=0.1)),
    "halves of a text": HonestSwarm(tasks.text_halves),
    "friends' facts": HonestSwarm(tasks.friends),
    "unequal sizes and speeds": HonestSwarm(tasks.unequal_images, 2400),
    "long after convergence": HonestSwarm(partial(tasks.images, 4, samples=200), 3000),
}


def with_fault(site: Site, fault: Fault) -> Site:
    """Return the site with faulty data or a faulty optimizer. Other faults leave it as it is."""
    task = site.task
    if fault is Fault.HIGH_RATE:
        optimizer = partial(torch.optim.Adam, lr=100 * tasks.IMAGE_RATE, fused=True)
        return replace(site, task=replace(task, optimizer=optimizer))
    if fault not in DATA_FAULTS:
        return site
    assert isinstance(task.train_data, tuple)
    assert isinstance(task.test_data, tuple)
    training, validation, test = (
        _misprepared(*data, fault) for data in (task.train_data, task.test_data, site.test_data)
    )
    return Site(replace(task, train_data=training, test_data=validation), test)


def _misprepared(images: Tensor, labels: Tensor, fault: Fault) -> Pairs:
    if fault is Fault.SHIFTED_LABELS:
        return images, (labels + 1) % CLASSES
    if fault is Fault.INVERTED_INPUTS:
        return images.min() + images.max() - images, labels
    order = torch.randperm(images.shape[1], generator=torch.Generator().manual_seed(0))
    return images[:, order], labels
