"""Small models with the recipes of long runs: a warm-up, and a rate that decays to zero."""

from __future__ import annotations

import copy
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy
from torch.optim import SGD, AdamW, Optimizer

from benchmarks.common import data

BATCH_SIZE = 32
BATCHES_AT_ONCE = 100
WARM_UP_FRACTION = 0.02


class Workload(ABC):
    """All members take the same number of epochs, and the largest takes `steps` steps.

    Attributes:
        shards: The indices of each member's samples.
        plans: Each member's number of steps.
    """

    rate: float
    is_higher_better: bool

    def __init__(self, *, members: int, steps: int, seed: int) -> None:
        self.seed = seed
        self.shards = self._split(members, np.random.default_rng(seed))
        largest = max(map(len, self.shards))
        self.plans = [round(steps * len(shard) / largest) for shard in self.shards]
        torch.manual_seed(seed)
        self._initial = self._network()

    def model(self) -> nn.Module:
        """Return a model with the initial weights."""
        return copy.deepcopy(self._initial)

    def steps(
        self, model: nn.Module, shard: Tensor, plan: int, *, batch_size: int = BATCH_SIZE
    ) -> Iterator[Tensor]:
        """Train, and yield the loss after each optimizer step."""
        optimizer = self._optimizer(model)
        [group] = optimizer.param_groups
        group["initial_lr"] = self.rate  # As a scheduler would.
        batches = self._batches(shard, batch_size)
        for step in range(plan):
            position = (step + 0.5) / plan
            warm_up = min(1.0, position / WARM_UP_FRACTION)
            group["lr"] = self.rate * warm_up * (1 + math.cos(math.pi * position)) / 2
            inputs, targets = next(batches)
            loss = cross_entropy(model(inputs), targets)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            yield loss

    def _batches(self, shard: Tensor, size: int) -> Iterator[data.Pairs]:
        generator = torch.Generator().manual_seed(self.seed + int(shard[0]))
        while True:
            chosen = torch.randint(len(shard), (BATCHES_AT_ONCE * size,), generator=generator)
            inputs, targets = self.samples(shard[chosen])
            yield from zip(inputs.split(size), targets.split(size), strict=True)

    @abstractmethod
    def score(self, model: nn.Module) -> float:
        """Evaluate a model on held-out data."""

    @abstractmethod
    def _split(self, members: int, rng: np.random.Generator) -> list[Tensor]: ...

    @abstractmethod
    def _network(self) -> nn.Module: ...

    @abstractmethod
    def _optimizer(self, model: nn.Module) -> Optimizer: ...

    @abstractmethod
    def samples(self, indices: Tensor) -> data.Pairs: ...


class Skewed(Workload):
    """Fashion-MNIST at 14 by 14 pixels, split by Dirichlet 0.3. The score is an accuracy in %."""

    rate = 0.05
    is_higher_better = True
    _alpha = 0.3
    _pixel_deviation = 0.353  # The rate is tuned for pixels that span 1.

    @torch.no_grad()
    def score(self, model: nn.Module) -> float:
        images, labels = data.fashion_mnist().held_out
        outputs = model.eval()(self._downscaled(images).flatten(1))
        return 100 * float((outputs.argmax(1) == labels).float().mean())

    def _downscaled(self, images: Tensor) -> Tensor:
        return self._pixel_deviation * avg_pool2d(images, 2)[:, 0]

    def _split(self, members: int, rng: np.random.Generator) -> list[Tensor]:
        images, self._labels = data.fashion_mnist().training
        self._images = self._downscaled(images)
        owners = np.empty(len(images), int)
        for label in range(data.CLASSES):
            has_label = self._labels.numpy() == label
            shares = rng.dirichlet([self._alpha] * members)
            owners[has_label] = rng.choice(members, has_label.sum(), p=shares)
        return [torch.from_numpy(np.flatnonzero(owners == index)) for index in range(members)]

    def _network(self) -> nn.Module:
        return nn.Sequential(*self._layer(196), *self._layer(72), nn.Linear(72, data.CLASSES))

    def _layer(self, inputs: int) -> list[nn.Module]:
        return [nn.Linear(inputs, 72), nn.ReLU()]

    def _optimizer(self, model: nn.Module) -> Optimizer:
        return SGD(model.parameters(), self.rate, momentum=0.9, weight_decay=5e-4, fused=True)

    def samples(self, indices: Tensor) -> data.Pairs:
        """Half of the images are flipped, and about a third are shifted."""
        images = self._images[indices]
        images[::2] = images[::2].flip(2)
        for first, shift in enumerate([(0, 1), (1, 0), (0, -1), (-1, 0)]):
            images[first::13] = images[first::13].roll(shift, (1, 2))
        return images.flatten(1), self._labels[indices]


class SkewedBatchNorm(Skewed):
    """The same, with BatchNorm."""

    rate = 0.1

    def _layer(self, inputs: int) -> list[nn.Module]:
        return [nn.Linear(inputs, 72, bias=False), nn.BatchNorm1d(72), nn.ReLU()]


class Text(Workload):
    """The next character of Shakespeare, from random pages. The score is a loss."""

    rate = 0.004
    is_higher_better = False
    _context = 8
    _page = 1000
    _test_pages = 40

    @torch.no_grad()
    def score(self, model: nn.Module) -> float:
        inputs, targets = self.samples(self.test)
        return float(cross_entropy(model(inputs), targets))

    def _split(self, members: int, rng: np.random.Generator) -> list[Tensor]:
        characters = np.frombuffer(data.shakespeare_bytes(), np.uint8)
        self._text = torch.from_numpy(np.unique(characters, return_inverse=True)[1])
        starts = self._page * torch.from_numpy(rng.permutation(len(characters) // self._page))
        pages = starts[:, None] + torch.arange(self._page - self._context)
        self.test = pages[: self._test_pages].flatten()
        return [pages[self._test_pages + index :: members].flatten() for index in range(members)]

    def _network(self) -> nn.Module:
        symbols = int(self._text.max()) + 1
        return nn.Sequential(
            nn.Embedding(symbols, 12),
            nn.Flatten(),
            nn.Linear(12 * self._context, 120),
            nn.ReLU(),
            nn.Linear(120, symbols),
        )

    def _optimizer(self, model: nn.Module) -> Optimizer:
        return AdamW(model.parameters(), self.rate, weight_decay=0.05, fused=True)

    def samples(self, indices: Tensor) -> data.Pairs:
        contexts = indices[:, None] + torch.arange(self._context)
        return self._text[contexts], self._text[indices + self._context]


WORKLOADS: dict[str, type[Workload]] = {
    "skewed": Skewed,
    "batchnorm": SkewedBatchNorm,
    "text": Text,
}
