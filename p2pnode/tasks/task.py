"""Interface of a user's task: `Task`, and the `Shard` of the data that its function is given.

Owns the two and no loading: see `loading.py`. Imports no torch, since the node's process imports
them too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike

from p2pnode.config.privacy import Private
from p2pnode.errors import ConfigError
from p2pnode.protocols.spsa.recipe import Recipe
from p2pnode.tasks.partition import SPLITS, Indices, by_classes, by_owners, by_times, partition

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer
    from torch.utils.data import Dataset

    Data = tuple[Any, Any] | Dataset[tuple[Any, Any]]


TaskFunction = Callable[["Shard"], "Task"]


@dataclass(frozen=True, slots=True)
class Shard:
    """Part of the data for one node: part `index` of `count`, from a `seed` that all nodes of the
    swarm share.

    `by`: how data are divided, one of `partition.SPLITS`. `alpha`: Dirichlet concentration of
    labels, or of sizes; None for IID parts. `classes`: number of classes for each node, where data
    are divided by classes. `rng` differs between nodes and is the same each time a shard is
    constructed. Raises ConfigError when the numbers don't fit together.
    """

    index: int = 0
    count: int = 1
    seed: int = 0
    alpha: float | None = None
    by: str = "labels"
    classes: int = 2
    rng: np.random.Generator = field(init=False, repr=False, compare=False)
    # Number of samples, for each `split`.
    splits: list[int] = field(init=False, repr=False, compare=False, default_factory=list)

    def __post_init__(self) -> None:
        if not 0 <= self.index < self.count:
            raise ConfigError(
                f"shard {self.index} of {self.count} doesn't exist; count from 0 to "
                f"{self.count - 1}."
            )
        if self.seed < 0:
            raise ConfigError(f"the data seed must be zero or more, not {self.seed}.")
        if self.alpha is not None and not (math.isfinite(self.alpha) and self.alpha > 0):
            raise ConfigError(
                f"the Dirichlet alpha must be above zero, not {self.alpha}; leave it out for IID "
                "shards."
            )
        if self.by not in SPLITS:
            raise ConfigError(
                f"data can't be divided by '{self.by}'; take one of {', '.join(SPLITS)}."
            )
        object.__setattr__(self, "rng", np.random.default_rng([self.seed, self.index, 1]))

    def split(
        self, labels: ArrayLike, owners: ArrayLike | None = None, times: ArrayLike | None = None
    ) -> Indices:
        """Return the indices of this node's samples, sorted, given the labels of all samples (one
        integer each).

        `owners`: the owner of each sample, a name or number. `times`: the time of each sample;
        None: they are in order of time. Every node computes the same partition, so shards are
        disjoint and complete. Raises ConfigError when the data can't be divided so.
        """
        size = math.prod(np.shape(labels))  # np.size of a tensor is its method
        if size != len(labels):  # type: ignore[arg-type]
            raise ConfigError(
                f"shard.split wants one label for each sample, not {tuple(np.shape(labels))}; "
                "give the numbers of classes, such as targets.argmax(1)."
            )
        self.splits.append(size)
        match self.by:
            case "sizes":  # as if all had one label
                return partition(np.zeros(size, int), self.count, self.seed, self.alpha)[self.index]
            case "classes":
                return by_classes(labels, self.count, self.seed, self.classes)[self.index]
            case "owners":
                if owners is None:
                    raise ConfigError(
                        "the task names no owner for its samples; call shard.split(labels, "
                        "owners=...) in it."
                    )
                return by_owners(owners, self.count, self.seed)[self.index]
            case "times":
                return by_times(np.arange(size) if times is None else times, self.count)[self.index]
        return partition(labels, self.count, self.seed, self.alpha)[self.index]


@dataclass(frozen=True, slots=True)
class Metric:
    """Measure of a model's quality in its tests.

    `function(outputs, targets)` is the mean over a batch's samples. `name`: for people.
    `lower_is_better`: as of an error. `of_mean`: converts the mean over all test data: `math.exp`
    of a mean loss is a perplexity. `percent`: the metric goes from 0 to 1 and is shown as percent.
    """

    function: Callable[[Any, Any], Tensor | float]
    name: str = "metric"
    lower_is_better: bool = False
    of_mean: Callable[[float], float] | None = None
    percent: bool = False


@dataclass
class Task:
    """Definition of what a node learns: model, data, and loss and optimizer or a reward.

    `model`: any module. It is called with a batch's inputs: a dict by names, a tuple by position.
    `loss` and `metric` get its outputs unchanged.

    `train_data`, `test_data`: a pair (inputs, targets) of tensors, or of tuples or dicts of
    tensors, whose first dimension counts samples; or a map-style Dataset of pairs (inputs, target).
    A Dataset may grow: its length is read at each epoch.

    `loss(outputs, targets)`: a mean over the batch, a tensor of one element.
    `BalancedCrossEntropy(labels)` is for classes that some nodes see more often than others.

    `optimizer(parameters)`: makes an optimizer of the parameters that require a gradient. Hooks and
    schedulers that the function attaches work as in any training loop, and go on after a restart.

    `batch_size`: samples in one batch. `accumulate`: batches in one step.

    `metric(outputs, targets)`: a number averaged over the test data, or a `Metric` that also has a
    name and a direction. None: the accuracy, where targets are whole numbers and outputs have a
    value for each class.

    `scalars`: the recipe for ledger mode; None: the task can't be learned there, since no step
    sizes fit all tasks.

    `clip_norm`: gradients are scaled down to this norm, all together. None: they aren't.

    `schedule(age)`: a factor for the optimizer's learning rates. `age` counts steps as the swarm
    does: it goes on after a restart and grows to that of others' models, so a node that joins late
    begins at the swarm's rate.

    `precision`: None for that of the model's parameters; `bf16` or `fp16`: forward passes and
    losses under torch's autocast.

    `collate(samples)`: makes a list of samples the pair (inputs, targets), where torch's
    `default_collate` fails: it may pad.

    `workers`: processes that read a Dataset ahead.

    `eval_batch_size`: samples at a time where no gradient is needed. None: `batch_size`.

    `share`: the trained parameters that peers get and merge: names, or a function of a name. None:
    all. The others (a head, norms, embeddings) are trained on this node alone. Frozen parameters
    are never sent.

    `classes`: names of the classes in the order of their numbers, so that nodes notice if they
    number them differently. None: those of the data set or the model's config, if they have any.

    `reward(outputs, targets)`: in place of loss and optimizer, a plain number for the batch; higher
    is better. The task learns by `scalars` without a gradient. It needs no recipe, and its default
    metric is the reward.

    `private`: a privacy budget, as `Private(epsilon=8, steps=1000)` or a dictionary of that. The
    config's `private` replaces it.
    """

    model: nn.Module
    train_data: Data
    test_data: Data
    loss: Callable[[Any, Any], Tensor] = None  # type: ignore[assignment]  # `validate` makes one of a reward
    optimizer: Callable[[Iterable[nn.Parameter]], Optimizer] = None  # type: ignore[assignment]  # never called with a reward
    batch_size: int = 32
    metric: Metric | Callable[[Any, Any], Tensor | float] | None = None
    scalars: Recipe | None = None
    clip_norm: float | None = None
    schedule: Callable[[int], float] | None = None
    precision: str | None = None
    accumulate: int = 1
    collate: Callable[[list[Any]], tuple[Any, Any]] | None = None
    workers: int = 0
    eval_batch_size: int | None = None
    share: Collection[str] | Callable[[str], bool] | None = None
    classes: Sequence[str] | None = None
    reward: Callable[[Any, Any], float] | None = None
    private: Private | dict[str, float] | None = None
