"""Train, merge and evaluate the models of simulated nodes.

Merges and evaluation use the same code as the daemon's training process. Nothing here knows about
virtual time: the caller decides when a job is due.
"""

from __future__ import annotations

import copy
import dataclasses
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from itertools import islice
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from p2pnode.config.config import modes_using
from p2pnode.config.learning import AVERAGE
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.privacy.budget import Budget
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.encoding import encoding_named, tensors, with_encoding
from p2pnode.protocols.encoding.tensors import Model, State
from p2pnode.protocols.merging.base import ModelReader
from p2pnode.protocols.merging.mean import Mean
from p2pnode.protocols.merging.merger import Merger, is_sound, without_alignment
from p2pnode.protocols.merging.permutation import is_permutation_invariant
from p2pnode.protocols.modes import LEARNING_MODES
from p2pnode.protocols.registry import is_user_code
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.spsa.parameters import trainable
from p2pnode.protocols.wire.entries import EntryCode
from p2pnode.protocols.wire.identity import PeerId, author_of, log_id
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import SCHEMA_BYTES
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.data import (
    consolidate,
    is_plain,
    require_tensors,
    select_samples,
)
from p2pnode.simulations.training.fleet import Fleet
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.simulations.training.members import (
    MALICIOUS_UPDATES,
    MemberResult,
    user_update,
)
from p2pnode.simulations.training.optimizers import NotBatchable
from p2pnode.simulations.training.score import Score
from p2pnode.simulations.training.sequential_fleet import SequentialFleet
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.simulations.training.state import ParameterArena, cloned
from p2pnode.simulations.training.task_builder import TaskBuilder
from p2pnode.simulations.training.zeroth_order import ZerothOrderModel
from p2pnode.tasks.balanced import without_balancing
from p2pnode.tasks.devices import resolve_device
from p2pnode.tasks.evaluation import (
    evaluate,
    find_nonfinite_samples,
    resolve_metric,
    validation_indices,
)
from p2pnode.tasks.metrics import keeps_outputs
from p2pnode.tasks.partition import cache_partitions
from p2pnode.tasks.runner.dp_sgd import resolve_private
from p2pnode.tasks.runner.step_sizes import calibrate_task
from p2pnode.tasks.runner.trial import try_task
from p2pnode.tasks.samples import Batch, Indices, Samples
from p2pnode.tasks.sharing import shared_names, shared_schema
from p2pnode.tasks.task import Metric, Task
from p2pnode.user_code.loading import name_of
from p2pnode.user_code.merge_rules import load_rule, try_rule

if TYPE_CHECKING:
    from p2pnode.tasks.task import Data

log = logging.getLogger(__name__)

SWARM = "simulation"
# Models that are evaluated together if the metric may keep their outputs, to bound the memory.
KEPT_MODELS_MAX = 8
TESTED_BYTES = 2 << 20  # Models that are evaluated at once. Peak memory is twice this.
METRIC_TRIAL_SAMPLES = 100  # Enough test samples to see whether a task has a metric.


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeOutcome:
    """The result of a merge. The first five fields are those of the `Merged` event.

    Attributes:
        model: The encoded model, if the merge was kept.
    """

    kept: bool
    used: tuple[Digest, ...]
    faults: tuple[tuple[Digest, str], ...]
    loss: float
    harmful: tuple[Digest, ...] = ()
    model: bytes | None = None


class RowModel:
    """The `ModelHost` of one node.

    Attributes:
        published: The encoded model that the node last published.
    """

    def __init__(self, learners: Learners, row: int) -> None:
        self._learners = learners
        self._row = row
        self.published = b""
        self._before = State()

    def shared(self) -> State:
        return self._learners.shared(self._row)

    def change(self, transform: Callable[[State], None]) -> None:
        transform(self.shared())

    def published_reader(self) -> ModelReader:
        published = self.published
        # Not a `partial`, because `rehearse` deep-copies the merger that holds this reader.
        return lambda: self._learners.decode(published)

    def replace(self, merged: State) -> tuple[float, float]:
        learners = self._learners
        row = self._row
        merged = learners.measured(row, merged)
        current_loss = self._loss()
        self._before = {
            name: value.clone() for name, value in learners.fleet.row(row).items() if name in merged
        }
        learners.fleet.put(row, merged)
        return self._loss(), current_loss

    def roll_back(self) -> None:
        self._learners.fleet.put(self._row, self._before)

    def keep(self) -> None:
        """See `ModelHost`. The caller of the merge publishes the model."""

    def loss_of(self, model: Model) -> float:
        learners = self._learners
        row = self._row
        return learners.local_loss(row, learners.measured(row, dict(model)))

    def _loss(self) -> float:
        return self._learners.local_loss(self._row) if self._learners.validates_merges else 0.0


class Learners:
    """The models of many nodes, with their data, mergers and evaluation.

    Args:
        scenario: The scenario.
        world: The source of seeds.
        rows: Number of nodes, including those that join later.
        first: Number of the node in row 0, if other processes hold the nodes before it.
        lr_factor: Multiplies the task's learning rate.

    Raises:
        ConfigError: The task does not suit the scenario.
    """

    def __init__(
        self, scenario: Scenario, world: World, rows: int, first: int = 0, *, lr_factor: float = 1.0
    ) -> None:
        self._scenario = scenario
        self._world = world
        self.device = resolve_device(scenario.device)
        torch.set_num_threads(scenario.threads)
        torch.manual_seed(world.seed("torch"))  # For dropout and other random layers.
        self._rule = load_rule(scenario.merge)
        self._encoding = encoding_named(scenario.encoding)
        nodes = range(first, first + rows)
        builder = TaskBuilder(scenario, world, self.device, lr_factor)
        tasks = self._build_tasks(builder, nodes)
        mode = LEARNING_MODES[scenario.base_mode]
        # A node keeps its privacy budget when it restarts.
        self._budgets = [_budget(task, uses_gradients=mode.uses_optimizer) for task in tasks]
        self.is_private = any(task.private for task in tasks)
        self.validates_merges = scenario.merge_tolerance > 0 and not self.is_private
        learned = frozenset[str]()  # The buffers that training changes.
        if mode.uses_optimizer:  # Train and evaluate once, as a daemon does when it starts.
            learned = try_task(
                name_of(scenario.task),
                tasks[0],
                builder.shard(0),
                self._data[0],
                self._test,
                Heartbeat(),
            ).learned
        orders = [np.random.default_rng(world.seed("order", node)) for node in nodes]
        self.fleet = self._make_fleet(tasks, orders)
        self.schema = shared_schema(tasks[0], learned)
        self._names = [spec.name for spec in self.schema.tensors]
        self._tasks = tasks
        self._nodes = nodes
        self.model_bytes_max = self._encoding.size_max(self.schema)
        self._validation: dict[int, Indices] = {}  # Validation samples by row, chosen on first use.
        self.scalars = (
            None if mode.uses_optimizer else _scalars_config(scenario, tasks[0], self._data[0])
        )
        # Of the ledger, if there is one.
        self.code: EntryCode | None = None if self.scalars is None else self.scalars.rule
        if mode.uses_optimizer and not mode.exchanges_models:
            shared = shared_names(tasks[0])
            parameters = trainable(tasks[0].model).items()
            trained = sum(value.numel() for name, value in parameters if name in shared)
            self.code = SparseCode(trained)
        self.parameters = sum(parameter.numel() for parameter in tasks[0].model.parameters())
        if self.code is None:
            inputs = self._validation_batch(0).inputs
            first_model = self.fleet.row(0)
            try_rule(scenario.merge, self.schema, partial(self.shared, 0))
            unaligned = without_alignment(self._rule)
            if self.is_private:
                self._rule = unaligned
            # All nodes share the rule, so test it now, before a fault can corrupt a model.
            if unaligned != self._rule and not is_permutation_invariant(
                self.schema,
                self.shared(0),
                lambda model: next(self.fleet.outputs([first_model | dict(model)], inputs)),
            ):
                self._rule = unaligned
        self.metric = self._choose_metric(tasks[0])
        if scenario.target_accuracy and not self.metric.percent:
            raise ConfigError(
                f"target_accuracy needs an accuracy, but the task's metric is {self.metric.name}; "
                "set target_accuracy=0.",
                code=ErrorCode.TASK_UNFIT_FOR_SCENARIO,
                subject="target_accuracy",
            )
        self._untrained = [
            self._untrained_loss(row) if self.validates_merges else 0.0 for row in range(rows)
        ]
        self.hosts = [RowModel(self, row) for row in range(rows)]
        self.mergers = [self.new_merger(row) for row in range(rows)]
        if self.code is None:
            del self._tasks[1:]  # The fleet holds their models, and `_data` their samples.

    def _build_tasks(self, builder: TaskBuilder, nodes: range) -> list[Task]:
        """Create the tasks of these nodes, and load their training and test data."""
        scenario = self._scenario
        shards: dict[int, Data] = {}
        tasks = []
        arena = ParameterArena(len(nodes))
        with cache_partitions():
            for row, node in enumerate(nodes):
                tasks.append(builder.build(node, shards))
                arena.adopt(row, tasks[row].model.to(self.device))
            if scenario.baseline == "pooled":
                builder.pool_data(shards, tasks[0])
        builder.poison_data(shards, tasks[0])
        self._backdoor_samples = builder.backdoor_samples

        shards = consolidate(shards, self.device)
        self._data: list[Samples] = []
        for row, task in enumerate(tasks):
            task.train_data = shards[nodes[row] % scenario.nodes]
            if row < scenario.nodes:
                self._data.append(Samples(task.train_data, self.device, task.collate))
            else:  # A node that joins later has the data of an earlier one.
                self._data.append(self._data[row - scenario.nodes])

        # Every process of a run evaluates in the same way.
        self._test_task = without_balancing(builder.build(0, {}) if nodes.start else tasks[0])
        test_data = select_samples(
            self._test_task, "test_data", lambda count: range(min(scenario.test_samples, count))
        )
        self._test = Samples(test_data, self.device, tasks[0].collate)
        self._local_tests = [
            builder.local_test_data(task, node)
            for node, task in zip(nodes, tasks, strict=True)
            if scenario.compare_members
        ]
        return tasks

    def members(self, models: Mapping[int, LedgerModel]) -> list[MemberResult]:
        """Compare these nodes' models with models trained alone."""
        outliers = frozenset(
            author_of(model.learner.model.log)
            for index, model in models.items()
            if self._scenario.is_outlier(index)
        )
        return [
            model.compared(index, self._local_tests[index], outliers, self._scenario.seed)
            for index, model in models.items()
            if isinstance(model, SparseLedgerModel)
        ]

    def _make_fleet(
        self, tasks: Sequence[Task], orders: Sequence[np.random.Generator]
    ) -> Fleet | SequentialFleet:
        """Stack the models if possible. Otherwise, log a warning and train them sequentially."""
        shapes = [[value.shape for value in task.model.state_dict().values()] for task in tasks]
        for index, node_shapes in enumerate(shapes):
            if node_shapes != shapes[0]:
                raise ConfigError(
                    f"node {index} has a model with different shapes from node 0's; build the same "
                    "architecture on every node.",
                    code=ErrorCode.INCONSISTENT_MODELS,
                    subject="task",
                )
        if self._scenario.with_ledger:
            # The ledger modes use their own models, which start from these.
            return SequentialFleet(tasks, self._data, orders)
        if self.is_private:
            return SequentialFleet(tasks, self._data, orders, self._budgets)
        try:
            plain = [
                require_tensors(task.train_data, "") for task in tasks if is_plain(task.train_data)
            ]
            if len(plain) < len(tasks) or not is_plain(self._test.take([0])[:2]):
                raise NotBatchable("its data is not a fixed pair of tensors")
            return Fleet(tasks, plain, orders)
        except NotBatchable as error:
            log.warning(
                "nodes train one after the other, which is slower: %s, and %s",
                name_of(self._scenario.task),
                error,
            )
            return SequentialFleet(tasks, self._data, orders)

    def _choose_metric(self, task: Task) -> Metric:
        """Return the task's metric, or its loss if it has neither a metric nor classes."""
        samples = Samples(
            self._test.take(range(min(METRIC_TRIAL_SAMPLES, len(self._test))))[:2], self.device
        )
        outputs = partial(self.fleet.outputs, [self.fleet.row(0)])
        [(_, metric)] = evaluate(task, outputs, samples)
        if metric is None and task.metric is not None:  # These samples may lack a rare class.
            [(_, metric)] = evaluate(task, outputs, self._test)
        return (
            Metric(task.loss, "test loss", lower_is_better=True)
            if metric is None
            else resolve_metric(task)
        )

    @property
    def result_fields(self) -> dict[str, Any]:
        """The fields of a `Result` that describe the task."""
        return {
            "parameters": self.parameters,
            "metric": self.metric.name,
            "lower_is_better": self.metric.lower_is_better,
            "is_share": self.metric.percent,
        }

    @property
    def digest(self) -> bytes:
        """The digest that peers compare when they connect.

        It covers the schema and the encoding, or for a ledger the schema, config and initial
        weights.
        """
        if self.code is None:
            return with_encoding(self.schema.digest, self._encoding.name)
        start = self.encode(tensors.state_of(self._tasks[0].model, self._names))
        config = self.code.name.encode() if self.scalars is None else self.scalars.digest
        return sha256(self.schema.digest + config + start).digest()[:SCHEMA_BYTES]

    # --- requests of nodes ------------------------------------------------------------------------

    def samples(self, row: int) -> int:
        """Return the number of local training samples."""
        return len(self._data[row])

    def classes(self, row: int) -> dict[int, int]:
        """Return the number of training samples per class, or nothing if there are no classes."""
        samples = self._data[row]
        targets = samples.take(range(len(samples))).targets if samples.is_whole else None
        if not isinstance(targets, Tensor) or targets.dim() != 1 or targets.is_floating_point():
            return {}
        return dict(sorted(Counter(targets.long().tolist()).items()))

    def blob(self, row: int) -> bytes:
        """Encode the row's model, and record it as published."""
        data = self.hosts[row].published = self.encode(self.shared(row))
        return data

    def shared(self, row: int) -> State:
        """Return the tensors of a row's model that are shared with peers."""
        state = self.fleet.row(row)
        return {name: state[name] for name in self._names}

    def encode(self, state: State) -> bytes:
        """Encode a model for peers."""
        return b"".join(self._encoding.encode(self.schema, state))

    def new_merger(self, row: int) -> Merger:
        """Create a merger without any history."""
        scenario = self._scenario
        momentum = (
            scenario.merge_momentum if scenario.base_mode in modes_using("merge_momentum") else 0.0
        )
        return Merger(
            load_rule(scenario.merge) if is_user_code(scenario.merge) else self._rule,
            self.schema,
            untrained_loss=self._untrained[row],
            tolerance=scenario.merge_tolerance,
            momentum=momentum,
            evaluate_individually=self.validates_merges,
        )

    def ledger_model(
        self, row: int, author: PeerId, incarnation: int, *, receives_sums: bool = False
    ) -> LedgerModel:
        """Create a node's ledger model. Each incarnation draws different batches."""
        task = self._tasks[row]
        rng = np.random.default_rng(self._world.seed("probes", self._nodes[row], incarnation))
        scenario = self._scenario
        model = copy.deepcopy(task.model)
        log = log_id(author, 0)
        if self.scalars is None:
            task = dataclasses.replace(task, model=model)
            fitting = int(scenario.cycle_s / scenario.step_s)
            return SparseLedgerModel(
                task,
                log,
                self._data[row],
                rng,
                fitting,
                self.malicious_update(row),
                only_averages=scenario.outer_step == AVERAGE,
                budget=self._budgets[row],
                receives_sums=receives_sums,
            )
        spsa = SpsaModel(model, self.scalars, swarm_digest(SWARM), log)
        return ZerothOrderModel(
            spsa, self._data[row], rng, task, is_poisoner=row in scenario.poisoning
        )

    def malicious_update(self, row: int) -> Callable[[Tensor], Tensor] | None:
        """Return the function that corrupts a node's updates, or None if the node is honest."""
        scenario = self._scenario
        if row in scenario.poisoning:
            return MALICIOUS_UPDATES["poison"]
        if not scenario.is_outlier(row):
            return None
        if is_user_code(scenario.outlier_kind):
            return user_update(scenario.outlier_kind)
        return MALICIOUS_UPDATES.get(scenario.outlier_kind)

    def steps_max(self, row: int) -> float:
        """Return the number of steps that a node's privacy budget allows, or infinity."""
        budget = self._budgets[row]
        return math.inf if budget is None else budget.private.steps

    def decode(self, data: bytes) -> State:
        """Decode a received model."""
        return dict(self._encoding.decode(self.schema, data))

    def trained(self, row: int, before: Callable[[], State]) -> float:
        """Finish a row's local steps, and return their mean loss.

        A diverged model is rolled back to `before`, and its loss is NaN.
        """
        loss = self.fleet.trained(row)
        if not (math.isfinite(loss) and is_sound(self.schema, self.shared(row))):
            self.roll_back(row, before())
            return math.nan
        return loss

    def roll_back(self, row: int, before: State) -> None:
        """Restore an earlier model, and reset the optimizer."""
        self.fleet.put(row, before)
        self.fleet.reset_optimizer(row)

    def merge(
        self,
        row: int,
        local_weight: float,
        inputs: Sequence[tuple[Digest, float, State]],
        *,
        validate: bool = True,
    ) -> MergeOutcome:
        """Merge the valid models in `inputs`. If `validate`, the result must pass validation."""
        received = [
            (weight, {name: value.to(self.device) for name, value in state.items()})
            for _, weight, state in inputs
        ]
        result = self.mergers[row].merge(self.hosts[row], local_weight, received, validate=validate)
        used = tuple(inputs[index][0] for index in result.used)
        harmful = tuple(inputs[index][0] for index in result.harmful)
        faults = tuple((inputs[index][0], reason) for index, reason in result.faults.items())
        return MergeOutcome(
            kept=result.kept,
            used=used,
            faults=faults,
            loss=result.loss,
            harmful=harmful,
        )

    @property
    def merges_are_means(self) -> bool:
        """True if merges are plain weighted means that are always kept, so they can be batched."""
        plain = isinstance(self.fleet, Fleet) and not self.fleet.has_running_stats
        return plain and isinstance(self._rule, Mean) and not self.validates_merges

    def measured(self, row: int, state: State) -> State:
        """Return `state` with its running statistics, if any, remeasured on the row's data."""
        if not self.fleet.has_running_stats:
            return state
        return state | self.fleet.statistics(
            row, self.fleet.row(row) | state, self._validation_batch(row)
        )

    def _untrained_loss(self, row: int) -> float:
        """Return the row's initial validation loss, and exclude samples whose loss isn't finite."""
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

    def _validation_batch(self, row: int) -> Batch:
        if row not in self._validation:
            rng = np.random.default_rng(self._world.seed("validation", self._nodes[row]))
            self._validation[row] = validation_indices(len(self._data[row]), rng)
        return self._data[row].take(self._validation[row])

    def local_loss(self, row: int, state: State | None = None) -> float:
        """Return the row's validation loss, with the tensors in `state` replacing its own."""
        return self.fleet.loss_of(
            row, self.fleet.row(row) | (state or {}), self._validation_batch(row)
        )

    def evaluate(self, models: Iterable[tuple[int, State]]) -> list[Score]:
        """Score a model for each of some rows. Only a few are taken from `models` at a time."""
        size = max(1, TESTED_BYTES // self.model_bytes_max)
        if keeps_outputs(resolve_metric(self._test_task)):
            size = min(size, KEPT_MODELS_MAX)
        remaining = iter(models)
        scores: list[Score] = []
        while chunk := list(islice(remaining, size)):
            scores += self._scores(chunk)
        return scores

    def accuracies(self, states: Iterable[State]) -> list[float]:
        """Return the metric of each of these models on the test data."""
        return [score.metric for score in self.evaluate((0, state) for state in states)]

    def _scores(self, models: Sequence[tuple[int, State]]) -> Iterator[Score]:
        task = self._test_task
        outputs = partial(self.fleet.outputs, [state for _, state in models])
        named: list[dict[str, float]] = []
        results = evaluate(task, outputs, self._test, report=named.append)
        marked = self._backdoor_samples
        backdoors = [] if marked is None else evaluate(task, outputs, marked)
        for index, (loss, metric) in enumerate(results):
            # A model whose metric has failed reports no values.
            others = dict(named[index]) if len(named) == len(models) else {}
            if backdoors:
                others["backdoor"] = backdoors[index][1] or 0.0
            if budget := self._budgets[models[index][0]]:
                others["epsilon"] = budget.epsilon
            yield Score(loss, loss if metric is None else metric, others)

    def rehearse(
        self, row: int, local: State, received: Sequence[State], data_rows: Sequence[int]
    ) -> float:
        """Simulate a victim's merge for an attacker, and return the mean loss on `data_rows`.

        The merge of `received` into `local` runs in `row`, which is restored afterward.
        """
        before = cloned(self.shared(row))
        merger = self.mergers[row]
        self.mergers[row] = copy.deepcopy(merger)
        self.fleet.put(row, local)
        self.merge(
            row,
            1.0,
            [(Digest(bytes([index]) * 32), 1.0, state) for index, state in enumerate(received)],
        )
        losses = [self.local_loss(other, self.fleet.row(row)) for other in data_rows]
        self.fleet.put(row, before)
        self.mergers[row] = merger
        return sum(losses) / len(losses)


def _budget(task: Task, *, uses_gradients: bool) -> Budget | None:
    private = resolve_private(task, uses_gradients=uses_gradients)
    return None if private is None else Budget(private)


def _scalars_config(scenario: Scenario, task: Task, samples: Samples) -> ScalarsConfig:
    """Return the task's `ScalarsConfig` or a calibrated one, with the scenario's overrides."""
    values: dict[str, Any] = {"code": scenario.code, "horizon": scenario.horizon}
    values |= {"lr": scenario.scalar_lr, "epsilon": scenario.epsilon, "scale": scenario.scale}
    changes = {key: value for key, value in values.items() if value}
    if scenario.code == "sign":
        changes.setdefault("horizon", 0)
    try:
        if task.scalars is None and {"lr", "epsilon", "scale"} <= changes.keys():
            return ScalarsConfig(**changes)
        return dataclasses.replace(task.scalars or calibrate_task(task, samples), **changes)
    except ValueError as error:
        raise ConfigError(
            f"{str(error).removesuffix('.')} (scalar_lr, epsilon, scale, code and horizon).",
            code=ErrorCode.INVALID_VALUE,
        ) from None
