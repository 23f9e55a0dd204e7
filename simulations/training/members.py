"""Measure what a member gains from joining a swarm, also next to outliers (`joining.toml`).

At the end of a run, three models are compared on data like the member's: one trained alone for the
same number of steps, the shared model, and the personalized model. A member never trains on its
test data.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from p2pnode.simulations.training.data import Pairs

# samples of each member
HELD_OUT = 100
TESTED = 500

Change = Callable[[Tensor, Tensor, int], Pairs]

# Data that isn't prepared as that of the others: from inputs, labels and the number of classes to
# the member's own form
ODD_DATA: Mapping[str, Change] = {
    "shifted": lambda x, y, classes: (x, (y + 1) % classes),
    "inverted": lambda x, y, classes: (x.min() + x.max() - x, y),
    "unnormalised": lambda x, y, classes: (3 * x + 2, y),
    "random": lambda x, y, classes: (
        x,
        torch.randint(classes, y.shape, generator=torch.Generator().manual_seed(0)),
    ),
}
# Published in place of `learned`, a member's difference from the shared model
LIES: Mapping[str, Callable[[Tensor], Tensor]] = {
    "opposite": lambda learned: -learned,
    "opposite8": lambda learned: -8 * learned,
    "poison": lambda learned: -100 * learned,  # as large as counts (`poisoners`)
    "noise8": lambda learned: 8 * learned * torch.sign(torch.randn_like(learned)),
    # Doesn't look like the opposite.
    "sly": lambda learned: torch.where(torch.rand_like(learned) < 0.65, -8.0, 8.0) * learned,
}


@dataclass(frozen=True, slots=True)
class MemberResult:
    """Member at the end of a run. Accuracies are on data like its own.

    `alone`: of a model trained alone for as many steps. `common`: of the shared model, as this
    member sees it. `mine`: of the model fitted to its own data. `ignores`: honest members that it
    ignores. `outlier_ignored_at`: the step at which it first ignored an odd member; for an odd
    member, the step at which it fell silent.
    """

    node: int
    is_odd: bool
    alone: float
    common: float
    mine: float
    ignores: int
    outlier_ignored_at: int | None


def test_data_like(labels: Tensor, test: Pairs, rng: np.random.Generator) -> tuple[Pairs, Pairs]:
    """Draw samples of `test` with classes as frequent as in `labels`: some to choose models by, and
    others to test the choice.
    """
    inputs, targets = test
    classes = int(max(labels.max(), targets.max())) + 1
    shares = torch.bincount(labels, minlength=classes).double() / len(labels)
    weights = (shares / torch.bincount(targets, minlength=classes).clamp(min=1))[targets].numpy()
    halves = np.array_split(rng.permutation(len(targets)), 2)
    chosen = [
        rng.choice(half, count, p=weights[half] / weights[half].sum())
        for half, count in zip(halves, (HELD_OUT, TESTED), strict=True)
    ]
    return (inputs[chosen[0]], targets[chosen[0]]), (inputs[chosen[1]], targets[chosen[1]])
