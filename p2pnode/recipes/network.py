"""The shared model for tables: a linear model, plus a neural network that corrects it.

The network sees learned sines of each number (Gorishniy et al. 2022, arXiv 2203.05556) and an
embedding of each category. All weights have a Gaussian prior, which is weakest for the linear part
and strongest for the sines' amplitudes and the embeddings. With few or noisy rows, the result stays
close to logistic or ridge regression. With more evidence, single columns earn their detail.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor, nn
from torch.nn.functional import dropout, embedding

from p2pnode.recipes.columns import CategoricalColumn, Column, NumericColumn

# These were chosen together, on other splits of the tables in benchmarks/tables/.
WIDTH = 128
WAVES = 16  # Per number.
ALL_WAVES_MAX = 1024  # A wide table gets fewer per number.
FREQUENCY_EXPONENTS = (-0.5, 1.2)  # Of ten, in radians per standard deviation.
EMBEDDING_SIZE = 8
INITIAL_DETAIL = 0.05  # Of amplitudes and embeddings.
DROPOUT = 0.15
LINEAR_PRECISION = 2.0
NETWORK_PRECISION = 7.0
DETAIL_PRECISION = 50.0
NETWORK_RATE = 0.01
# Adam must not amplify a gradient that only this many rows support. Otherwise each small member
# fits the network to its own noise, faster than the prior shrinks it.
EPSILON_ROWS = 4.0
# The linear part takes nearly plain gradient steps. Members with different data would normalize
# them differently, and their sum would miss the pooled optimum.
LINEAR_RATE = 0.1
LINEAR_EPSILON = 0.5
REGRESSION_RATE = LINEAR_RATE / 4  # The squared error has at least four times the curvature.


@dataclass(frozen=True, slots=True)
class ParameterGroup:
    """Adam's settings for some parameters.

    Attributes:
        learning_rate: At the start of training.
        prior: The precision of a Gaussian prior, divided by the number of training examples.
        epsilon: Gradients far below this take the steps of SGD.
    """

    parameters: list[Tensor]
    learning_rate: float
    prior: float = 0.0
    epsilon: float = 1e-8


class LinearModel(nn.Module):
    """Maps inputs of shape (rows, features) to logits, or to values in the label's units.

    Attributes:
        numeric: The positions of the inputs that are numbers.
        categorical: The positions of the other inputs.
        offsets: For each of those, its first row in a table of all categories.
    """

    def __init__(self, columns: Sequence[Column], label: Column) -> None:
        super().__init__()
        self.label = label
        owners = [column for column in columns for _ in range(column.width)]
        is_number = torch.tensor([isinstance(column, NumericColumn) for column in owners])
        self.numeric = is_number.nonzero()[:, 0]
        self.categorical = (~is_number).nonzero()[:, 0]
        sizes = [1 + len(each.categories) for each in owners if isinstance(each, CategoricalColumn)]
        self.offsets = torch.tensor([0, *accumulate(sizes)])[:-1]
        outputs = len(label.categories) if isinstance(label, CategoricalColumn) else 1
        self.slopes = nn.Parameter(torch.zeros(len(self.numeric), outputs))
        self.effects = nn.Parameter(torch.zeros(sum(sizes), outputs))
        self.bias = nn.Parameter(torch.zeros(outputs))

    def forward(self, inputs: Tensor) -> Tensor:
        categories = inputs[:, self.categorical].long() + self.offsets
        scores = self.scores(inputs[:, self.numeric], categories)
        if isinstance(self.label, NumericColumn):
            return scores.squeeze(1) * self.label.scale + self.label.mean
        return scores

    def scores(self, numbers: Tensor, categories: Tensor) -> Tensor:
        """Return logits or standardized values, of shape (rows, outputs)."""
        return numbers @ self.slopes + embedding(categories, self.effects).sum(1) + self.bias


class TableModel(LinearModel):
    """Adds the network, whose output starts at zero."""

    def __init__(self, columns: Sequence[Column], label: Column) -> None:
        super().__init__(columns, label)
        numbers = len(self.numeric)
        waves = min(WAVES, math.ceil(ALL_WAVES_MAX / max(1, numbers)))
        frequencies = torch.logspace(*FREQUENCY_EXPONENTS, waves)
        self.frequencies = nn.Parameter(frequencies.repeat(numbers, 1))
        self.phases = nn.Parameter(math.tau * torch.rand(numbers, waves))
        self.amplitudes = nn.Parameter(torch.full((numbers, waves), INITIAL_DETAIL))
        embeddings = torch.randn(len(self.effects), EMBEDDING_SIZE)
        self.embeddings = nn.Parameter(INITIAL_DETAIL * embeddings)
        self.first = nn.Linear(numbers * (1 + waves) + EMBEDDING_SIZE * len(self.offsets), WIDTH)
        self.second = nn.Linear(WIDTH, WIDTH)
        self.last = nn.Parameter(torch.zeros(WIDTH, len(self.bias)))

    def scores(self, numbers: Tensor, categories: Tensor) -> Tensor:
        waves = self.amplitudes * torch.sin(numbers[..., None] * self.frequencies + self.phases)
        embedded = embedding(categories, self.embeddings)
        hidden = torch.cat([numbers, waves.flatten(1), embedded.flatten(1)], dim=1)
        for layer in (self.first, self.second):
            hidden = dropout(layer(hidden).relu(), DROPOUT, self.training)
        return super().scores(numbers, categories) + hidden @ self.last

    def parameter_groups(self, rows: int) -> list[ParameterGroup]:
        """Return the optimizer's settings for this many training rows."""
        rate = REGRESSION_RATE if isinstance(self.label, NumericColumn) else LINEAR_RATE
        linear = partial(ParameterGroup, learning_rate=rate, epsilon=LINEAR_EPSILON)
        network = partial(ParameterGroup, learning_rate=NETWORK_RATE, epsilon=EPSILON_ROWS / rows)
        layers: list[Tensor] = [self.first.weight, self.second.weight, self.last]
        return [
            linear([self.bias]),
            linear([self.slopes, self.effects], prior=LINEAR_PRECISION / rows),
            network([self.frequencies, self.phases, self.first.bias, self.second.bias]),
            network(layers, prior=NETWORK_PRECISION / rows),
            network([self.amplitudes, self.embeddings], prior=DETAIL_PRECISION / rows),
        ]
