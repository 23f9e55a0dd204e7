"""The workloads of `epochs`: a model, its data and its optimizer, as chosen for one machine."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.optim import LBFGS, SGD, Adam, AdamW, Optimizer
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.common.data import Pairs
from benchmarks.epochs import models, sites

WARMUP_FRACTION = 0.05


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


def _constant(progress: float) -> float:
    return 1.0


def _linear(progress: float) -> float:
    return 1 - progress


def _polynomial(progress: float) -> float:
    return (1 - progress) ** 0.9


def _stepwise(progress: float) -> float:
    return 0.3 ** int(progress / 0.4)


def _cosine(progress: float) -> float:
    warmup = min(1.0, 0.05 + progress / WARMUP_FRACTION)
    return warmup * math.cos(math.pi / 2 * progress) ** 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """What the members and the baselines train.

    Attributes:
        script: The module in this package whose `train` the members run. Its `load` reads the
            file that `train` has saved.
        sites: Takes a seed.
        optimizer: Takes the parameters.
        schedule: Maps the fraction of training that is done to a factor on the learning rate.
        batch_size: None stands for all of a member's data.
        monitors_loss: Whether the best epoch has the lowest loss, instead of the highest metric.
        patience: Training stops this many epochs after the best epoch.
        step_s: The steps of the member that trains longest are padded to this duration.
        stops_at: The fraction of the epochs after which the second member leaves its loop.
        fedavg_rounds: If positive, FedAvg has this many rounds, and a tuned server momentum.
        rival: The baseline that the worst member must match. With None, there are no targets.
    """

    script: str = "plain_script"
    sites: Callable[[int], sites.Sites]
    model: Callable[[], nn.Module]
    optimizer: Callable[..., Optimizer]
    schedule: Callable[[float], float] = _constant
    epochs: int = 8
    batch_size: int | None = 32
    clip_norm: float | None = None
    monitors_loss: bool = False
    patience: int | None = None
    criterion: Callable[[Tensor, Tensor], Tensor] = cross_entropy
    metric: Callable[[Tensor, Tensor], float] = accuracy
    step_s: float = 0.05
    stops_at: float = 1.0
    fedavg_rounds: int = 0
    rival: str | None = "fedavg"

    def initial_model(self, seed: int) -> nn.Module:
        """Seed the global generator, and return a new model."""
        torch.manual_seed(seed)
        return self.model()

    def loader(self, data: Pairs) -> DataLoader[tuple[Tensor, ...]]:
        """Return a loader for training."""
        dataset = TensorDataset(*data)
        return DataLoader(dataset, self.batch_size or len(dataset), shuffle=True, drop_last=True)

    def plan(self, data: Pairs) -> int:
        """Return the number of steps in all epochs."""
        return self.epochs * len(self.loader(data))

    def loss(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean loss of a batch."""
        return self.criterion(_outputs(model, inputs), targets)

    @torch.no_grad()
    def score(self, model: nn.Module, data: Pairs) -> float:
        """Return the metric, with the running statistics that the model holds."""
        inputs, targets = data
        return self.metric(_outputs(model.eval(), inputs), targets)

    @torch.no_grad()
    def validate(self, model: nn.Module, data: Pairs) -> float:
        """Return the score that selects the best epoch. Higher is better."""
        if self.monitors_loss:
            return -float(self.loss(model.eval(), *data))
        return self.score(model, data)

    def steps(self, model: nn.Module, data: Pairs, *, first_epoch: int = 0) -> Iterator[Tensor]:
        """Train with a new optimizer until the last epoch ends, and yield each step's loss."""
        loader = self.loader(data)
        train_step = self.make_train_step(model, epoch_steps=len(loader), first_epoch=first_epoch)
        for _ in range(first_epoch, self.epochs):
            model.train()
            for batch in loader:
                yield train_step(batch)

    def make_train_step(
        self, model: nn.Module, *, epoch_steps: int, first_epoch: int = 0
    ) -> Callable[[Sequence[Tensor]], Tensor]:
        """Return a function that trains on a batch and returns its loss, with a new optimizer."""
        optimizer = self.optimizer(model.parameters())
        scheduler = LambdaLR(
            optimizer, lambda step: self.schedule((first_epoch + step / epoch_steps) / self.epochs)
        )

        def train_step(batch: Sequence[Tensor]) -> Tensor:
            loss: Tensor = optimizer.step(partial(self._backward, model, *batch))
            scheduler.step()
            return loss

        return train_step

    def _backward(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        model.zero_grad()
        loss = self.loss(model, inputs, targets)
        loss.backward()
        if self.clip_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), self.clip_norm)
        return loss.detach()


def _outputs(model: nn.Module, inputs: Tensor) -> Tensor:
    outputs = model(inputs)
    return outputs if isinstance(outputs, Tensor) else outputs.logits


WORKLOADS = {
    "cnn": Workload(
        sites=sites.skewed_images,
        model=models.cnn,
        optimizer=partial(AdamW, lr=3e-3, fused=True),
        schedule=_cosine,
    ),
    "forecast": Workload(
        sites=sites.rentals_by_season,
        model=models.Forecaster,
        optimizer=partial(Adam, lr=5e-3, fused=True),
        schedule=_stepwise,
        criterion=mse_loss,
        metric=r_squared,
    ),
    "lightning": Workload(
        script="lightning_script",
        sites=sites.skewed_images_with_validation,
        model=models.mlp,
        optimizer=partial(Adam, lr=3e-3, fused=True),
        epochs=20,
        batch_size=64,
        monitors_loss=True,
        patience=3,
    ),
    # The schedule and the clipping are the defaults of the `Trainer`.
    "trainer": Workload(
        script="trainer_script",
        sites=sites.skewed_images_with_validation,
        model=models.vision_transformer,
        optimizer=partial(AdamW, lr=3e-3, weight_decay=0.0, fused=True),
        schedule=_linear,
        epochs=6,
        clip_norm=1.0,
        monitors_loss=True,
    ),
    "few-steps": Workload(
        sites=sites.shuffled_rentals,
        model=models.regressor,
        optimizer=partial(LBFGS, max_iter=10, line_search_fn="strong_wolfe"),
        epochs=12,
        batch_size=None,
        criterion=mse_loss,
        metric=r_squared,
        step_s=1.0,
        rival="best_alone",
    ),
    "disjoint": Workload(
        sites=sites.disjoint_classes,
        model=models.mlp,
        optimizer=partial(Adam, lr=1e-3, fused=True),
        epochs=5,
        step_s=0.03,
    ),
    "odd-member": Workload(
        sites=sites.one_odd_member,
        model=models.mlp,
        optimizer=partial(Adam, lr=1e-3, fused=True),
        epochs=10,
    ),
    "resnet": Workload(
        sites=sites.skewed_images,
        model=models.resnet,
        optimizer=partial(SGD, lr=0.05, momentum=0.9, weight_decay=5e-4, fused=True),
        schedule=_cosine,
    ),
    "long": Workload(
        sites=sites.many_skewed_images,
        model=models.mlp,
        optimizer=partial(SGD, lr=0.02, momentum=0.9, weight_decay=5e-4, fused=True),
        schedule=_cosine,
        epochs=15,
        step_s=0.015,
        fedavg_rounds=250,
    ),
    "unet": Workload(
        sites=sites.four_scanners,
        model=models.UNet,
        optimizer=partial(Adam, lr=2e-3, fused=True),
        schedule=_polynomial,
        batch_size=8,
        metric=mean_dice,
    ),
    "pretrained": Workload(
        sites=sites.skewed_photos,
        model=models.PretrainedResNet,
        optimizer=partial(AdamW, lr=1e-3, fused=True),
        schedule=_cosine,
        epochs=5,
        batch_size=16,
        step_s=0.14,
    ),
    "minilm": Workload(
        sites=sites.skewed_reviews,
        model=models.ReviewClassifier,
        optimizer=partial(AdamW, lr=2e-4, weight_decay=0.0, fused=True),
        schedule=_linear,
        epochs=3,
        batch_size=8,
        step_s=0.2,
    ),
}
WORKLOADS["pretrained-eval"] = replace(
    WORKLOADS["pretrained"], model=partial(models.PretrainedResNet, keeps_statistics=True)
)
WORKLOADS["resnet-constant"] = replace(WORKLOADS["resnet"], schedule=_constant)
WORKLOADS["resnet-similar"] = replace(WORKLOADS["resnet"], sites=sites.similar_images)
WORKLOADS["similar"] = replace(WORKLOADS["cnn"], sites=sites.similar_images)
WORKLOADS["early-stop"] = replace(WORKLOADS["cnn"], stops_at=0.5, rival=None)
