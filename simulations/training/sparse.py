"""A simulated node's model in `sparse` mode."""

from __future__ import annotations

import copy
import dataclasses
import math
import threading
from collections.abc import Callable, Sequence

import numpy as np
from torch import Tensor
from torch.nn.functional import cross_entropy

from p2pnode.protocols.api.effects import (
    TrainLocally,
)
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.sparse.outliers import OutlierFilter
from p2pnode.protocols.sparse.pace import steps_of, swarm_age
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of
from p2pnode.simulations.training.data import Pairs
from p2pnode.simulations.training.fleet import measured
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.simulations.training.members import MemberResult
from p2pnode.simulations.training.optimizers import check_optimizer_owns_model
from p2pnode.simulations.training.state import cloned
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.evaluation import VALIDATION_SAMPLES_MAX, evaluate_module
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Task
from p2pnode.training.local_steps import LocalSteps
from p2pnode.training.personal import personalize
from p2pnode.training.validation import ValidationSet
from p2pnode.training.watchdog import Heartbeat


class SparseLedgerModel(LedgerModel):
    """Learns by the daemon's local steps."""

    sum: SparseModel

    def __init__(
        self,
        task: Task,
        log: LogId,
        samples: Samples,
        rng: np.random.Generator,
        byzantine_max: int,
        fitting: int,
        lie: Callable[[Tensor], Tensor] | None = None,
    ) -> None:
        """`task`: with a model of its own.

        `rng`: for the order of `samples`. `byzantine_max`: of the code.

        `fitting`: as of `steps_of`. `lie`: changes the member's difference from the shared model
        before it is published.
        """
        self._task = task
        self._lie = lie
        self._ignored_at: dict[PeerId, int] = {}  # the step at which it first ignored a member
        self._silent_at: int | None = None
        self._fresh = copy.deepcopy(task.model)
        self.sum = SparseModel(task.model, log, byzantine_max)
        self._fitting = fitting
        held_out = ValidationSet(
            task, task.model, Samples.of(task, "test_data", samples.device), rng
        )
        self.outliers = OutlierFilter(
            self.sum, lambda values: held_out.compare(self.sum.shown(values))
        )
        self._local = LocalSteps(task, task.model, samples, rng, threading.Event(), Heartbeat())
        check_optimizer_owns_model(self._local.optimizer, task.model)

    def probe(self, effect: TrainLocally) -> tuple[bytes, float]:
        age = swarm_age(self.sum.code, self.sum.counts, self._local.steps)
        loss = self._local.learn(self.steps(effect), age)
        if not math.isfinite(loss):
            self.sum.materialize()
            self._local.give_up_round()
            return b"", loss
        if self._lie is None:
            made = self._local.steps
            self.outliers.check(made)
            self._ignored_at = dict.fromkeys(self.sum.ignored, made) | self._ignored_at
            if self._silent_at is None and self.outliers.is_muted:
                self._silent_at = made
        authors = max(1, effect.authors - len(self.sum.ignored))
        steps = range(effect.first, effect.first + (0 if self.outliers.is_muted else effect.count))
        with self.outliers.publishing():
            return b"".join([self._publish(step, authors, effect.size_max) for step in steps]), loss

    def steps(self, effect: TrainLocally) -> int:
        """See `LedgerModel`."""
        return steps_of(self.sum.code, effect.authors, effect.first, effect.count, self._fitting)

    def _publish(self, step: int, authors: int, size_max: int) -> bytes:
        if self._lie is not None:
            learned = self.sum.local - self.sum.shared_parameters()
            self.sum.local.copy_(self.sum.shared_parameters() + self._lie(learned))
        codes = self.sum.publish(step, authors, self._local.optimizer.state, size_max).codes
        if self._lie is not None:
            self.sum.local.copy_(self.sum.shared_parameters() + learned)
        return codes

    def without(self, tail: Sequence[EntryRange]) -> tuple[dict[LogId, int], bytes]:
        """See `LedgerModel`."""
        with self.sum.shown():  # keeps the local model
            return super().without(tail)

    def state(self) -> State:
        """Return the shared model, with running statistics of its own."""
        with self.sum.shown():
            found = super().state()
        samples = self._local.samples
        return found | measured(
            self.sum.model, found, samples.take(range(min(VALIDATION_SAMPLES_MAX, len(samples))))
        )

    def digest_of(self, spans: Sequence[EntryRange]) -> bytes:
        fresh = SparseModel(copy.deepcopy(self._fresh), self.sum.log, self.sum.code.byzantine_max)
        fresh.add(*spans)
        return fresh.digest

    def compared(
        self, index: int, tested: Pairs, odd: frozenset[PeerId], seed: int
    ) -> MemberResult:
        """Compare the model of member `index` with one trained alone, by the samples `tested`.

        `odd`: the odd members.
        """
        task = self._task
        samples = self._local.samples
        steps = self._local.steps
        rng = np.random.default_rng([seed, index])

        def accuracy(task: Task) -> float:
            return evaluate_module(task, task.model, Samples(tested, samples.device))[1] or 0.0

        # Suits a node without a swarm.
        loss = cross_entropy if isinstance(task.loss, BalancedCrossEntropy) else task.loss
        lonely = dataclasses.replace(task, model=copy.deepcopy(self._fresh), loss=loss)
        LocalSteps(lonely, lonely.model, samples, rng, threading.Event(), Heartbeat()).learn(
            steps, 0
        )
        alone = accuracy(lonely)
        own = cloned(task.model.state_dict())
        with self.sum.shown():
            common = accuracy(task)
            held_out = Samples.of(task, "test_data", samples.device)
            personalize(
                task,
                task.model,
                own,
                train=samples,
                test=held_out,
                rng=rng,
                age=steps,
                heartbeat=Heartbeat(),
            )
            mine = accuracy(task)
        if author_of(self.sum.log) in odd:
            return MemberResult(index, True, alone, common, mine, 0, self._silent_at)
        found_at = min(
            (at for member, at in self._ignored_at.items() if member in odd), default=None
        )
        return MemberResult(
            index, False, alone, common, mine, len(self.sum.ignored.keys() - odd), found_at
        )
