"""The models, data and schedules of `harm`. If one site differs from the others, it is the last."""

from __future__ import annotations

import copy
import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from enum import Enum, auto
from functools import cache, partial

import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d
from torch.optim import Adam

from benchmarks.common.data import CHARACTERS, CLASSES, Pairs, concatenate, shakespeare
from benchmarks.epochs.sites import Sites
from benchmarks.epochs.workloads import Workload
from p2pnode.tasks.images import mnist_images

SITE_SIZE = 1600  # 50 steps per epoch.
SMALL_SIZE = 96
LARGE_SIZE = 30 * SMALL_SIZE
PRETRAINING_SIZE = 3200
FOREIGN_ODDS = 0.02  # Of a class that belongs to another site, in skewed data.
CONTEXT = 6  # Characters from which the next one is predicted.
WARMUP_STEPS = 100


class Split(Enum):
    """How the sites' images differ."""

    SIMILAR = auto()
    ROTATED = auto()  # By a quarter turn from site to site.
    INVERTED = auto()  # At the last site.
    SKEWED = auto()
    DISJOINT = auto()
    MINORITY = auto()  # Disjoint, and the last site repeats `SMALL_SIZE` images.
    EASY = auto()  # All sites but the last have a single class.


class FixedWarmup(Workload):
    """A workload that warms up for `WARMUP_STEPS`, however short a member's plan is."""

    def steps(self, model: nn.Module, data: Pairs, *, first_epoch: int = 0) -> Iterator[Tensor]:
        fraction = WARMUP_STEPS / self.plan(data)
        scheduled = replace(self, schedule=lambda progress: min(1.0, progress / fraction))
        return Workload.steps(scheduled, model, data, first_epoch=first_epoch)


def constant(progress: float) -> float:
    """Keep the learning rate."""
    return 1.0


def cosine(progress: float) -> float:
    """Decay to zero."""
    return (1 + math.cos(math.pi * progress)) / 2


def warm_cosine(progress: float) -> float:
    """Warm up for a tenth of the run, and decay to zero."""
    return min(10 * progress, cosine(progress))


def stepwise_warmup(progress: float) -> float:
    """Rise from almost zero in two jumps, as a scheduler does that steps once per epoch."""
    return min(1.0, 0.001 + int(10 * progress) / 2)


def stepwise_decay(progress: float) -> float:
    """Fall tenfold after each third of the run."""
    return 0.1 ** int(3 * progress)


def cnn() -> nn.Module:
    """Return a model for images of shape (1, 14, 14)."""
    return nn.Sequential(
        nn.Conv2d(1, 8, kernel_size=4, stride=2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(288, 40),
        nn.ReLU(),
        nn.Linear(40, CLASSES),
    )


def pretrained_cnn() -> nn.Module:
    """Return a `cnn` that has learned ordinary digits. It is the same for all seeds."""
    return copy.deepcopy(_pretrain())


def character_model() -> nn.Module:
    """Return a model that predicts the next character."""
    return nn.Sequential(
        nn.Embedding(CHARACTERS, 12),
        nn.Flatten(),
        nn.Linear(12 * CONTEXT, 80),
        nn.LayerNorm(80),
        nn.GELU(),
        nn.Linear(80, CHARACTERS),
    )


def digit_sites(seed: int, *, split: Split, sizes: Sequence[int]) -> Sites:
    """Draw each site's MNIST images. A skewed test set lacks the classes of the last site."""
    (images, labels), (test_images, test_labels) = _digits()
    generator = torch.Generator().manual_seed(seed)
    last = len(sizes) - 1
    training = []
    tests = []
    for index, size in enumerate(sizes):
        odds = _odds(split, labels, index=index, last=last)
        rows = odds.multinomial(size, replacement=True, generator=generator)
        if split is Split.MINORITY and index == last:
            rows = rows[torch.arange(size) % SMALL_SIZE]
        view = partial(_view, split, index=index, last=last)
        training.append((view(images[rows]), labels[rows]))
        tests.append((view(test_images), test_labels))
    if split in (Split.ROTATED, Split.INVERTED):
        return Sites(training=training, test=concatenate(tests))
    is_tested = (test_labels % len(sizes) != last) | (split is not Split.SKEWED)
    return Sites(training=training, test=(test_images[is_tested], test_labels[is_tested]))


def text_sites(seed: int, *, sizes: Sequence[int]) -> Sites:
    """Draw each site's samples from Tiny Shakespeare."""
    text = shakespeare()
    generator = torch.Generator().manual_seed(seed)
    windows = text.training.unfold(0, CONTEXT + 1, 1)
    parts = [windows[torch.randint(len(windows), (size,), generator=generator)] for size in sizes]
    parts.append(text.held_out[0].unfold(1, CONTEXT + 1, CONTEXT + 1).flatten(0, 1))
    *training, test = [(part[:, :-1].long(), part[:, -1].long()) for part in parts]
    return Sites(training=training, test=test)


def _odds(split: Split, labels: Tensor, *, index: int, last: int) -> Tensor:
    is_own = labels % (last + 1) == index
    if split is Split.SKEWED:
        return torch.where(is_own, 1.0, FOREIGN_ODDS)
    if split in (Split.DISJOINT, Split.MINORITY):
        return is_own.float()
    if split is Split.EASY and index != last:
        return (labels == 1).float()
    return torch.ones(len(labels))


def _view(split: Split, images: Tensor, *, index: int, last: int) -> Tensor:
    if split is Split.ROTATED:
        return images.rot90(index, dims=(2, 3))
    return -images if split is Split.INVERTED and index == last else images


@cache
def _digits() -> tuple[Pairs, Pairs]:
    data = mnist_images()
    training = avg_pool2d(data.train_images.view(-1, 1, 28, 28), kernel_size=2)
    test = avg_pool2d(data.test_images.view(-1, 1, 28, 28), kernel_size=2)
    return (training, data.train_labels), (test, data.test_labels)


@cache
def _pretrain() -> nn.Module:
    sites = partial(digit_sites, split=Split.SIMILAR, sizes=[PRETRAINING_SIZE])
    workload = Workload(sites=sites, model=cnn, optimizer=partial(Adam, lr=0.003), epochs=3)
    with torch.random.fork_rng(devices=[]):
        model = workload.initial_model(seed=0)
        deque(workload.steps(model, sites(seed=0).training[0]), maxlen=0)
    return model
