"""The interface for user-defined tasks: `Task`, `Metric`, and the `Shard` of a task function.

This module does not import torch, because an application that embeds a node imports it too.
"""

from __future__ import annotations  # Or `inspect.signature` fails on the type-only imports.

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike

from p2pnode.config.privacy import Private
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.tasks.partition import (
    SPLITS,
    Indices,
    Split,
    by_classes,
    by_function,
    by_owners,
    by_times,
    partition,
)

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer
    from torch.utils.data import Dataset

    Data = tuple[Any, Any] | Dataset[tuple[Any, Any]]


TaskFunction = Callable[["Shard"], "Task"]


@dataclass(frozen=True, slots=True)
class Shard:
    """Identifies one node's part of a data set. A task function receives it as its argument.

    Attributes:
        index: This node's part, from 0 to `count - 1`.
        count: Number of parts.
        seed: The seed of the partition. All nodes of a swarm use the same one.
        alpha: The Dirichlet concentration of labels or sizes, or None for IID parts.
        by: How the data is divided: "labels", "sizes", "classes", "owners" or "times". In a
            simulation, it may be a function; see `partition.by_function`.
        classes: Number of classes per node, if `by` is "classes".
        rng: A reproducible generator that differs from node to node.

    Raises:
        ConfigError: An attribute is out of range.
    """

    index: int = 0
    count: int = 1
    seed: int = 0
    alpha: float | None = None
    by: str | Split = "labels"
    classes: int = 2
    rng: np.random.Generator = field(init=False, repr=False, compare=False)
    # Internal: the total number of samples in each call of `split` so far.
    splits: list[int] = field(init=False, repr=False, compare=False, default_factory=list)

    def __post_init__(self) -> None:
        if not 0 <= self.index < self.count:
            raise ConfigError(
                f"shard {self.index} of {self.count} doesn't exist",
                f"count from 0 to {self.count - 1}",
                code=ErrorCode.INVALID_VALUE,
                subject="index",
            )
        if self.seed < 0:
            raise ConfigError(
                f"the data seed must be zero or more, not {self.seed}",
                code=ErrorCode.INVALID_VALUE,
                subject="seed",
            )
        if self.alpha is not None and not (math.isfinite(self.alpha) and self.alpha > 0):
            raise ConfigError(
                f"the Dirichlet alpha must be above zero, not {self.alpha}",
                "leave it out for IID shards",
                code=ErrorCode.INVALID_VALUE,
                subject="alpha",
            )
        if not callable(self.by) and self.by not in SPLITS:
            raise ConfigError(
                f"data can't be divided by '{self.by}'",
                f"choose one of {', '.join(SPLITS)}",
                code=ErrorCode.UNKNOWN_NAME,
                subject="by",
            )
        object.__setattr__(self, "rng", np.random.default_rng([self.seed, self.index, 1]))

    def split(
        self, labels: ArrayLike, owners: ArrayLike | None = None, times: ArrayLike | None = None
    ) -> Indices:
        """Select this node's part of a data set that all nodes can read.

        Every node computes the same partition, so the shards are disjoint and complete.

        Args:
            labels: The integer labels of the whole data set, shape (samples,).
            owners: Each sample's owner as a name or a number, shape (samples,). Required if `by` is
                "owners".
            times: Each sample's time, shape (samples,). Defaults to the order of the samples.

        Returns:
            The sorted indices of this node's samples, as a one-dimensional int64 NumPy array.

        Raises:
            ConfigError: The data cannot be divided as requested.
        """
        size = math.prod(np.shape(labels))  # `np.size` would return a tensor's method.
        if size != len(labels):  # type: ignore[arg-type]
            raise ConfigError(
                f"shard.split expects one label for each sample, not {tuple(np.shape(labels))}",
                "if each sample has one class, pass its index, such as targets.argmax(1)",
                "if it has several labels, pass one of them, such as targets[:, 0]",
                code=ErrorCode.INVALID_VALUE,
                subject="labels",
            )
        self.splits.append(size)
        if callable(self.by):
            return by_function(labels, self.by, self.count, self.seed)[self.index]
        match self.by:
            case "sizes":  # As if all samples had the same label.
                return partition(np.zeros(size, int), self.count, self.seed, self.alpha)[self.index]
            case "classes":
                return by_classes(labels, self.count, self.seed, self.classes)[self.index]
            case "owners":
                if owners is None:
                    raise ConfigError(
                        "the task does not specify sample owners",
                        "call shard.split(labels, owners=...) in it",
                        code=ErrorCode.CANNOT_SPLIT_DATA,
                        subject="owners",
                    )
                return by_owners(owners, self.count, self.seed)[self.index]
            case "times":
                return by_times(np.arange(size) if times is None else times, self.count)[self.index]
        return partition(labels, self.count, self.seed, self.alpha)[self.index]


@dataclass(frozen=True, slots=True)
class Metric:
    """A measure of a model's quality on the test data.

    Attributes:
        function: `function(outputs, targets)` returns one number for all test data. Or a `Metric`
            or `MetricCollection` of torchmetrics.
        name: The name that is displayed.
        lower_is_better: True for an error measure.
        of_mean: Transforms the mean over all test data. For example, `math.exp` turns a mean loss
            into a perplexity. It implies `is_mean`.
        percent: True if the metric ranges from 0 to 1 and is displayed as a percentage.
        is_mean: True if `function` returns a mean over samples. It is then called for each batch,
            and no outputs are kept.

    Example:
        ```python
        mae = Metric(nn.functional.l1_loss, name="MAE", lower_is_better=True, is_mean=True)
        ```
    """

    function: Callable[[Any, Any], Tensor | float]
    name: str = "metric"
    lower_is_better: bool = False
    of_mean: Callable[[float], float] | None = None
    percent: bool = False
    is_mean: bool = False


@dataclass(frozen=True, slots=True)
class SubspaceAdapter:
    """Freezes a pretrained model, and trains some of its layers in the subspace of their inputs.

    An adapted layer computes `layer(x) + coefficients @ basis @ (x, 1)`. The basis holds the
    whitened principal axes of the layer's inputs, and only the coefficients are trained. In
    `scalars` mode, that learns much faster than whole weights or LoRA, with about the memory of
    inference. An export has the original model's names and shapes.

    The member that starts the run finds the bases, and the others download them. **They reveal the
    principal components of that member's inputs to each adapted layer**, unless it has
    `public_data`. It uses a few backward passes through the adapted layers, if the model has any.

    Source: LoRA with a frozen first factor (Zhang et al. 2023, arXiv 2308.03303), which is taken
    from the inputs (Paischer et al. 2024, arXiv 2410.07170).

    Attributes:
        layers: Names as in `model.named_modules()`, or patterns with `*`. A name selects all linear
            and convolutional layers inside. By default, the last three that affect the loss.
        rank: Axes per layer.
        whitening: Each axis is divided by its standard deviation to this power, from 0 to 1. With
            0.5, a model that is far from its optimum learns faster, but many members swing more.
        public_data: Samples for the bases, in the format of `Task.train_data`. A privacy budget
            and a `SampleBuffer` require them.

    Raises:
        ConfigError: `layers`, `rank` or `whitening` is invalid.

    Example:
        ```python
        Task(model, train_data, test_data, loss, optimizer, adapter=SubspaceAdapter())
        ```
    """

    layers: Sequence[str] | None = None
    _: KW_ONLY
    rank: int = 32
    whitening: float = 1.0
    public_data: Data | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        layers: object = self.layers
        is_list = isinstance(layers, list | tuple) and all(isinstance(each, str) for each in layers)
        if layers is not None and not (is_list and layers):
            raise ConfigError(
                f"invalid adapter layers: expected a list of names, found {layers!r:.80}",
                "pass names such as ['head', 'blocks.5']",
                code=ErrorCode.INVALID_VALUE,
                subject="layers",
            )
        if type(self.rank) is not int or self.rank < 1:
            raise ConfigError(
                f"invalid adapter rank: expected an integer from 1 on, found {self.rank!r}",
                code=ErrorCode.INVALID_VALUE,
                subject="rank",
            )
        if type(self.whitening) not in (int, float) or not 0 <= self.whitening <= 1:
            raise ConfigError(
                f"invalid whitening: expected a number from 0 to 1, found {self.whitening!r}",
                code=ErrorCode.INVALID_VALUE,
                subject="whitening",
            )


@dataclass
class Task:
    """What a node learns: a model, its data, and either a loss and an optimizer or a reward.

    Attributes:
        model: Any module. It is called with a batch's inputs: a dict by keyword, and a tuple by
            position. Its outputs are passed unchanged to `loss` and `metric`.
        train_data: A pair (inputs, targets) of tensors, or of tuples or dicts of tensors, with the
            samples along the first dimension. Or a map-style `Dataset` of (inputs, target) pairs,
            which may grow: its length is read at each epoch. The task runs in the training process,
            so changes to a list in your program never reach it; use a `SampleBuffer` for that.
        test_data: The evaluation data, in the same format.
        loss: `loss(outputs, targets)` returns the mean over a batch, as a one-element tensor. In
            all modes but `sparse`, use `BalancedCrossEntropy` if the class frequencies differ
            between nodes.
        optimizer: `optimizer(parameters)` returns an optimizer for the trainable parameters, or a
            tuple of optimizers that divide them, such as Muon and AdamW. Hooks that it attaches
            work as in any training loop. Torch schedulers are refused: use `schedule`.
        batch_size: Samples per batch.
        metric: `metric(outputs, targets)` returns one number for the outputs and targets of all
            test data. Or a `Metric` or `MetricCollection` of torchmetrics. A `p2pnode.Metric` adds
            a name and a direction. The default is accuracy, if the task is a classification.
        scalars: Step sizes for `scalars` mode. By default, the swarm's creator calibrates them,
            and the others adopt them.
        adapter: Trains a `SubspaceAdapter` in place of the model's own parameters. Use it for a
            pretrained model in `scalars` mode.
        clip_norm: If set, gradients are clipped to this total norm.
        schedule: `schedule(age)` returns a factor for the learning rates. `age` counts the swarm's
            steps: it continues after a restart and catches up with the peers' models, so a node
            that joins late warms up to the swarm's rate, in 20 steps.
        precision: "bf16" or "fp16" to run forward passes and losses under autocast.
        accumulate: Batches per optimizer step.
        collate: `collate(samples)` combines a list of samples into (inputs, targets), for example
            with padding. The default is torch's `default_collate`.
        workers: Number of processes that prefetch from a `Dataset`.
        eval_batch_size: The batch size when no gradient is needed. The default is `batch_size`.
        share: The trainable parameters to share with peers: a list of names, or a predicate on a
            name. Defaults to all of them. The others, such as a site-specific head, are trained
            locally, in `sparse` and `models` mode. Frozen parameters are never sent. A predicate
            also selects the buffers to load from the swarm's initial weights.
        classes: The class names by index, so that nodes notice if they number them differently. By
            default they are taken from the data set or the model's config.
        reward: `reward(outputs, targets)` returns a number for a batch, where higher is better. It
            replaces `loss` and `optimizer`: the task learns in `scalars` mode, without gradients.
            The reward is its default metric.
        private: A privacy budget, such as `Private(epsilon=8, steps=1000)` or the same as a dict.
            The setting `private` overrides it.
        metadata: Values that all members must share, by name, such as a vocabulary or column names:
            JSON-like values or bytes. A node with other values is refused. Call `swarm_metadata` in
            the task function to get the creator's values.
        previous: A model with the layers of this device's earlier run. It gets that run's weights,
            and answers `predict` until `model` is better. A task with a `SampleBuffer` needs this
            only if the earlier task function no longer builds those layers.

    Example:
        ```python
        def make_task(shard: Shard) -> Task:
            indices = shard.split(labels)
            return Task(
                model=nn.Linear(64, 10),
                train_data=(images[indices], labels[indices]),
                test_data=(test_images, test_labels),
                loss=nn.functional.cross_entropy,
                optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
            )
        ```
    """

    model: nn.Module
    train_data: Data
    test_data: Data
    # Both are None only with a reward. Validation then derives a loss, and no optimizer is used.
    loss: Callable[[Any, Any], Tensor] = None  # type: ignore[assignment]
    optimizer: Callable[[Iterable[nn.Parameter]], Optimizer | Sequence[Optimizer]] = None  # type: ignore[assignment]
    batch_size: int = 32
    _: KW_ONLY
    metric: Metric | Callable[[Any, Any], Tensor | float] | None = None
    scalars: ScalarsConfig | None = None
    adapter: SubspaceAdapter | None = None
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
    metadata: Mapping[str, object] | None = None
    previous: nn.Module | None = None
