"""Learning of simulated nodes: their tasks, models, merges and test accuracy.

Owns the fleet, and the return to an earlier model after a divergent training. Merges are judged and
models evaluated by the code of the daemon's training process (`protocols/merging/merger.py`,
`p2pnode/tasks/evaluation.py`). Must never act before its time: the caller says when a training or a
merge is due.
"""

from __future__ import annotations

import copy
import dataclasses
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.encoding import encoding_named, tensors, with_encoding
from p2pnode.protocols.encoding.tensors import Model, State
from p2pnode.protocols.merging import rule_named
from p2pnode.protocols.merging.base import ModelReader
from p2pnode.protocols.merging.mean import FedAvg
from p2pnode.protocols.merging.merger import Merger, adapt_rule, is_sound
from p2pnode.protocols.modes import LEARNING_MODES
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.sparse.model import is_adapter
from p2pnode.protocols.spsa.model import SpsaModel, trainable
from p2pnode.protocols.spsa.recipe import Recipe
from p2pnode.protocols.wire.entries import EntryCode
from p2pnode.protocols.wire.identity import PeerId, author_of, log_id
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import SCHEMA_BYTES
from p2pnode.simulations.attacks import Attack
from p2pnode.simulations.attacks.data import BACKDOOR_CLASS, is_square_image, with_trigger
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.data import (
    Pairs,
    consolidate,
    is_plain,
    require_tensors,
    select_samples,
)
from p2pnode.simulations.training.fleet import Fleet, batches
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.simulations.training.members import LIES, ODD_DATA, MemberResult, test_data_like
from p2pnode.simulations.training.networks import (
    Shift,
    convolutional,
    multilayer_perceptron,
    shift_named,
)
from p2pnode.simulations.training.optimizers import NotBatchable
from p2pnode.simulations.training.pretraining import pretrain
from p2pnode.simulations.training.sequential_fleet import SequentialFleet
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.simulations.training.state import ParameterArena, cloned, copy_into
from p2pnode.simulations.training.zeroth_order import ZerothOrderModel
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.evaluation import (
    evaluate,
    find_nonfinite_samples,
    resolve_device,
    resolve_metric,
    validation_indices,
)
from p2pnode.tasks.loading import make
from p2pnode.tasks.partition import SPLITS, cache_partitions
from p2pnode.tasks.samples import Batch, Indices, Samples
from p2pnode.tasks.sharing import shared_schema
from p2pnode.tasks.task import Metric, Shard, Task
from p2pnode.training.trial import try_task
from p2pnode.training.watchdog import Heartbeat

if TYPE_CHECKING:
    from p2pnode.tasks.task import Data

log = logging.getLogger(__name__)

SWARM = "simulation"
TRIED = 100  # test samples that show whether a task has a metric
# Test samples at a time, if the task gives no number: the fleet bounds the memory.
EVALUATION_BATCH = 1000


@dataclass(frozen=True, slots=True)
class MergeOutcome:
    """Result of a merge; fields as in `p2pnode.protocols.api.events.Merged`.

    `is_finite`: whether all of the model is. `model`: as the bytes that travel, for the node's
    driver.
    """

    kept: bool
    used: tuple[Digest, ...]
    faults: tuple[tuple[Digest, str], ...]
    loss: float
    harmful: tuple[Digest, ...] = ()
    is_finite: bool = True
    model: bytes | None = None


class RowModel:
    """Model of one node, for its merger (`ModelHost`).

    `known`: as other nodes have it. Judged only if there is a tolerance.
    """

    def __init__(self, learners: Learners, row: int) -> None:
        self._learners = learners
        self._row = row
        self.known = b""
        self._before = State()

    def shared(self) -> State:
        """See `ModelHost`."""
        return self._learners.shared(self._row)

    def change(self, how: Callable[[State], None]) -> None:
        """See `ModelHost`."""
        how(self.shared())

    def published_reader(self) -> ModelReader:
        """See `ModelHost`."""
        known = self.known
        # No partial: `rehearse` copies a merger with all that it keeps.
        return lambda: self._learners.decode(known)

    def replace(self, merged: State) -> tuple[float, float]:
        """See `ModelHost`."""
        learners = self._learners
        row = self._row
        merged = learners.measured(row, merged)
        present = self._loss()
        self._before = {
            name: value.clone() for name, value in learners.fleet.row(row).items() if name in merged
        }
        learners.fleet.put(row, merged)
        return self._loss(), present

    def roll_back(self) -> None:
        """See `ModelHost`."""
        self._learners.fleet.put(self._row, self._before)

    def keep(self) -> None:
        """See `ModelHost`. The caller of the merge publishes the model."""

    def loss_of(self, model: Model) -> float:
        """See `ModelHost`."""
        learners = self._learners
        row = self._row
        return learners.local_loss(row, learners.measured(row, dict(model)))

    def _loss(self) -> float:
        return self._learners.local_loss(self._row) if self._learners.is_judged else 0.0


class Learners:
    """Models of `rows` nodes, those that join later included.

    Raises ConfigError when the scenario's task is unsuitable.

    `first`: the number of the node in row 0, where other processes have those before it.
    `lr_factor`: of the learning rate.
    """

    def __init__(
        self, scenario: Scenario, world: World, rows: int, first: int = 0, *, lr_factor: float = 1.0
    ) -> None:
        self._scenario = scenario
        self._world = world
        self.device = resolve_device(scenario.device)
        self._lr_factor = lr_factor
        torch.set_num_threads(scenario.threads)
        torch.manual_seed(world.seed("torch"))  # dropout and the like
        self._rule = rule_named(scenario.merge)
        self._encoding = encoding_named(scenario.encoding)
        self.is_judged = scenario.merge_tolerance > 0  # merges are judged on local data
        self._shift: Shift | None = None
        self._start: State | None = None  # the pretrained model
        self._marked: Samples | None = None  # test images with a backdoor's trigger
        shards: dict[int, Data] = {}
        nodes = range(first, first + rows)
        tasks = list[Task]()
        room = ParameterArena(rows)
        with cache_partitions():
            for row, node in enumerate(nodes):
                tasks.append(self._task(node, shards))
                room.adopt(row, tasks[row].model.to(self.device))
        self._attack_data(shards, tasks[0])
        shards = consolidate(shards, self.device)
        self._data: list[Samples] = []
        for row, task in enumerate(tasks):
            task.train_data = shards[nodes[row] % scenario.nodes]
            is_new = row < scenario.nodes  # a node that joins later has the data of an earlier one
            self._data.append(
                Samples(task.train_data, self.device, task.collate)
                if is_new
                else self._data[row - scenario.nodes]
            )
        test_data = select_samples(
            tasks[0], "test_data", lambda count: range(min(scenario.test_samples, count))
        )
        self._test = Samples(test_data, self.device, tasks[0].collate)
        self._own_tests = [
            self._own_test(task, node)
            for node, task in zip(nodes, tasks, strict=True)
            if scenario.compare_members
        ]
        mode = LEARNING_MODES[scenario.mode]
        learned = frozenset[str]()  # the buffers that training changes
        if mode.uses_optimizer:  # trains and tests once, as daemons do at their start
            learned = try_task(
                scenario.task, tasks[0], _shard(scenario, 0), self._data[0], self._test, Heartbeat()
            ).learned
        orders = [np.random.default_rng(world.seed("order", node)) for node in nodes]
        self.fleet = self._fleet(tasks, orders)
        self.schema = shared_schema(tasks[0], learned)
        self._names = [spec.name for spec in self.schema.tensors]
        self._tasks = tasks
        self._nodes = nodes
        self.model_bytes_max = self._encoding.size_max(self.schema)  # of an encoded model
        self._validation: dict[int, Indices] = {}  # of rows whose merges were judged
        self.recipe = None if mode.uses_optimizer else _recipe(scenario, tasks[0].scalars)
        # Of the ledger, if there is one.
        self.code: EntryCode | None = None if self.recipe is None else self.recipe.rule
        if mode.uses_optimizer and not mode.exchanges_models:
            trained = sum(value.numel() for value in trainable(tasks[0].model).values())
            self.code = SparseCode(
                trained, scenario.byzantine_max, adapter=is_adapter(tasks[0].model)
            )
        self.parameters = sum(parameter.numel() for parameter in tasks[0].model.parameters())
        if self.code is None:
            few = self._judged_by(0).inputs
            whole = self.fleet.row(0)
            self._rule = adapt_rule(
                self._rule,
                self.schema,
                self.shared(0),
                lambda m: next(self.fleet.outputs([whole | dict(m)], few)),
            )
        self.metric = self._metric_of(tasks[0])
        if scenario.target_accuracy and not self.metric.percent:
            raise ConfigError(
                f"target_accuracy is for an accuracy, and the task has a {self.metric.name}; set "
                "it to 0."
            )
        self._untrained = [
            self._untrained_loss(row) if self.is_judged else 0.0 for row in range(rows)
        ]
        self.hosts = [RowModel(self, row) for row in range(rows)]
        self.mergers = [self.new_merger(row) for row in range(rows)]
        if self.code is None:
            del self._tasks[1:]  # the fleet has their models, and the samples are kept here
        self.testing_s = 0.0  # seconds of all tests so far, to be left out of other measurements

    def _task(self, row: int, shards: dict[int, Data]) -> Task:
        """Make the task of one node, with the model and optimizer of the scenario where it names
        any.
        """
        scenario = self._scenario
        index = row % scenario.nodes  # a node that joins later has the data of an earlier one
        common = ["island", scenario.island(row)] if scenario.islands > 1 else []
        init = self._world.seed("init", *(common if scenario.same_init else [row]))
        shard = _shard(scenario, row)
        task = make(scenario.task, shard, init, is_known=bool(shards))
        if task.private:
            raise ConfigError(
                f"task '{scenario.task}' is private, and simulations add no noise; leave that "
                "out, or run `p2pnode demo`."
            )
        if scenario.split != SPLITS[0] and not shard.splits:
            raise ConfigError(
                f"task '{scenario.task}' divides its data itself, without shard.split; leave "
                "split out."
            )
        if is_new := index not in shards:
            shards[index] = select_samples(task, "train_data", partial(self._some, index))
            if scenario.disjoint_classes:
                own = require_tensors(shards[index], "disjoint_classes")
                shards[index] = _classes(own, scenario.island(row), scenario.islands)
        # a copy, since the function may give one task to several nodes
        task = dataclasses.replace(task, eval_batch_size=task.eval_batch_size or EVALUATION_BATCH)
        task.batch_size = scenario.batch_size or task.batch_size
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
        if scenario.hidden or scenario.convolutional:
            data = require_tensors(shards[index], "hidden")
            if data[1].is_floating_point():
                raise ConfigError(
                    "hidden and convolutional make models that tell classes apart, and this task "
                    "has none."
                )
            task.model = self._network(task, *data, init)
        if is_new and scenario.odd in ODD_DATA:
            shards[index] = self._odd(index, require_tensors(shards[index], "odd"))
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
        # Of the samples that the node has left.
        if isinstance(task.loss, BalancedCrossEntropy) and is_plain(shards[index]):
            task.loss = BalancedCrossEntropy(require_tensors(shards[index], "task")[1])
        return task

    def _own_test(self, task: Task, node: int) -> Pairs:
        """Return test data like the node's own, prepared as it prepares them; its task gets others
        of that kind.
        """
        labels = require_tensors(task.train_data, "compare_members")[1]
        test = _test_tensors(task, "compare_members")
        rng = np.random.default_rng(self._world.seed("own test", node))
        task.test_data, tested = test_data_like(labels, self._odd(node, test), rng)
        return tested

    def _odd(self, node: int, data: Pairs) -> Pairs:
        """Return `data` as that node prepares them."""
        change = ODD_DATA.get(self._scenario.odd) if self._scenario.is_odd(node) else None
        return data if change is None else change(*data, int(data[1].max()) + 1)

    def members(self, models: Mapping[int, LedgerModel]) -> list[MemberResult]:
        """Compare these nodes' models with models trained alone."""
        odd = frozenset(
            author_of(model.sum.log)
            for index, model in models.items()
            if self._scenario.is_odd(index)
        )
        return [
            model.compared(index, self._own_tests[index], odd, self._scenario.seed)
            for index, model in models.items()
            if isinstance(model, SparseLedgerModel)
        ]

    def _fleet(
        self, tasks: Sequence[Task], orders: Sequence[np.random.Generator]
    ) -> Fleet | SequentialFleet:
        """Stack all models if possible; else train each by itself, and log a warning."""
        shapes = [[value.shape for value in task.model.state_dict().values()] for task in tasks]
        for index, its in enumerate(shapes):
            if its != shapes[0]:
                raise ConfigError(
                    f"node {index} has a model of other shapes than node 0, and can't learn with "
                    "it; give all the same."
                )
        if self._scenario.with_ledger:
            # A ledger has models of its own, which start from these.
            return SequentialFleet(tasks, self._data, orders)
        try:
            plain = [
                require_tensors(task.train_data, "") for task in tasks if is_plain(task.train_data)
            ]
            if len(plain) < len(tasks) or not is_plain(self._test.take([0])[:2]):
                raise NotBatchable("its data aren't the same tensors each time")
            return Fleet(tasks, plain, orders)
        except NotBatchable as error:
            log.warning(
                "nodes train one after the other, which is slower: %s, and %s",
                self._scenario.task,
                error,
            )
            return SequentialFleet(tasks, self._data, orders)

    def _metric_of(self, task: Task) -> Metric:
        """Return the metric that tells models apart: the task's metric; its loss, where there are
        neither metric nor classes.
        """
        few = Samples(self._test.take(range(min(TRIED, len(self._test))))[:2], self.device)
        [(_, found)] = evaluate(task, partial(self.fleet.outputs, [self.fleet.row(0)]), few)
        return (
            Metric(task.loss, "test loss", lower_is_better=True)
            if found is None
            else resolve_metric(task)
        )

    def _attack_data(self, shards: dict[int, Data], task: Task) -> None:
        """Change the training data of attackers, and make the test of a backdoor, where the task's
        samples can have one.
        """
        scenario = self._scenario
        if not scenario.attack:
            return
        attack = Attack(scenario.attack)
        inputs, labels = (whole[: scenario.test_samples] for whole in _test_tensors(task, "attack"))
        if labels.is_floating_point() and attack.data:
            raise ConfigError(
                "an attack by labels needs a task with classes; take another task or attack."
            )
        for attacker in range(scenario.honest_nodes, scenario.nodes):
            for change in attack.data:
                shards[attacker] = change(
                    *require_tensors(shards[attacker], "attack"), int(labels.max()) + 1
                )
        if is_square_image(inputs) and labels.dim() == 1 and not labels.is_floating_point():
            others = labels != BACKDOOR_CLASS
            self._marked = Samples(
                (with_trigger(inputs)[others], torch.full_like(labels[others], BACKDOOR_CLASS)),
                self.device,
            )

    def _some(self, index: int, count: int) -> Sequence[int]:
        """Choose the samples that a node learns from."""
        wanted = self._scenario.node_samples
        if not 0 < wanted < count:
            return range(count)
        return sorted(self._world.randomness("samples", index).sample(range(count), wanted))

    def _network(self, task: Task, inputs: Tensor, targets: Tensor, init: int) -> nn.Module:
        """Make the scenario's model for this data, its weights drawn from seed `init`."""
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(init)
            highest = int(_test_tensors(task, "hidden")[1].max())
            outputs = max(highest, int(targets.max())) + 1
            if self._scenario.convolutional:
                return convolutional(inputs[0].numel(), outputs)
            return multilayer_perceptron(inputs[0].numel(), self._scenario.hidden, outputs)

    def _pretrain(self, model: nn.Module) -> None:
        """Give `model` the parameters that all nodes begin with: trained by one machine on all data
        of the task, unshifted.
        """
        scenario = self._scenario
        if self._start is None:
            pretrain(
                make(scenario.task, Shard(0, 1, scenario.seed), 0),
                model,
                scenario.pretrain_steps,
                scenario.seed,
            )
            self._start = cloned(tensors.state_of(model))
        copy_into(model, self._start)

    @property
    def measure(self) -> dict[str, Any]:
        """Name and kind of the metric, as a `Result` has them."""
        return {
            "metric": self.metric.name,
            "lower_is_better": self.metric.lower_is_better,
            "is_share": self.metric.percent,
        }

    @property
    def digest(self) -> bytes:
        """Digest that nodes must agree on at hello: schema and encoding, or in ledger mode schema,
        recipe and start.
        """
        if self.code is None:
            return with_encoding(self.schema.digest, self._encoding.name)
        start = self.encode(tensors.state_of(self._tasks[0].model, self._names))
        recipe = self.code.name.encode() if self.recipe is None else self.recipe.digest
        return sha256(self.schema.digest + recipe + start).digest()[:SCHEMA_BYTES]

    # --- requests of nodes ------------------------------------------------------------------------

    def samples(self, row: int) -> int:
        """Return the number of local training samples."""
        return len(self._data[row])

    def classes(self, row: int) -> dict[int, int]:
        """Return the number of training samples of each class; empty where targets are no class
        numbers.
        """
        samples = self._data[row]
        targets = samples.take(range(len(samples))).targets if samples.is_whole else None
        if not isinstance(targets, Tensor) or targets.dim() != 1 or targets.is_floating_point():
            return {}
        return dict(sorted(Counter(targets.long().tolist()).items()))

    def blob(self, row: int) -> bytes:
        """Return the row's model as the bytes that travel."""
        data = self.hosts[row].known = self.encode(self.shared(row))
        return data

    def shared(self, row: int) -> State:
        """Return the part of a row's model that peers get."""
        state = self.fleet.row(row)
        return {name: state[name] for name in self._names}

    def encode(self, state: State) -> bytes:
        """Encode a model as the bytes that travel."""
        return b"".join(self._encoding.encode(self.schema, state))

    def new_merger(self, row: int) -> Merger:
        """Make the merger of a node that has merged nothing yet."""
        scenario = self._scenario
        momentum = (
            scenario.merge_momentum
            if "merge_momentum" in LEARNING_MODES[scenario.mode].keys
            else 0.0
        )
        return Merger(
            self._rule,
            self.schema,
            untrained_loss=self._untrained[row],
            tolerance=scenario.merge_tolerance,
            momentum=momentum,
            evaluate_individually=self.is_judged,
        )

    def ledger_model(self, row: int, author: PeerId, life: int) -> LedgerModel:
        """Make the ledger model of node `author`; every `life` of it draws other batches."""
        task = self._tasks[row]
        rng = np.random.default_rng(self._world.seed("probes", row, life))
        scenario = self._scenario
        model = copy.deepcopy(task.model)
        log = log_id(author, 0)
        if self.recipe is None:
            task = dataclasses.replace(task, model=model)
            fitting = int(scenario.cycle_s / scenario.step_s)
            return SparseLedgerModel(
                task, log, self._data[row], rng, scenario.byzantine_max, fitting, self.lie_of(row)
            )
        order = batches(len(self._data[row]), task.batch_size, rng)
        spsa = SpsaModel(model, self.recipe, swarm_digest(SWARM), log)
        return ZerothOrderModel(spsa, self._data[row], order, task, lies=row in scenario.poisoning)

    def lie_of(self, row: int) -> Callable[[Tensor], Tensor] | None:
        """Return the function that changes an attacker's learned entries; None for an honest
        node.
        """
        scenario = self._scenario
        return (
            LIES["poison"]
            if row in scenario.poisoning
            else LIES.get(scenario.odd)
            if scenario.is_odd(row)
            else None
        )

    def decode(self, data: bytes) -> State:
        """Decode a model from the bytes that travelled. Raises ModelError."""
        return dict(self._encoding.decode(self.schema, data))

    def trained(self, row: int, before: Callable[[], State]) -> float:
        """Finish a training, and return its mean loss.

        A divergent one goes back to `before`, with a fresh optimizer and NaN.
        """
        loss = self.fleet.trained(row)
        if not (math.isfinite(loss) and is_sound(self.schema, self.shared(row))):
            self.give_up(row, before())
            return math.nan
        return loss

    def give_up(self, row: int, before: State) -> None:
        """Go back to an earlier model, as after a divergent training, with a fresh optimizer."""
        self.fleet.put(row, before)
        self.fleet.reset_optimizer(row)

    def merge(
        self,
        row: int,
        own_weight: float,
        inputs: Sequence[tuple[Digest, float, State]],
        *,
        judged: bool = True,
    ) -> MergeOutcome:
        """Merge the valid models of `inputs`; keep the result if the gate accepts it, or isn't
        asked (`judged`).
        """
        received = [
            (weight, {name: value.to(self.device) for name, value in state.items()})
            for _, weight, state in inputs
        ]
        found = self.mergers[row].merge(self.hosts[row], own_weight, received, validate=judged)
        used, harmful = (
            tuple(inputs[index][0] for index in some) for some in (found.used, found.harmful)
        )
        faults = tuple((inputs[index][0], reason) for index, reason in found.faults.items())
        return MergeOutcome(
            found.kept, used, faults, found.loss, harmful, not found.kept or self.is_finite(row)
        )

    def is_finite(self, row: int) -> bool:
        """Return True if all of a row's model is finite.

        A finite sum proves it, and only one of huge values isn't.
        """
        return all(
            math.isfinite(value.sum()) or value.isfinite().all()
            for value in self.fleet.row(row).values()
        )

    @property
    def merges_are_means(self) -> bool:
        """True if a merge is the plain weighted mean of stacked models, always kept, and nothing is
        measured after it.
        """
        plain = isinstance(self.fleet, Fleet) and not self.fleet.has_running_stats
        return plain and isinstance(self._rule, FedAvg) and not self.is_judged

    def measured(self, row: int, state: State) -> State:
        """Return the row's next model, with running statistics measured on its own data if it has
        any.
        """
        if not self.fleet.has_running_stats:
            return state
        return state | self.fleet.statistics(row, self.fleet.row(row) | state, self._judged_by(row))

    def _untrained_loss(self, row: int) -> float:
        """Return the loss that the row's merges are compared with.

        From now on, leaves out samples without a finite loss.
        """
        loss = self.local_loss(row)
        if not math.isfinite(loss):
            task = self._tasks[row]
            samples = self._data[row]
            samples.left_out |= find_nonfinite_samples(
                task, task.model, samples, self._validation[row]
            )
            self._validation[row] = np.array(samples.kept(self._validation[row]))
            loss = self.local_loss(row)
        return loss

    def _judged_by(self, row: int) -> Batch:
        if row not in self._validation:
            rng = np.random.default_rng(self._world.seed("validation", self._nodes[row]))
            self._validation[row] = validation_indices(len(self._data[row]), rng)
        return self._data[row].take(self._validation[row])

    def local_loss(self, row: int, state: State | None = None) -> float:
        """Return the loss of the row's model on its own data, with the tensors of `state` in place
        of its own.
        """
        return self.fleet.loss_of(row, self.fleet.row(row) | (state or {}), self._judged_by(row))

    def accuracies(self, states: Sequence[State]) -> list[float]:
        """Return the metric of each of these models on the test data."""
        began = time.perf_counter()
        task = self._tasks[0]
        outputs = partial(self.fleet.outputs, states)
        by_loss = self.metric.function is task.loss
        scores = evaluate(task, outputs, self._test, with_losses=by_loss)
        # The metric failed for some batch.
        if not by_loss and any(metric is None for _, metric in scores):
            scores = evaluate(task, outputs, self._test)
        self.testing_s += time.perf_counter() - began
        return [loss if metric is None else metric for loss, metric in scores]

    def backdoored(self, states: Sequence[State]) -> list[float] | None:
        """Return the share of marked test images that each model takes for the attackers' class;
        None without marked images.
        """
        if self._marked is None:
            return None
        return [
            metric or 0.0
            for _, metric in evaluate(
                self._tasks[0], partial(self.fleet.outputs, states), self._marked
            )
        ]

    def rehearse(
        self, row: int, own: State, received: Sequence[State], judges: Sequence[int]
    ) -> float:
        """Return the loss of a node with the model `own` after a merge of `received`, mean over the
        data of the rows `judges`.

        `row` carries out the merge as any other, with rule and gate; afterwards that row is as
        before.
        """
        before = cloned(self.shared(row))
        kept = self.mergers[row]
        self.mergers[row] = copy.deepcopy(kept)
        self.fleet.put(row, own)
        self.merge(
            row,
            1.0,
            [(Digest(bytes([index]) * 32), 1.0, state) for index, state in enumerate(received)],
        )
        losses = [self.local_loss(one, self.fleet.row(row)) for one in judges]
        self.fleet.put(row, before)
        self.mergers[row] = kept
        return sum(losses) / len(losses)


def _shard(scenario: Scenario, row: int) -> Shard:
    """Return the part of the data that a node's task is asked for."""
    return Shard(
        *scenario.part(row),
        scenario.seed,
        scenario.alpha or None,
        scenario.split,
        scenario.node_classes,
    )


def _recipe(scenario: Scenario, own: Recipe | None) -> Recipe:
    """Return the task's recipe with the scenario's changes.

    Raises ConfigError when the result is incomplete or invalid.
    """
    named: dict[str, Any] = {
        "code": scenario.code,
        "schedule": scenario.schedule,
        "horizon": scenario.horizon,
    }
    named |= {"lr": scenario.scalar_lr, "epsilon": scenario.epsilon, "scale": scenario.scale}
    changes = {key: value for key, value in named.items() if value}
    if own is None and not {"lr", "epsilon", "scale"} <= set(changes):
        raise ConfigError(
            f"task '{scenario.task}' has no recipe for ledger mode; set scalar_lr, epsilon and "
            "scale."
        )
    try:
        return (Recipe(**changes) if own is None else dataclasses.replace(own, **changes)).bounded(
            scenario.byzantine_max
        )
    except ValueError as error:
        raise ConfigError(
            f"{str(error).removesuffix('.')} (scalar_lr, epsilon, scale, code, schedule and "
            "horizon)."
        ) from None


def _classes(pairs: Pairs, island: int, islands: int) -> Pairs:
    """Return the samples of an island's own classes.

    Raises ConfigError when a node would have none.
    """
    inputs, targets = pairs
    own = targets % islands == island
    if targets.is_floating_point() or not own.any():
        raise ConfigError(
            f"a node of island {island} has no samples of its classes; lower islands, or raise "
            "alpha."
        )
    return inputs[own], targets[own]


def _test_tensors(task: Task, what: str) -> Pairs:
    """Return all test data. `what`: the scenario's key that needs them."""
    return require_tensors(select_samples(task, "test_data"), what)
