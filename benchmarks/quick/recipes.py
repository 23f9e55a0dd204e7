"""Recipes: a model, its data and its optimizer, as a user would choose them for one machine.

Every method trains the same `Task` from the same initial weights, and is scored in the same way.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim import SGD, Adam, AdamW, Optimizer

from benchmarks.common import data
from benchmarks.quick import models
from p2pnode import Shard, Task
from p2pnode.protocols.encoding.tensors import State
from p2pnode.tasks.samples import Batch, Samples

CPU = torch.device("cpu")
WARMUP_FRACTION = 0.05
VALIDATION_SAMPLES = 64  # Of a member's own data.
EVALUATION_BATCH = 200


class Score(NamedTuple):
    """A model's quality on held-out data."""

    loss: float
    accuracy: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """A training recipe.

    Attributes:
        optimizer: Takes the parameters and the learning rate.
        steps: The usual number of optimizer steps per member.
        rate: The highest learning rate.
        final_factor: The rate warms up, and then falls along a cosine to this fraction. With None,
            it is constant.
    """

    model: Callable[[], nn.Module]
    source: Callable[[], data.Source]
    optimizer: Callable[[list[nn.Parameter], float], Optimizer]
    batch_size: int
    steps: int
    rate: float
    final_factor: float | None = None
    clip_norm: float | None = None

    def task(self, shard: Shard, steps: int) -> Task:
        """Return one member's task. Its learning rate is zero after `steps` steps."""
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(shard.seed)
            model = self.model()
        training = self.source().part(shard)
        validation = _draw(Samples(training, CPU), VALIDATION_SAMPLES)
        return Task(
            model=model,
            train_data=training,
            test_data=(validation.inputs, validation.targets),
            loss=mean_cross_entropy,
            optimizer=partial(self._scheduled_optimizer, steps=steps, done=Counter()),
            batch_size=self.batch_size,
            clip_norm=self.clip_norm,
            eval_batch_size=EVALUATION_BATCH,
        )

    @torch.no_grad()
    def score(self, state: State) -> Score:
        """Evaluate a model's parameters and buffers on the held-out data."""
        with torch.random.fork_rng(devices=[]):
            model = self.model()
        model.load_state_dict(state)
        model.eval()
        inputs, targets = self.source().held_out
        outputs = torch.cat([model(batch) for batch in inputs.split(EVALUATION_BATCH)])
        accuracy = (outputs.argmax(-1) == targets).float().mean()
        return Score(float(mean_cross_entropy(outputs, targets)), float(accuracy))

    def _scheduled_optimizer(
        self, parameters: Iterable[nn.Parameter], steps: int, done: Counter[Tensor]
    ) -> Optimizer:
        """As in a custom loop, the rate follows the member's own steps, unlike `Task.schedule`.

        `done` counts the steps of each copy of the model, by its first parameter, because a dropped
        round replaces the optimizer.
        """
        trained = list(parameters)
        optimizer = self.optimizer(trained, self.rate)
        key = trained[0]
        if done[key] == 1:  # The task's trial step, which is undone.
            done[key] = 0
        for group in optimizer.param_groups:
            group["max_lr"] = group["lr"]  # Drift correction reads the peak rate here.

        def set_rates() -> None:
            for group in optimizer.param_groups:
                group["lr"] = group["max_lr"] * self._rate_factor((done[key] + 1) / steps)

        def count_step(*_: object) -> None:
            done[key] += 1
            set_rates()

        set_rates()
        optimizer.register_step_post_hook(count_step)
        return optimizer

    def _rate_factor(self, progress: float) -> float:
        if progress > 1:
            return 0.0
        if self.final_factor is None:
            return 1.0
        warmup = min(1.0, progress / WARMUP_FRACTION)
        cosine = math.cos(math.pi / 2 * progress) ** 2
        return warmup * (self.final_factor + (1 - self.final_factor) * cosine)


def mean_cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean loss of outputs whose last dimension holds the classes."""
    return cross_entropy(outputs.flatten(0, -2), targets.flatten().long())


def _draw(samples: Samples, count: int) -> Batch:
    return samples.take(np.random.default_rng(0).choice(len(samples), count))


def _decay_groups(parameters: list[nn.Parameter], decay: float) -> list[dict[str, object]]:
    """Apply weight decay to matrices, but not to biases and gains."""
    return [
        {"params": [value for value in parameters if value.dim() > 1], "weight_decay": decay},
        {"params": [value for value in parameters if value.dim() == 1], "weight_decay": 0.0},
    ]


def _gpt_optimizer(parameters: list[nn.Parameter], rate: float) -> Optimizer:
    return AdamW(_decay_groups(parameters, 0.1), rate, betas=(0.9, 0.99), fused=True)


def _cnn_optimizer(parameters: list[nn.Parameter], rate: float) -> Optimizer:
    return SGD(_decay_groups(parameters, 5e-4), rate, momentum=0.9, fused=True)


RECIPES = {
    "gpt": Recipe(
        model=partial(models.Gpt, width=32),
        source=data.shakespeare,
        optimizer=_gpt_optimizer,
        batch_size=2,
        steps=2400,
        rate=0.004,
        final_factor=0.1,
        clip_norm=1.0,
    ),
    "cnn": Recipe(
        model=models.Cnn,
        source=data.fashion_mnist,
        optimizer=_cnn_optimizer,
        batch_size=8,
        steps=1200,
        rate=0.015,
        final_factor=0.0,
    ),
    # This rate is not tuned.
    "lstm": Recipe(
        model=partial(models.Lstm, width=64),
        source=data.shakespeare,
        optimizer=partial(Adam, fused=True),
        batch_size=4,
        steps=800,
        rate=0.01,
        final_factor=0.1,
        clip_norm=1.0,
    ),
}
