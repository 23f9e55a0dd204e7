"""The data of the workloads, divided among a few sites."""

from __future__ import annotations

import csv
import gzip
import math
import os
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import avg_pool2d

from benchmarks.common.data import CLASSES, Pairs, concatenate, fashion_mnist

IMAGE_SIDE = 14
TRAINING_IMAGES = 6000
TEST_IMAGES = 3000
SKEW_ALPHA = 0.3
SIZE_RATIOS = (4, 3, 2, 1)  # Before the skew.
SITE_FRACTION_MIN = 0.06
VALIDATION_FRACTION = 0.1

PIXEL_MEAN = 0.286
PIXEL_DEVIATION = 0.353
DISJOINT_SIZES = (500, 2000, 8000)
DISJOINT_SOURCE_IMAGES = 30_000
ODD_CLASSES = 2
ALIKE_SITES = 4
ODD_SOURCE_IMAGES = 10_000

RENTAL_SIZES = (3200, 2400, 1200, 600)
RENTAL_FEATURES = 6
WINDOW_HOURS = 12
HORIZON_HOURS = 6
BLOCK_HOURS = 120  # Windows overlap, so whole blocks are held out.
BLOCKS_PER_TEST_BLOCK = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Sites:
    """The members' data.

    Attributes:
        training: Of each member.
        validation: Of each member, if the script needs it.
        test: Of the whole swarm. No member sees it.
    """

    training: list[Pairs]
    validation: list[Pairs] = field(default_factory=list)
    test: Pairs


def skewed_images(seed: int) -> Sites:
    """Return Fashion-MNIST at half its resolution, with Dirichlet class frequencies."""
    source = fashion_mnist()
    images, labels = _downscaled(source.training, TRAINING_IMAGES)
    owners = _draw_owners(labels, np.random.default_rng(seed))
    masks = [owners == index for index in range(len(SIZE_RATIOS))]
    return Sites(
        training=[(images[mask], labels[mask]) for mask in masks],
        test=_downscaled(source.held_out, TEST_IMAGES),
    )


def skewed_images_with_validation(seed: int) -> Sites:
    """Like `skewed_images`, but each member sets some of its images aside."""
    sites = skewed_images(seed)
    training = []
    validation = []
    for images, labels in sites.training:
        count = round(VALIDATION_FRACTION * len(labels))
        training.append((images[count:], labels[count:]))
        validation.append((images[:count], labels[:count]))
    return Sites(training=training, validation=validation, test=sites.test)


def similar_images(seed: int) -> Sites:
    """Return the images and the sizes of `skewed_images`, dealt out at random."""
    return _shuffled(skewed_images(seed), seed)


def disjoint_classes(seed: int) -> Sites:
    """Return three members with classes of their own, and sizes of 1:4:16."""
    source = fashion_mnist()
    images, labels = _standardized(source.training, DISJOINT_SOURCE_IMAGES)
    owners = _class_ranks(labels, seed) % len(DISJOINT_SIZES)
    training = [
        (images[owners == index][:size], labels[owners == index][:size])
        for index, size in enumerate(DISJOINT_SIZES)
    ]
    return Sites(training=training, test=_standardized(source.held_out, TEST_IMAGES))


def one_odd_member(seed: int) -> Sites:
    """Return four members that share eight classes, and a fifth that has the other two."""
    source = fashion_mnist()
    images, labels = _standardized(source.training, ODD_SOURCE_IMAGES)
    is_odd = _class_ranks(labels, seed) < ODD_CLASSES
    owners = torch.where(is_odd, ALIKE_SITES, torch.arange(len(labels)) % ALIKE_SITES)
    masks = [owners == index for index in range(ALIKE_SITES + 1)]
    return Sites(
        training=[(images[mask], labels[mask]) for mask in masks],
        test=_standardized(source.held_out, TEST_IMAGES),
    )


def rentals_by_season(seed: int) -> Sites:
    """Return windows of hourly bicycle rentals. Each member has one season, whatever the seed."""
    (inputs, targets), seasons = _rental_windows()
    is_test = torch.arange(len(targets)) // BLOCK_HOURS % BLOCKS_PER_TEST_BLOCK == 0
    training = []
    tests = []
    for season, size in enumerate(RENTAL_SIZES, start=1):
        own = ((seasons == season) & ~is_test).nonzero()[-size:, 0]
        held_out = ((seasons == season) & is_test).nonzero()[-size // 4 :, 0]
        training.append((inputs[own], targets[own]))
        tests.append((inputs[held_out], targets[held_out]))
    return Sites(training=training, test=concatenate(tests))


def shuffled_rentals(seed: int) -> Sites:
    """Return the same windows, dealt out at random, so that the members' data are alike."""
    return _shuffled(rentals_by_season(seed), seed)


def _shuffled(sites: Sites, seed: int) -> Sites:
    inputs, targets = concatenate(sites.training)
    order = torch.randperm(len(targets), generator=torch.Generator().manual_seed(seed))
    parts = order.split([len(own) for _, own in sites.training])
    return Sites(training=[(inputs[part], targets[part]) for part in parts], test=sites.test)


def _downscaled(pairs: Pairs, count: int) -> Pairs:
    images, labels = pairs
    return avg_pool2d(images[:count], kernel_size=2), labels[:count]


def _standardized(pairs: Pairs, count: int) -> Pairs:
    images, labels = _downscaled(pairs, count)
    return (images - PIXEL_MEAN) / PIXEL_DEVIATION, labels


def _class_ranks(labels: Tensor, seed: int) -> Tensor:
    """Return each label's position in a random order of the classes."""
    return torch.from_numpy(np.random.default_rng(seed).permutation(CLASSES))[labels]


def _draw_owners(labels: Tensor, rng: np.random.Generator) -> Tensor:
    members = len(SIZE_RATIOS)
    owners = torch.empty_like(labels)
    while True:
        for label in labels.unique():
            shares = rng.dirichlet([SKEW_ALPHA] * members) * SIZE_RATIOS
            rows = labels == label
            drawn = rng.choice(members, int(rows.sum()), p=shares / shares.sum())
            owners[rows] = torch.from_numpy(drawn)
        if owners.bincount(minlength=members).min() >= SITE_FRACTION_MIN * len(labels):
            return owners


def _rental_windows() -> tuple[Pairs, Tensor]:
    """Return inputs of shape (windows, hours, features) with their targets, and their seasons."""
    path = Path(os.environ["P2PNODE_DATA"], "tables", "bike.csv.gz")
    with gzip.open(path, "rt") as file:
        rows = list(csv.DictReader(file))

    def column(name: str) -> Tensor:
        return torch.tensor([float(row[name]) for row in rows])

    angle = column("hr") * math.tau / 24
    rentals = column("cnt") / 200 - 1
    conditions = [column(name) for name in ("workingday", "temp", "hum")]
    hours = torch.stack([rentals, angle.sin(), angle.cos(), *conditions], dim=1)
    windows = hours.unfold(0, WINDOW_HOURS, 1).transpose(1, 2)[:-HORIZON_HOURS]
    first_target = WINDOW_HOURS + HORIZON_HOURS - 1
    return (windows, rentals[first_target:]), column("season")[first_target:]
