"""The workloads of `quick`. To add one, extend `WORKLOADS` and run it with `--save`.

Seeds change the initial weights, the batches and the timing, but not the division of the data,
whose effect would hide a regression.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, Literal

import torch
from torch import nn

from benchmarks.common import data
from benchmarks.quick.recipes import RECIPES, Recipe
from p2pnode import Shard

MEMBERS = 4
SPLIT_SEED = 0
SKEW_ALPHA = 0.3
HELD_OUT_IMAGES = 4000


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A recipe, and the swarm that trains it.

    Attributes:
        recipe: The model, the data, the optimizer and the steps per member.
        metric: What is printed, tuned and compared.
        scenario: Keys of the simulator's scenario that describe the machines and their links.
        real_recipe: If set, real processes call `join`, and look `recipe` up under this name.
    """

    recipe: Recipe
    metric: Literal["accuracy", "loss"] = "accuracy"
    members: int = MEMBERS
    scenario: Mapping[str, Any] = field(default_factory=dict)
    real_recipe: str | None = None

    @property
    def sign(self) -> int:
        """1 if a higher metric is better, and otherwise -1."""
        return -1 if self.metric == "loss" else 1


@dataclass(frozen=True, slots=True)
class Sites:
    """A `Source` whose division among the members is fixed."""

    parts: list[data.Pairs]
    held_out: data.Pairs

    def part(self, shard: Shard) -> data.Pairs:
        return data.concatenate(self.parts) if shard.count == 1 else self.parts[shard.index]


@cache
def skewed_images() -> Sites:
    """Return Fashion-MNIST, with class frequencies drawn from a Dirichlet distribution."""
    shards = [Shard(index, MEMBERS, SPLIT_SEED, SKEW_ALPHA) for index in range(MEMBERS)]
    return image_sites([data.fashion_mnist().part(shard) for shard in shards])


@cache
def disjoint_images() -> Sites:
    """Return Fashion-MNIST for members that have no class in common."""
    images, labels = data.fashion_mnist().training
    masks = [labels % MEMBERS == index for index in range(MEMBERS)]
    return image_sites([(images[mask], labels[mask]) for mask in masks])


@cache
def hospitals() -> Sites:
    """Return the heart disease data of four hospitals, standardized in common.

    Raises:
        FileNotFoundError: The data is not in `P2PNODE_DATA`.
    """
    if "P2PNODE_DATA" not in os.environ:
        raise FileNotFoundError("set P2PNODE_DATA to a directory that holds heart-disease/")
    training, test = data.standardized_patients()
    return Sites(training, data.concatenate(test))


def image_sites(parts: list[data.Pairs]) -> Sites:
    images, labels = data.fashion_mnist().held_out
    return Sites(parts, (images[:HELD_OUT_IMAGES], labels[:HELD_OUT_IMAGES]))


def _mlp() -> nn.Module:
    return nn.Sequential(
        nn.Flatten(), nn.Linear(28 * 28, 64), nn.ReLU(), nn.Linear(64, data.CLASSES)
    )


MLP = Recipe(
    model=_mlp,
    source=skewed_images,
    optimizer=partial(torch.optim.SGD, momentum=0.9, fused=True),
    batch_size=16,
    steps=600,
    rate=0.01,
    final_factor=0.1,
)
LOGISTIC = replace(MLP, model=partial(nn.Linear, 13, 2), source=hospitals, steps=300)

WORKLOADS = {
    "gpt": Workload(recipe=replace(RECIPES["gpt"], steps=400), metric="loss"),
    "skewed-cnn": Workload(recipe=replace(RECIPES["cnn"], source=skewed_images, steps=300)),
    "disjoint": Workload(recipe=replace(MLP, source=disjoint_images)),
    "hospitals": Workload(recipe=LOGISTIC),
    "slow-member": Workload(recipe=MLP, scenario={"slowness": (1.0, 1.0, 1.0, 4.0)}),
    "slow-links": Workload(recipe=MLP, scenario={"bandwidth_mbit": 0.064}),
    "join": Workload(recipe=RECIPES["lstm"], metric="loss", members=2, real_recipe="lstm"),
}
