"""Create the tasks and the learners of simulated nodes, and evaluate their models.

The learners are those of the daemon's training process. Nothing here knows about virtual time: the
caller decides when a job is due.
"""

import copy
import dataclasses
import math
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from p2pnode.config.config import modes_using
from p2pnode.config.learning import AVERAGE
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.adapter.merging import merged_state
from p2pnode.learning.forward import holding
from p2pnode.learning.privacy.budget import Budget
from p2pnode.learning.random_state import seed_python_and_numpy
from p2pnode.learning.running_statistics import RunningStatistics
from p2pnode.learning.sharing import shared_buffer_names
from p2pnode.protocols.api.jobs import PrivacySpent
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.encoding import encoding_named, settled, tensors, with_encoding
from p2pnode.protocols.encoding.streamed import copy_to_cpu
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.modes import LEARNING_MODES
from p2pnode.protocols.registry import is_user_code
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.spsa.parameters import trainable
from p2pnode.protocols.wire.entries import EntryCode
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.protocols.wire.messages import SCHEMA_BYTES
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.data import select_samples
from p2pnode.simulations.training.gossip_model import GossipModel
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.simulations.training.outliers import MALICIOUS_UPDATES, user_update
from p2pnode.simulations.training.score import Score
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.simulations.training.state import cloned
from p2pnode.simulations.training.task_builder import TaskBuilder
from p2pnode.simulations.training.zeroth_order import ZerothOrderModel
from p2pnode.tasks.balanced import without_balancing
from p2pnode.tasks.devices import resolve_device
from p2pnode.tasks.evaluation import evaluate_module, evaluation_batch, resolve_metric
from p2pnode.tasks.metrics import keeps_outputs
from p2pnode.tasks.partition import cache_partitions
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.sharing import shared_names, shared_schema
from p2pnode.tasks.task import Metric, Shard, Task
from p2pnode.tasks.training.dp_sgd import make_steps, resolve_private
from p2pnode.tasks.training.local_data import UnrestrictedData
from p2pnode.tasks.training.local_steps import LocalSteps
from p2pnode.tasks.training.step_sizes import calibrate_task
from p2pnode.tasks.training.trial import try_metric, try_task
from p2pnode.user_code.loading import name_of
from p2pnode.user_code.merge_rules import try_rule

if TYPE_CHECKING:
    from p2pnode.tasks.task import Data

SWARM = "simulation"
METRIC_TRIAL_SAMPLES = 100  # Enough test samples to see whether a task has a metric.


class Learners:
    """The tasks of many nodes, each in a *row*, with their data and evaluation.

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
        seed_python_and_numpy(world.seed("transforms"))
        mode = LEARNING_MODES[scenario.base_mode]
        self._encoding = encoding_named(settled(scenario.encoding, mode.trains))
        nodes = range(first, first + rows)
        builder = TaskBuilder(scenario, world, self.device, lr_factor)
        tasks = self._build_tasks(builder, nodes)
        _check_models(tasks)
        self._adaptation = builder.adaptation
        # A node keeps its privacy budget when it restarts.
        self._budgets = [_budget(task, uses_gradients=mode.uses_optimizer) for task in tasks]
        learned = frozenset[str]()  # The buffers that training changes.
        if mode.uses_optimizer:  # Train and evaluate once, as a daemon does when it starts.
            name = name_of(scenario.task)
            # A single sample is too little for some layers, such as BatchNorm.
            lonely = [row for row, data in enumerate(self._data) if row and len(data) == 1]
            for row in (*lonely[:1], 0):
                shard = builder.shard(first + row if row else 0)
                trial = try_task(name, tasks[row], shard, self._data[row], self._test, Heartbeat())
            learned = trial.learned
        self.schema = shared_schema(tasks[0], learned)
        self._names = [spec.name for spec in self.schema.tensors]
        self._tasks = tasks
        self._nodes = nodes
        self._latest: tuple[State, Score] | None = None
        self.model_bytes_max = self._encoding.size_max(self.schema)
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
            try_rule(scenario.merge, self.schema, partial(self.shared, 0))
        self.metric = self._choose_metric()
        if scenario.target_accuracy and not self.metric.percent:
            raise ConfigError(
                f"target_accuracy needs an accuracy, but the task's metric is {self.metric.name}",
                "set target_accuracy=0",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="target_accuracy",
            )

    def _build_tasks(self, builder: TaskBuilder, nodes: range) -> list[Task]:
        """Create the tasks of these nodes, and load their training and test data."""
        scenario = self._scenario
        shards: dict[int, Data] = {}
        tasks = []
        with cache_partitions():
            for node in nodes:
                tasks.append(builder.build(node, shards))
                tasks[-1].model.to(self.device)
            if scenario.baseline == "pooled":
                builder.pool_data(shards, tasks[0])
        builder.poison_data(shards, tasks[0])
        self._backdoor_samples = builder.backdoor_samples

        self._data: list[Samples] = []
        for row, task in enumerate(tasks):
            task.train_data = shards[nodes[row] % scenario.nodes]
            if row < scenario.nodes:
                self._data.append(Samples(task.train_data, self.device, task.collate))
            else:  # A node that joins later has the data of an earlier one.
                self._data.append(self._data[row - scenario.nodes])

        # Every process of a run evaluates in the same way.
        self._test_task = without_balancing(builder.build(0, {}) if nodes.start else tasks[0])
        self._test_task.model.to(self.device)
        test_data = select_samples(
            self._test_task, "test_data", lambda count: range(min(scenario.test_samples, count))
        )
        self._test = Samples(test_data, self.device, tasks[0].collate)
        return tasks

    def _choose_metric(self) -> Metric:
        """Return the task's metric, or its loss if it has neither a metric nor classes."""
        task = self._test_task
        if keeps_outputs(resolve_metric(task)):  # The outputs may be too large, or ragged.
            batches = self._test.batches(evaluation_batch(task))
            try_metric(name_of(self._scenario.task), task, batches, self.device, lambda: None)
        samples = Samples(self._test.first(METRIC_TRIAL_SAMPLES)[:2], self.device)
        _, metric = evaluate_module(task, task.model, samples)
        if metric is None and task.metric is not None:  # These samples may lack a rare class.
            _, metric = evaluate_module(task, task.model, self._test)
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
            "test_samples": len(self._test),
        }

    @property
    def digest(self) -> bytes:
        """The digest that peers compare when they connect.

        It covers the schema and the encoding, or for a ledger the schema, config and initial
        weights.
        """
        if self.code is None:
            return with_encoding(self.schema.digest, self._encoding.name)
        start = self.blob(0)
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

    def state(self, row: int) -> State:
        """Return the live tensors of a row's model. A ledger model starts from a copy of them."""
        return tensors.state_of(self._tasks[row].model)

    def shared(self, row: int) -> State:
        """Return the part of `state` that peers receive."""
        return tensors.state_of(self._tasks[row].model, self._names)

    def statistics(self, row: int) -> RunningStatistics:
        """Return a new view of the running statistics that members pool, such as BatchNorm's."""
        task = self._tasks[row]
        buffer_names = shared_buffer_names(task.model, task.share, self._names)
        return RunningStatistics(task.model, buffer_names)

    def blob(self, row: int) -> bytes:
        """Return `shared` in encoded form."""
        return self.encode(self.shared(row))

    def whole(self, row: int, blob: bytes) -> State:
        """Decode a model, and add the row's tensors that are not shared."""
        return self.state(row) | self.decode(blob)

    def encode(self, state: State) -> bytes:
        """Encode a model for peers."""
        return b"".join(self._encoding.encode(self.schema, state))

    def local_steps(self, row: int) -> LocalSteps:
        """Create the means to train a row's model without a learner."""
        data = self._local_data(row)
        budget = self._budgets[row]
        return make_steps(data, budget, self._order(row), threading.Event(), Heartbeat())

    def gossip_model(self, row: int) -> GossipModel:
        """Create the learner that trains and merges a row's model."""
        scenario = self._scenario
        has_momentum = scenario.base_mode in modes_using("merge_momentum")
        settings = TrainerSettings(
            "",
            merge=scenario.merge,
            merge_tolerance=scenario.merge_tolerance,
            merge_momentum=scenario.merge_momentum if has_momentum else 0.0,
            shard_seed=self._world.seed("validation", self._nodes[row]),
        )
        return GossipModel(
            self._local_data(row),
            self.schema,
            self._encoding,
            settings,
            self._order(row),
            self._budgets[row],
            self.statistics(row),
        )

    def _local_data(self, row: int) -> UnrestrictedData:
        task = self._tasks[row]
        return UnrestrictedData(task=task, shard=Shard(), train=self._data[row], test=self._test)

    def _order(self, row: int) -> np.random.Generator:
        return np.random.default_rng(self._world.seed("order", self._nodes[row]))

    def ledger_model(self, row: int, author: PeerId, incarnation: int) -> LedgerModel:
        """Create a node's ledger model. Each incarnation draws different batches."""
        task = self._tasks[row]
        rng = np.random.default_rng(self._world.seed("probes", self._nodes[row], incarnation))
        scenario = self._scenario
        model = copy.deepcopy(task.model)
        log = log_id(author, 0)
        if self.scalars is None:
            task = dataclasses.replace(task, model=model)
            return SparseLedgerModel(
                task,
                log,
                self._data[row],
                rng,
                scenario.step_s,
                self.malicious_update(row),
                only_averages=scenario.outer_step == AVERAGE,
                budget=self._budgets[row],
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

    def plan(self, row: int) -> int:
        """Return a node's number of steps, or 0 in an open-ended run."""
        scenario = self._scenario
        if scenario.steps:
            return scenario.steps[self._nodes[row] % len(scenario.steps)]
        task = self._tasks[row]
        return scenario.epochs * max(1, self.samples(row) // (task.batch_size * task.accumulate))

    def steps_max(self, row: int) -> float:
        """Return the steps after which the driver must stop a node's training, or infinity."""
        budget = self._budgets[row]
        return math.inf if budget is None else budget.private.steps

    def privacy(self, row: int) -> PrivacySpent | None:
        """Return what a node's core knows of its privacy budget at its start."""
        budget = self._budgets[row]
        return None if budget is None else budget.spent(is_over=False)

    def exported(self, state: State) -> State:
        """Return a node's final model as its user gets it, with any adapter merged."""
        if self._adaptation is None:
            return state
        model = self._tasks[0].model
        with holding(model, state):
            return copy_to_cpu(merged_state(model, self._adaptation))

    def decode(self, data: bytes) -> State:
        """Decode a received model."""
        return dict(self._encoding.decode(self.schema, data))

    @property
    def test_samples(self) -> int:
        """The number of samples behind a score."""
        return len(self._test)

    def evaluate(self, row: int, state: State) -> Score:
        """Score a row's model on the test data. Consecutive equal models are evaluated once."""
        latest = self._latest
        if latest is None or not all(
            map(torch.equal, state.values(), latest[0].values(), strict=False)
        ):
            latest = self._latest = cloned(state), self._score(state)
        score = latest[1]
        if budget := self._budgets[row]:
            return dataclasses.replace(score, others={**score.others, "epsilon": budget.epsilon})
        return score

    def _score(self, state: State) -> Score:
        task = self._test_task
        others: dict[str, float] = {}
        with holding(task.model, state):
            loss, metric = evaluate_module(task, task.model, self._test, report=others.update)
            if self._backdoor_samples is not None:
                _, success = evaluate_module(task, task.model, self._backdoor_samples)
                others["backdoor"] = success or 0.0
        return Score(loss, loss if metric is None else metric, others)


def _check_models(tasks: Sequence[Task]) -> None:
    shapes = [[value.shape for value in task.model.state_dict().values()] for task in tasks]
    for index, node_shapes in enumerate(shapes):
        if node_shapes != shapes[0]:
            raise ConfigError(
                f"node {index} has a model with different shapes from node 0's",
                "build the same architecture on every node",
                code=ErrorCode.INVALID_TASK,
                subject="task",
            )
    if len({id(task.model) for task in tasks}) < len(tasks):
        raise ConfigError(
            "the task returns the same model for several nodes",
            "create a new model in each call",
            code=ErrorCode.INVALID_TASK,
            subject="task",
        )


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
