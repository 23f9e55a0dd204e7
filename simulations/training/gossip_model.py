"""A simulated node's model in the modes that exchange models: the product's `ModelsLearner`.

Only the blobs differ from the daemon's training process: they are bytes in memory, not files.
"""

import copy
import threading
from collections.abc import Mapping, Sequence
from functools import cached_property

import numpy as np

from p2pnode.ipc.messages import TrainerSettings
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.files.blob_files import OfferedModel
from p2pnode.learning.files.model_files import load_state
from p2pnode.learning.forward import holding
from p2pnode.learning.models import ModelsLearner
from p2pnode.learning.privacy.budget import Budget
from p2pnode.learning.running_statistics import RunningStatistics
from p2pnode.protocols.api.events import RefitEvent
from p2pnode.protocols.api.jobs import Merge, Merged, PooledStatistics, RefitJob
from p2pnode.protocols.encoding.base import Encoding
from p2pnode.protocols.encoding.tensors import Model, Schema, State, state_of
from p2pnode.protocols.merging.base import ModelReader
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.simulations.training.state import check_optimizer_owns_model, cloned
from p2pnode.tasks.evaluation import mean_loss, validation_indices
from p2pnode.tasks.samples import Batch
from p2pnode.tasks.training.dp_sgd import make_steps
from p2pnode.tasks.training.local_data import UnrestrictedData
from p2pnode.tasks.training.merges import TaskMerges
from p2pnode.tasks.training.signals import RawSignals, make_signals


class _OfferedBytes(OfferedModel):
    """An `OfferedModel` without a directory.

    Attributes:
        data: The encoded model.
        received: The blobs of the current merge.
    """

    def __init__(self, schema: Schema, encoding: Encoding, model: Model) -> None:
        self.schema = schema
        self.encoding = encoding
        self.received: Mapping[Digest, bytes] = {}
        self.write(model)

    def write(self, model: Model, known: Tree | None = None) -> None:
        self.data = b"".join(self.encoding.encode(self.schema, model))
        self.tree = Tree.of(self.data)
        self.size = len(self.data)

    def reader(self) -> ModelReader:
        data = self.data
        return lambda: self.encoding.decode(self.schema, data)

    def read_received(self, digest: Digest) -> Model:
        return self.encoding.decode(self.schema, self.received[digest])


class _NoValidation(RawSignals):
    """Reports every loss as 0, so that each merge is kept, as in the source papers."""

    def untrained_loss(self) -> float:
        return 0.0

    def validation_loss(self) -> float:
        return 0.0


class GossipModel:
    """A learner with its host. It lasts across the node's restarts.

    Args:
        data: The task, with a model that belongs to this node alone.
        schema: The tensors that peers receive.
        encoding: Their wire encoding.
        settings: Name the merge rule and its checks. A `merge_tolerance` of 0 accepts every merge.
        rng: Determines the order of the training samples.
        budget: The privacy budget, if there is one.
        statistics: Those of the task's model.
    """

    def __init__(
        self,
        data: UnrestrictedData,
        schema: Schema,
        encoding: Encoding,
        settings: TrainerSettings,
        rng: np.random.Generator,
        budget: Budget | None,
        statistics: RunningStatistics,
    ) -> None:
        self._data = data
        self._settings = settings
        self._local = make_steps(data, budget, rng, threading.Event(), Heartbeat())
        check_optimizer_owns_model(self._local.optimizer, data.task.model)
        is_private = budget is not None
        if settings.merge_tolerance or is_private:
            self._signals = make_signals(data, settings, _no_beat, is_private=is_private)
        else:
            self._signals = _NoValidation(data, settings, _no_beat)
        shared = state_of(data.task.model, {spec.name for spec in schema.tensors})
        self._offered = _OfferedBytes(schema, encoding, shared)
        self._host = TaskMerges(self._local, self._signals, self._offered, statistics, _no_beat)
        self._learner = ModelsLearner(self._host, settings, _no_beat)

    def train(self, steps: int, age: int) -> tuple[float, bytes]:
        """Take local steps. Return their mean loss, or NaN after a rollback, and the model."""
        return self._learner.train(steps, age).loss, self._offered.data

    def merge(self, job: Merge, blobs: Mapping[Digest, bytes]) -> tuple[Merged, bytes]:
        """Merge the job's `blobs`. Return the result and the model."""
        self._offered.received = blobs
        result = self._learner.merge(job)
        self._offered.received = {}
        return result, self._offered.data

    def use_statistics(self, pooled: PooledStatistics) -> None:
        """Serve the model with these running statistics."""
        self._host.statistics.receive(pooled)

    def refit(self, job: RefitJob) -> RefitEvent:
        """Carry out a job of the refit."""
        return self._learner.refitter.answer(job)

    def served_changes(self) -> State:
        """Return the tensors in which the served model differs from the one in training."""
        return self._host.statistics.pooled_buffers() | self._learner.refitter.layer

    def restart(self, blob: bytes) -> None:
        """Continue from an encoded model, with a fresh optimizer and no history of merges."""
        offered = self._offered
        load_state(self._local.model, offered.encoding.decode(offered.schema, blob))
        self._signals.update_statistics()
        self._local.reset_optimizer()
        self._host.keep()
        self._learner = ModelsLearner(self._host, self._settings, _no_beat)

    def rehearse(self, local: Model, received: Sequence[Model]) -> State:
        """Return what a victim would merge from these models. This node's model is unchanged."""
        host = self._host
        before = cloned(state_of(self._local.model))
        load_state(self._local.model, local)
        copy.deepcopy(self._learner.merger).merge(host, 1.0, [(1.0, model) for model in received])
        merged = cloned(host.shared())
        load_state(self._local.model, before)
        host.keep()
        return merged

    def loss_of(self, model: Model) -> float:
        """Return a model's loss on this node's data, whether or not the node validates merges."""
        task = self._data.task
        with holding(task.model, model):
            return mean_loss(task, task.model, [self._validation_batch])

    @cached_property
    def _validation_batch(self) -> Batch:
        samples = self._data.train
        rng = np.random.default_rng(self._settings.shard_seed)
        return samples.take(validation_indices(len(samples), rng))


def _no_beat() -> None:
    """No watchdog observes a simulated node."""
