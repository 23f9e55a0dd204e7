"""Draws an ordinary run from a seed. Nothing here depends on how p2pnode would do in it."""

import copy
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, partial

import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.optim import SGD, Adam, AdamW

from benchmarks.workloads import baselines, models, recipe, sites
from benchmarks.workloads.recipe import Recipe
from benchmarks.workloads.sites import Sites

MEMBERS_MIN = 2
MEMBERS_MAX = 16
STEPS = (100, 200, 400, 800, 1500, 3000)
SIZES = (500, 3000)  # Samples per member, on average.
ALPHAS = (None, None, None, 1.0, 0.3, 0.1)  # Of a Dirichlet distribution. None is IID.
RATE_FACTORS = (1 / 3, 1.0, 3.0)
STAGGERS = (0.05, 0.15, 0.3)  # Members start within this fraction of an open-ended run.
PASSAGE_CHARACTERS = 16
BACKBONE_FEATURES = 16 * 4 * 4

OPTIMIZERS = {
    "sgd": partial(SGD, momentum=0.9, fused=True),
    "adamw": partial(AdamW, fused=True),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Family:
    """A kind of model with its data.

    Attributes:
        recipe: Its optimizer, schedule and length are replaced.
        sites: Takes a seed, `members`, `size` and `alpha`.
        member_steps_max: Limits members times steps, and so a run's CPU time.
    """

    recipe: Recipe
    sites: Callable[..., Sites] = sites.divided_clothes
    member_steps_max: int = 6400


def _new_head() -> nn.Module:
    return models.NewHead(copy.deepcopy(_backbone()), features=BACKBONE_FEATURES)


@cache
def _backbone() -> nn.Module:
    """Return the convolutions of a model that has learned from images which no member has."""
    pretraining = Recipe(model=models.normalized_cnn, optimizer=partial(Adam, lr=0.003), epochs=2)
    images = sites.spare_clothes()
    with torch.random.fork_rng(devices=[]):
        return baselines.pooled(pretraining, Sites(training=[images], test=images), seed=0)[:5]


_recipe = partial(Recipe, optimizer=SGD)  # Each run replaces the optimizer.

FAMILIES = {
    "mlp": Family(recipe=_recipe(model=models.mlp)),
    "batchnorm": Family(recipe=_recipe(model=models.normalized_cnn)),
    "transformer": Family(
        recipe=_recipe(
            model=partial(models.Transformer, width=32, context=PASSAGE_CHARACTERS),
            batch_size=8,
            clip_norm=1.0,
        ),
        sites=partial(sites.passages, context=PASSAGE_CHARACTERS),
        member_steps_max=3200,
    ),
    "regression": Family(
        recipe=_recipe(model=models.autoencoder, criterion=mse_loss, metric=recipe.r_squared),
        sites=partial(sites.unlabeled, source=sites.divided_clothes),
    ),
    "head": Family(recipe=_recipe(model=_new_head)),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """What a seed has drawn.

    Attributes:
        family: A key of `FAMILIES`.
        uses_daemons: Whether simulated daemons train a task. Otherwise scripts call `join`.
        steps: Of each member, or of the first if the others start later.
        stagger: The fraction of the run within which members start. With 0, the run is planned.
        size: Samples per member, on average.
        alpha: The skew of the members' data, or None if they are IID.
        optimizer: A key of `OPTIMIZERS`.
        has_schedule: Whether the rate warms up and decays to zero, or is constant.
        rate_factor: On the best rate for one machine; see `rates`.
        mode: The learning mode, which is not drawn.
    """

    family: str
    uses_daemons: bool
    members: int
    steps: int
    stagger: float
    size: int
    alpha: float | None
    optimizer: str
    has_schedule: bool
    rate_factor: float
    mode: str = "sparse"

    @property
    def is_planned(self) -> bool:
        return not self.stagger

    def recipe(self, rate: float) -> Recipe:
        """Return the members' recipe at a learning rate."""
        return replace(
            FAMILIES[self.family].recipe,
            optimizer=partial(OPTIMIZERS[self.optimizer], lr=rate),
            schedule=recipe.briefly_warm_cosine if self.has_schedule else recipe.constant,
            epochs=1,
            epoch_steps=self.steps,
            repeats=True,
        )

    def sites(self, seed: int) -> Sites:
        """Return the members' data."""
        divide = FAMILIES[self.family].sites
        return divide(seed, members=self.members, size=self.size, alpha=self.alpha)


def draw(seed: int, mode: str = "sparse") -> Run:
    """Return the run of a seed. The logarithm of the number of members is uniform.

    Only daemons have other modes than `sparse`.
    """
    rng = random.Random(seed)
    family = rng.choice(list(FAMILIES))
    members = round(MEMBERS_MIN * (MEMBERS_MAX / MEMBERS_MIN) ** rng.random())
    steps_max = FAMILIES[family].member_steps_max / members
    return Run(
        family=family,
        uses_daemons=rng.random() < 0.5 or mode != "sparse",
        members=members,
        steps=rng.choice([steps for steps in STEPS if steps <= steps_max]),
        stagger=rng.choice(STAGGERS) if rng.random() < 0.5 else 0.0,
        size=rng.choice(SIZES),
        alpha=rng.choice(ALPHAS),
        optimizer=rng.choice(list(OPTIMIZERS)),
        has_schedule=rng.random() < 0.5,
        rate_factor=rng.choice(RATE_FACTORS),
        mode=mode,
    )
