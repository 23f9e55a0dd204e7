"""A model and how to train it, as chosen for one machine. Members and baselines use the same."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from itertools import chain, islice, repeat
from statistics import fmean

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, TensorDataset

from benchmarks.common.data import Pairs

BATCH_SIZE_MIN = 4


class Batches(Enum):
    """How sites of unequal size apply a recipe."""

    OWN = auto()  # Each passes over its data once per epoch.
    REPEATED = auto()  # All take the largest site's steps, and the others repeat their data.
    DIVIDED = auto()  # Likewise, but they also divide the batch among themselves by their sizes.


def accuracy(outputs: Tensor, labels: Tensor) -> float:
    """Return the accuracy in percent."""
    return 100 * float((outputs.argmax(1) == labels).float().mean())


def mean_dice(outputs: Tensor, masks: Tensor) -> float:
    """Return the mean Dice coefficient of all classes but the background, in percent."""
    found = outputs.argmax(1)
    pairs = [(found == label, masks == label) for label in range(1, outputs.shape[1])]
    return 100 * fmean(float(2 * (a & b).sum() / (a.sum() + b.sum())) for a, b in pairs)


def r_squared(outputs: Tensor, targets: Tensor) -> float:
    """Return the explained variance in percent."""
    return 100 * float(1 - mse_loss(outputs, targets) / targets.var())


def constant(progress: float) -> float:
    """Keep the learning rate."""
    return 1.0


def linear(progress: float) -> float:
    """Decay to zero, as the `Trainer` of transformers does."""
    return 1 - progress


def cosine(progress: float) -> float:
    """Decay to zero."""
    return (1 + math.cos(math.pi * progress)) / 2


def warm_cosine(progress: float) -> float:
    """Warm up for a tenth of the run, and decay to zero."""
    return min(10 * progress, cosine(progress))


def briefly_warm_cosine(progress: float) -> float:
    """Warm up for a twentieth of the run, and decay to zero."""
    return min(1.0, 0.05 + 20 * progress) * cosine(progress)


def polynomial(progress: float) -> float:
    """Decay to zero, as nnU-Net does."""
    return (1 - progress) ** 0.9


def stepwise(progress: float, *, factor: float = 0.1, periods: float = 3) -> float:
    """Fall by `factor` after each of several equal periods."""
    return factor ** int(periods * progress)


def stepwise_warmup(progress: float) -> float:
    """Rise from almost zero in two jumps, as a scheduler does that steps once per epoch."""
    return min(1.0, 0.001 + int(10 * progress) / 2)


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """The settings of a training script.

    Attributes:
        optimizer: Takes the parameters.
        schedule: Maps the fraction of training that is done to a factor on the learning rate.
        warmup_steps: The rate also rises linearly for this many steps, however short the plan is.
        epoch_steps: If positive, a site divides its data into this many batches, of any size.
        repeats: Whether those batches have `batch_size` instead, and repeat the data as needed.
        monitors_loss: Whether the best epoch has the lowest loss, instead of the highest metric.
        patience: Training stops this many epochs after the best epoch.
        metric: In percent. Higher is better.
    """

    model: Callable[[], nn.Module]
    optimizer: Callable[..., Optimizer]
    schedule: Callable[[float], float] = constant
    warmup_steps: int = 0
    epochs: int = 8
    batch_size: int = 32
    epoch_steps: int = 0
    repeats: bool = False
    clip_norm: float | None = None
    monitors_loss: bool = False
    patience: int | None = None
    criterion: Callable[[Tensor, Tensor], Tensor] = cross_entropy
    metric: Callable[[Tensor, Tensor], float] = accuracy

    def initial_model(self, seed: int) -> nn.Module:
        """Seed the global generator, and return a new model."""
        torch.manual_seed(seed)
        return self.model()

    def steps_per_epoch(self, data: Pairs) -> int:
        """Return the number of full batches."""
        return self.epoch_steps or len(data[0]) // self.batch_size

    def plan(self, data: Pairs) -> int:
        """Return the number of steps in all epochs."""
        return self.epochs * self.steps_per_epoch(data)

    def for_sites(self, sizes: Sequence[int], batches: Batches) -> list[Recipe]:
        """Return the recipe of each site, given their numbers of samples."""
        if batches is Batches.OWN:
            return [self] * len(sizes)
        batch_sizes = [self.batch_size] * len(sizes)
        if batches is Batches.DIVIDED:
            shares = (size / sum(sizes) for size in sizes)
            batch_sizes = [max(BATCH_SIZE_MIN, round(each * self.batch_size)) for each in shares]
        steps = max(sizes) // max(batch_sizes)
        equal = replace(self, epoch_steps=steps, repeats=True)
        return [replace(equal, batch_size=size) for size in batch_sizes]

    def loader(self, data: Pairs, *, seed: int) -> DataLoader[tuple[Tensor, ...]]:
        """Return a loader whose batches depend only on the seed, and not on other members."""
        dataset = TensorDataset(*data)
        steps = self.steps_per_epoch(data)
        divides = self.epoch_steps and not self.repeats
        size = len(dataset) // steps if divides else self.batch_size
        generator = torch.Generator().manual_seed(seed)
        rows = RandomSampler(dataset, num_samples=steps * size, generator=generator)
        batches = BatchSampler(rows, size, drop_last=True)
        return DataLoader(dataset, batch_size=None, sampler=batches, generator=generator)

    def loss(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean loss of a batch."""
        return self.criterion(_outputs(model, inputs), targets)

    @torch.no_grad()
    def score(self, model: nn.Module, data: Pairs) -> float:
        """Return the metric, with the running statistics that the model holds."""
        inputs, targets = data
        return self.metric(_outputs(model.eval(), inputs), targets)

    @torch.no_grad()
    def held_out_loss(self, model: nn.Module, data: Pairs) -> float:
        """Like `score`, for the loss."""
        return float(self.loss(model.eval(), *data))

    def validate(self, model: nn.Module, data: Pairs) -> float:
        """Return the score that selects the best epoch. Higher is better."""
        return -self.held_out_loss(model, data) if self.monitors_loss else self.score(model, data)

    def steps(
        self, model: nn.Module, data: Pairs, *, seed: int, first: int = 0
    ) -> Iterator[Tensor]:
        """Train with a new optimizer from step `first` to the end, and yield each step's loss."""
        plan = self.plan(data)
        train_step = self.make_train_step(model, plan=plan, first=first)
        model.train()  # A pretrained part may have been loaded in evaluation mode.
        batches = chain.from_iterable(repeat(self.loader(data, seed=seed)))
        for batch in islice(batches, first, plan):
            if not model.training:
                model.train()
            yield train_step(batch)

    def make_train_step(
        self, model: nn.Module, *, plan: int, first: int = 0
    ) -> Callable[[Sequence[Tensor]], Tensor]:
        """Return a function that trains on a batch and returns its loss, with a new optimizer."""
        optimizer = self.optimizer(model.parameters())
        scheduler = LambdaLR(optimizer, lambda step: self._rate_factor(first + step, plan))

        def train_step(batch: Sequence[Tensor]) -> Tensor:
            loss: Tensor = optimizer.step(partial(self._backward, model, *batch))
            scheduler.step()
            return loss

        return train_step

    def _rate_factor(self, step: int, plan: int) -> float:
        warmup = step / self.warmup_steps if step < self.warmup_steps else 1.0
        return warmup * self.schedule(step / plan)

    def _backward(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        model.zero_grad()
        loss = self.loss(model, inputs, targets)
        loss.backward()
        if self.clip_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), self.clip_norm)
        return loss.detach()


def member_seed(seed: int, index: int) -> int:
    """Return the seed of a site's batches, which is the same for p2pnode and for FedAvg."""
    return 100 * seed + index


def _outputs(model: nn.Module, inputs: Tensor) -> Tensor:
    outputs = model(inputs)
    return outputs if isinstance(outputs, Tensor) else outputs.logits
