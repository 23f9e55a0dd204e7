"""Measure what a member gains from joining a swarm, even if some peers are faulty or malicious.

At the end of a run, two models are compared on data like the member's: one trained alone for the
same number of steps, and the shared model. A member never trains on its test data.
`p2pnode simulate joining` runs this comparison.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.simulations.training.data import Pairs
from p2pnode.user_code.loading import load_function

# Per member.
VALIDATION_SAMPLES = 100
TEST_SAMPLES = 500

DataTransform = Callable[[Tensor, Tensor, int], Pairs]

# Ways in which a member may prepare its data differently. Each takes inputs, labels and the
# number of classes.
DATA_OUTLIERS: Mapping[str, DataTransform] = {
    "shifted": lambda x, y, classes: (x, (y + 1) % classes),
    "inverted": lambda x, y, classes: (x.min() + x.max() - x, y),
    "unnormalized": lambda x, y, classes: (3 * x + 2, y),
    "random": lambda x, y, classes: (
        x,
        torch.randint(classes, y.shape, generator=torch.Generator().manual_seed(0)),
    ),
}
# What a malicious member publishes instead of its difference from the shared model.
MALICIOUS_UPDATES: Mapping[str, Callable[[Tensor], Tensor]] = {
    "opposite": lambda learned: -learned,
    "opposite8": lambda learned: -8 * learned,
    "poison": lambda learned: -100 * learned,  # So large that values are clipped to the limit.
    "noise8": lambda learned: 8 * learned * torch.sign(torch.randn_like(learned)),
}


def user_update(spec: object) -> Callable[[Tensor], Tensor]:
    """Return the user's own function like those in `MALICIOUS_UPDATES`. Raises `ConfigError`."""
    function = load_function("outlier_kind", spec)

    def distort(learned: Tensor) -> Tensor:
        update = function(learned.clone())
        if not (
            isinstance(update, Tensor) and update.shape == learned.shape and update.isfinite().all()
        ):
            raise ConfigError(
                "outlier_kind must return a finite tensor with the shape of its argument",
                code=ErrorCode.INVALID_VALUE,
                subject="outlier_kind",
            )
        return update.to(learned)

    return distort


@dataclass(frozen=True, slots=True)
class MemberResult:
    """A member's accuracies at the end of a run, on data like its own.

    Attributes:
        node: The member's number.
        is_outlier: Whether it is one of the scenario's `outliers`.
        alone: Accuracy of a model trained alone for the same number of steps.
        shared: Accuracy of the shared model.
    """

    node: int
    is_outlier: bool
    alone: float
    shared: float


def draw_matching_samples(
    labels: Tensor, test: Pairs, rng: np.random.Generator
) -> tuple[Pairs, Pairs]:
    """Draw a validation set and a disjoint test set with the class frequencies of `labels`."""
    inputs, targets = test
    classes = int(max(labels.max(), targets.max())) + 1
    shares = torch.bincount(labels, minlength=classes).double() / len(labels)
    weights = (shares / torch.bincount(targets, minlength=classes).clamp(min=1))[targets].numpy()
    halves = np.array_split(rng.permutation(len(targets)), 2)
    chosen = [
        rng.choice(half, count, p=weights[half] / weights[half].sum())
        for half, count in zip(halves, (VALIDATION_SAMPLES, TEST_SAMPLES), strict=True)
    ]
    return (inputs[chosen[0]], targets[chosen[0]]), (inputs[chosen[1]], targets[chosen[1]])
