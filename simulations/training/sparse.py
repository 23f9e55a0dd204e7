"""A simulated node's model in `sparse` mode. It runs the daemon's `SparseRounds`."""

from __future__ import annotations

import copy
import dataclasses
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
from torch import Tensor
from torch.nn.functional import cross_entropy

from p2pnode.protocols.api.jobs import TrainedLocally, TrainLocally
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.model import Portion, SparseModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of
from p2pnode.simulations.training.data import Pairs
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.simulations.training.members import MemberResult
from p2pnode.simulations.training.optimizers import check_optimizer_owns_model
from p2pnode.simulations.training.state import cloned
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.evaluation import VALIDATION_SAMPLES_MAX, evaluate_module
from p2pnode.tasks.running_statistics import (
    measure_statistics,
    measured_layers,
    remember,
    tracked_statistics,
)
from p2pnode.tasks.samples import Batch, Samples
from p2pnode.tasks.task import Task
from p2pnode.training.half_precision import make_sparse_model, steps_for_model
from p2pnode.training.local_steps import LocalSteps
from p2pnode.training.personal import personalize
from p2pnode.training.sparse_rounds import SparseRounds
from p2pnode.training.steps import Steps
from p2pnode.training.validation import TaskEvidence, TaskValidator, ValidationSet
from p2pnode.training.watchdog import Heartbeat


class _AttackerRounds(SparseRounds):
    """Publishes a distorted version of its progress, and ignores nobody."""

    model: SparseModel

    def __init__(
        self,
        model: SparseModel,
        local: Steps,
        *,
        distort: Callable[[Tensor], Tensor],
        steps_per_interval: int,
    ) -> None:
        super().__init__(
            model,
            local,
            evidence=None,
            steps_per_interval=steps_per_interval,
        )
        self._distort = distort

    def screen(self, entries: Sequence[EntryRange]) -> None:
        pass

    def publish(self, job: TrainLocally, header: UpdateHeader, portion: Portion) -> bytes:
        model = self.model
        progress = model.local - model.shared_parameters()
        model.local.copy_(model.shared_parameters() + self._distort(progress))
        codes = super().publish(job, header, portion)
        model.local.copy_(model.shared_parameters() + progress)
        return codes


class SparseLedgerModel(LedgerModel):
    """Learns by local steps, and records when it started to ignore members.

    Args:
        task: The task, with a model that belongs to this node alone.
        log: The log that the node writes.
        samples: Training data.
        rng: Chooses the validation data and the order of `samples`.
        steps_per_interval: Number of local steps that fit between two rounds.
        distort: Makes the node an attacker, which applies it to its progress before publishing.
    """

    sum: SparseModel
    rounds: SparseRounds

    def __init__(
        self,
        task: Task,
        log: LogId,
        samples: Samples,
        rng: np.random.Generator,
        steps_per_interval: int,
        distort: Callable[[Tensor], Tensor] | None = None,
    ) -> None:
        self._task = task
        self._untrained = copy.deepcopy(task.model)
        self._first_ignored_step: dict[PeerId, int] = {}
        self._first_muted_step: int | None = None
        self.sum = make_sparse_model(task.model, log)
        test = Samples.of(task, "test_data", samples.device)
        validation = ValidationSet(task, task.model, test, rng)
        self._local = LocalSteps(task, task.model, samples, rng, threading.Event(), Heartbeat())
        check_optimizer_owns_model(self._local.optimizer, task.model)
        self._statistics_batches = [self._statistics_batch()] if measured_layers(task.model) else []
        steps = steps_for_model(self._local, self.sum)
        if distort is None:
            self.rounds = SparseRounds(
                self.sum,
                steps,
                evidence=TaskEvidence(validation, self._showing),
                validator=TaskValidator(
                    task, self.sum, test, rng.spawn(1)[0], self._statistics_batches
                ),
                samples=lambda: len(samples),
                steps_per_interval=steps_per_interval,
            )
        else:
            self.rounds = _AttackerRounds(
                self.sum, steps, distort=distort, steps_per_interval=steps_per_interval
            )

    @property
    def ignored_members(self) -> frozenset[PeerId]:
        """The members whose updates this node ignores."""
        ignored = self.rounds.outliers.ignored
        return frozenset(ignored.members if ignored else ())

    def train(self, effect: TrainLocally) -> TrainedLocally:
        result = self.rounds.train(effect, threading.Event())
        for member in self.ignored_members:
            self._first_ignored_step.setdefault(member, result.steps)
        if self._first_muted_step is None and self.rounds.outliers.is_isolated:
            self._first_muted_step = result.steps
        return dataclasses.replace(result, seconds=0.0)

    def steps(self, effect: TrainLocally) -> int:
        return self.rounds.steps_for(effect)

    def state(self) -> State:
        """Return the shared model, with running statistics of its own."""
        with self._showing():
            return super().state()

    @contextmanager
    def _showing(self, parameters: Tensor | None = None) -> Iterator[None]:
        """Load `parameters`, or else the shared model, with running statistics of their own."""
        restore_statistics = remember(tracked_statistics(self.sum.model))
        try:
            with self.sum.shown(parameters):
                measure_statistics(self.sum.model, self._statistics_batches)
                yield
        finally:
            restore_statistics()

    def _statistics_batch(self) -> Batch:
        samples = self._local.samples
        return samples.take(range(min(VALIDATION_SAMPLES_MAX, len(samples))))

    def digest_of(self, spans: Sequence[EntryRange]) -> bytes:
        fresh = make_sparse_model(copy.deepcopy(self._untrained), self.sum.log)
        fresh.add(*spans)
        return fresh.digest

    def compared(
        self, index: int, test_data: Pairs, outlier_ids: frozenset[PeerId], seed: int
    ) -> MemberResult:
        """Compare this member's models with a model that is trained alone for as many steps.

        Args:
            index: The member's index.
            test_data: The samples to evaluate on.
            outlier_ids: The members whose data or updates are unlike the others'.
            seed: The scenario's seed.
        """
        task = self._task
        samples = self._local.samples
        steps = self._local.steps
        rng = np.random.default_rng([seed, index])

        def accuracy(task: Task) -> float:
            return evaluate_module(task, task.model, Samples(test_data, samples.device))[1] or 0.0

        # Balancing the classes only helps in a swarm.
        loss = cross_entropy if isinstance(task.loss, BalancedCrossEntropy) else task.loss
        solo = dataclasses.replace(task, model=copy.deepcopy(self._untrained), loss=loss)
        LocalSteps(solo, solo.model, samples, rng, threading.Event(), Heartbeat()).learn(steps, 0)
        alone = accuracy(solo)

        local_state = cloned(task.model.state_dict())
        with self._showing():
            shared = accuracy(task)
            personalize(
                task,
                task.model,
                local_state,
                train=samples,
                test=Samples.of(task, "test_data", samples.device),
                rng=rng,
                age=steps,
                heartbeat=Heartbeat(),
            )
            personalized = accuracy(task)

        if author_of(self.sum.log) in outlier_ids:
            return MemberResult(index, True, alone, shared, personalized, 0, self._first_muted_step)
        detections = [
            step for member, step in self._first_ignored_step.items() if member in outlier_ids
        ]
        honest_ignored = len(self.ignored_members - outlier_ids)
        first_detection = min(detections, default=None)
        return MemberResult(
            index, False, alone, shared, personalized, honest_ignored, first_detection
        )
