"""A simulated node's model in the ledger modes: the product's learner, on the host of a task.

A model holds none of the core's state: after a restart, the core reads the entries from the disk
and has all of them applied again.
"""

import threading
from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from p2pnode.ipc.messages import TrainerSettings
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.files.sum_file import SumFile, SumFileError
from p2pnode.learning.privacy.budget import Budget
from p2pnode.learning.scalars import ScalarsLearner
from p2pnode.learning.sharing import shared_buffer_names
from p2pnode.protocols.api.jobs import StepsTaken, SumSaved, TakeSteps
from p2pnode.protocols.encoding.tensors import State, state_of
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.environment.disk import pack_ledger_checkpoint, unpack_ledger_checkpoint
from p2pnode.simulations.training.state import cloned
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.sharing import shared_names
from p2pnode.tasks.task import Shard, Task
from p2pnode.tasks.training.dp_sgd import make_steps
from p2pnode.tasks.training.host import TaskHost
from p2pnode.tasks.training.local_data import UnrestrictedData
from p2pnode.tasks.training.signals import make_signals
from p2pnode.tasks.training.sparse import SparseTaskLearner


class BlobKeeper(Protocol):
    """The part of a node that holds its blobs."""

    def keep(self, data: bytes) -> Digest: ...
    def held(self, digest: Digest) -> bytes | None: ...


class SimulatedSums:
    """The `SumStore` of a simulated node, whose checkpoints are bytes in memory.

    Attributes:
        latest: This node's last ledger checkpoint, or empty.
    """

    compatibility = b""  # The scenario gives all nodes the same model.

    def __init__(self, parameters: int) -> None:
        self.latest = b""
        self._parameters = parameters

    def attach(self, blobs: BlobKeeper, *, latest: bytes) -> None:
        """Use a node's blobs and its stored checkpoint. Call this before any other method."""
        self._blobs = blobs
        self.latest = latest

    def save(self, vector: Sequence[PrefixHash], values: Tensor) -> SumSaved:
        self.latest = pack_ledger_checkpoint(tuple(vector), values.cpu().numpy().tobytes())
        return SumSaved(self._blobs.keep(self.latest), len(self.latest))

    def open_own(self, digest: Digest) -> tuple[SumFile, SumSaved]:
        return self._decode(self.latest), SumSaved(digest, len(self.latest))

    def open_fetched(self, digest: Digest) -> SumFile:
        data = self._blobs.held(digest)
        if data is None:
            raise SumFileError("it isn't here")
        return self._decode(data)

    def _decode(self, data: bytes) -> SumFile:
        try:
            vector, encoded = unpack_ledger_checkpoint(data)
        except ValueError as error:
            raise SumFileError(str(error)) from None
        parameters = self._parameters
        dtype = {4 * parameters: torch.int32, 8 * parameters: torch.int64}.get(len(encoded))
        if dtype is None:
            raise SumFileError(
                f"a sum of {len(encoded)} bytes; this model has {parameters} parameters"
            )
        values = torch.frombuffer(bytearray(encoded), dtype=dtype)
        return SumFile(vector, values, values)


class LedgerModel:
    """A learner with its host and store.

    Args:
        task: The task, with a model that belongs to this node alone.
        samples: Training data.
        rng: Chooses the validation data and the order of `samples`.
        is_attacker: An attacker scores no model.
        uses_gradients: See `Learner`.
        budget: The privacy budget, if there is one.
    """

    learner: SparseTaskLearner | ScalarsLearner
    store: SimulatedSums

    def __init__(
        self,
        task: Task,
        samples: Samples,
        rng: np.random.Generator,
        *,
        is_attacker: bool,
        uses_gradients: bool,
        budget: Budget | None = None,
    ) -> None:
        self.task = task
        is_private = budget is not None
        test = Samples.of(task, "test_data", samples.device)
        data = UnrestrictedData(task=task, shard=Shard(), train=samples, test=test)
        self.local = make_steps(data, budget, rng, threading.Event(), Heartbeat())
        settings = TrainerSettings("", shard_seed=int(rng.integers(1 << 62)))
        signals = make_signals(data, settings, beat=lambda: None, is_private=is_private)
        names = shared_names(task)
        buffer_names = shared_buffer_names(task.model, task.share, names)
        self.host = TaskHost(
            self.local,
            signals,
            names,
            buffer_names=buffer_names,
            measures_statistics=uses_gradients,
        )
        if is_attacker:
            self.host.drop_validation()
        else:
            self.host.disclose_samples(len(samples), is_private=is_private)

    def train(self, job: TakeSteps) -> StepsTaken:
        """Carry out `TakeSteps`. The result's `seconds` are 0, because time is virtual."""
        result: StepsTaken = self.learner.answer(job)
        return replace(result, seconds=0.0)

    def state(self) -> State:
        """Return a copy of the shared model, with its running statistics."""
        with self.host.holding(self.learner.shared_weights(), is_shared=True):
            return cloned(state_of(self.task.model))
