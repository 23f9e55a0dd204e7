"""Create the tasks of simulated nodes, adapted to a scenario."""

import dataclasses
import logging
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from p2pnode.config.privacy import parse_private
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.adapter.layers import Adaptation
from p2pnode.learning.files.model_files import load_state
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.registry import is_user_code
from p2pnode.simulations.attacks import Attack
from p2pnode.simulations.attacks.data import BACKDOOR_CLASS, is_square_image, with_trigger
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.data import (
    Pairs,
    SharedArrays,
    is_plain,
    join_data,
    require_tensors,
    select_samples,
)
from p2pnode.simulations.training.networks import (
    Shift,
    convolutional,
    lenet,
    multilayer_perceptron,
    shift_named,
)
from p2pnode.simulations.training.outliers import DATA_OUTLIERS
from p2pnode.simulations.training.pretraining import pretrain
from p2pnode.simulations.training.state import cloned
from p2pnode.tasks.adapter import Bases, adapt, choose_bases
from p2pnode.tasks.balanced import BalancedCrossEntropy, without_balancing
from p2pnode.tasks.buffer import buffer_of
from p2pnode.tasks.loading import make
from p2pnode.tasks.partition import SPLITS
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Shard, Task
from p2pnode.user_code.loading import load_function, name_of

if TYPE_CHECKING:
    from p2pnode.tasks.task import Data

log = logging.getLogger(__name__)

# Used if the task sets none.
EVALUATION_BATCH = 1000


class TaskBuilder:
    """Creates each node's task, with the data, model and optimizer that the scenario asks for.

    Attributes:
        backdoor_samples: Test images with a backdoor's trigger. Set by `poison_data` if the
            scenario has an attack and the task has suitable images.
        adaptation: Set by `build` if the task has an adapter.
    """

    def __init__(
        self, scenario: Scenario, world: World, device: torch.device, lr_factor: float
    ) -> None:
        self._scenario = scenario
        self._world = world
        self._device = device
        self._lr_factor = lr_factor
        self._outlier_kind = str(scenario.outlier_kind)
        self._arrays = SharedArrays()
        self._shift: Shift | None = None
        self._pretrained: State | None = None
        self._bases: Bases | None = None
        self.backdoor_samples: Samples | None = None
        self.adaptation: Adaptation | None = None
        split = scenario.split
        self._split = load_function("split", split) if is_user_code(split) else split

    def shard(self, row: int) -> Shard:
        """Return the shard that a node's task is asked for."""
        scenario = self._scenario
        alpha = scenario.alpha or None
        return Shard(*scenario.part(row), scenario.seed, alpha, self._split, scenario.node_classes)

    def build(self, row: int, shards: dict[int, Data]) -> Task:
        """Create a node's task.

        Its training data is added to `shards` unless it is already there.
        """
        scenario = self._scenario
        index = row % scenario.nodes  # A node that joins later reuses an earlier node's data.
        # The entries of a ledger only make sense on top of the same initial weights.
        do_islands_differ = scenario.islands > 1 and not scenario.with_ledger
        island = ["island", scenario.island(row)] if do_islands_differ else []
        init = self._world.seed("init", *(island if scenario.same_init else [row]))
        shard = self.shard(row)
        task = make(scenario.task, shard, init, is_known=bool(shards))
        if buffer_of(task) is not None:
            raise ConfigError(
                "simulations do not support a SampleBuffer",
                "give the task fixed data",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="task",
            )
        if scenario.split != SPLITS[0] and not shard.splits:
            raise ConfigError(
                f"task '{name_of(scenario.task)}' divides its data itself, without shard.split",
                "leave split out",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="split",
            )
        if scenario.alpha and not shard.splits and row == 0:
            log.warning("the task does not call shard.split, so alpha may have no effect")
        task.train_data, task.test_data = self._arrays.share((task.train_data, task.test_data))
        is_new = index not in shards
        if is_new:
            shards[index] = select_samples(task, "train_data", partial(self._choose_samples, index))
            if scenario.disjoint_classes:
                pairs = require_tensors(shards[index], "disjoint_classes")
                shards[index] = _island_samples(pairs, scenario.island(row), scenario.islands)
        # Copy it, because the user's function may return one task for several nodes.
        task = dataclasses.replace(task, eval_batch_size=task.eval_batch_size or EVALUATION_BATCH)
        task.batch_size = scenario.batch_size or task.batch_size
        # Data that stays on one machine needs no noise.
        is_shared = scenario.baseline not in ("alone", "pooled")
        task.private = (scenario.private or parse_private(task.private)) if is_shared else None
        self._set_optimizer(task)
        if scenario.hidden or scenario.convolutional:
            data = require_tensors(shards[index], "hidden")
            if data[1].is_floating_point():
                raise ConfigError(
                    "hidden and convolutional build classifiers, but this task has no classes.",
                    code=ErrorCode.CONFLICTING_SETTINGS,
                    subject="hidden" if scenario.hidden else "convolutional",
                )
            task.model = self._network(task, *data, init)
        if is_new and self._outlier_kind in DATA_OUTLIERS:
            shards[index] = self._as_prepared_by(
                index, task, require_tensors(shards[index], "outlier_kind")
            )
        if scenario.shift:
            if self._shift is None:
                images, labels = _test_tensors(task, "shift")
                self._shift = shift_named(scenario.shift, images)
                self._shifted_test = (self._shift(images), labels)
            task.test_data = self._shifted_test
            if is_new:
                images, labels = require_tensors(shards[index], "shift")
                shards[index] = (self._shift(images), labels)
        if scenario.pretrain_steps:
            self._pretrain(task.model)
        # Balance the loss by the samples that the node actually has.
        if isinstance(task.loss, BalancedCrossEntropy) and is_plain(shards[index]):
            task.loss = BalancedCrossEntropy(require_tensors(shards[index], "task")[1])
        if task.adapter is not None:
            self._adapt(task, row, shards[index])
        return task

    def _adapt(self, task: Task, row: int, data: Data) -> None:
        """Node 0 finds the bases, as a swarm's creator does."""
        if self._bases is None and row == 0:
            creator = dataclasses.replace(task, train_data=data)
            self._bases = choose_bases(creator, is_private=task.private is not None)
        elif self._bases is None:
            self.build(0, {})
        assert self._bases is not None
        self.adaptation = adapt(task, self._bases)

    def _set_optimizer(self, task: Task) -> None:
        scenario = self._scenario
        if scenario.lr:
            task.optimizer = partial(
                torch.optim.SGD,
                lr=scenario.lr,
                momentum=scenario.momentum,
                weight_decay=scenario.weight_decay,
            )
            task.schedule = None
        if self._lr_factor != 1:
            schedule = task.schedule or (lambda _: 1.0)
            task.schedule = lambda age: self._lr_factor * schedule(age)

    def _as_prepared_by(self, node: int, task: Task, data: Pairs) -> Pairs:
        """Return `data` as this node would prepare it, which differs only for an outlier."""
        change = DATA_OUTLIERS.get(self._outlier_kind) if self._scenario.is_outlier(node) else None
        if change is None:
            return data
        return change(*data, _count_classes(task, data[1], "outlier_kind"))

    def pool_data(self, shards: dict[int, Data], task: Task) -> None:
        """Give node 0, whose task this is, the training data of all nodes."""
        for node in range(1, self._scenario.nodes):
            self.build(node, shards)
        pooled = join_data(list(shards.values()))
        shards.clear()
        shards[0] = pooled
        task.loss = without_balancing(task).loss

    def poison_data(self, shards: dict[int, Data], task: Task) -> None:
        """Poison the attackers' shards, and prepare the test images of a backdoor."""
        scenario = self._scenario
        if not scenario.attack:
            return
        attack = Attack(scenario.attack)
        inputs, labels = (
            tensor[: scenario.test_samples] for tensor in _test_tensors(task, "attack")
        )
        if labels.is_floating_point() and attack.data:
            raise ConfigError(
                "an attack on labels needs a classification task",
                "choose another task or attack",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="attack",
            )
        for attacker in range(scenario.honest_nodes, scenario.nodes):
            for change in attack.data:
                shards[attacker] = change(
                    *require_tensors(shards[attacker], "attack"), int(labels.max()) + 1
                )
        if is_square_image(inputs) and labels.dim() == 1 and not labels.is_floating_point():
            others = labels != BACKDOOR_CLASS
            self.backdoor_samples = Samples(
                (with_trigger(inputs)[others], torch.full_like(labels[others], BACKDOOR_CLASS)),
                self._device,
            )

    def _choose_samples(self, index: int, count: int) -> Sequence[int]:
        """Choose the samples that a node learns from."""
        limit = self._scenario.node_samples
        if not 0 < limit < count:
            return range(count)
        return sorted(self._world.randomness("samples", index).sample(range(count), limit))

    def _network(self, task: Task, inputs: Tensor, targets: Tensor, init: int) -> nn.Module:
        """Build the scenario's model for this data, with weights drawn from the seed `init`."""
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(init)
            outputs = _count_classes(task, targets, "hidden")
            if self._scenario.convolutional and self._scenario.hidden:
                return lenet(inputs[0].numel(), self._scenario.hidden, outputs)
            if self._scenario.convolutional:
                return convolutional(inputs[0].numel(), outputs)
            return multilayer_perceptron(inputs[0].numel(), self._scenario.hidden, outputs)

    def _pretrain(self, model: nn.Module) -> None:
        """Load the pretrained weights into `model`, training them on first use."""
        scenario = self._scenario
        if self._pretrained is None:
            pretrain(
                make(scenario.task, Shard(0, 1, scenario.seed), 0),
                model,
                scenario.pretrain_steps,
                scenario.seed,
            )
            self._pretrained = cloned(tensors.state_of(model))
        load_state(model, self._pretrained)


def _count_classes(task: Task, labels: Tensor, key: str) -> int:
    """A shard's `labels` may lack the last classes. `key` is the setting that needs their count."""
    return max(int(_test_tensors(task, key)[1].max()), int(labels.max())) + 1


def _island_samples(pairs: Pairs, island: int, islands: int) -> Pairs:
    """Return only the samples of an island's classes."""
    inputs, targets = pairs
    is_local = targets % islands == island
    if targets.is_floating_point() or not is_local.any():
        raise ConfigError(
            f"a node of island {island} has no samples of its classes",
            "lower islands",
            "raise alpha",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="disjoint_classes",
        )
    return inputs[is_local], targets[is_local]


def _test_tensors(task: Task, key: str) -> Pairs:
    """Return all test data as tensors, for the scenario key `key`."""
    return require_tensors(select_samples(task, "test_data"), key)
