"""The host that is a user's training loop.

The learner runs in a background thread, and waits while the loop's thread runs its jobs. The loop
may ask for the shared model at any time, so a lock guards the learner. That lock is always released
while the learner waits for the loop.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TypeVar

import torch

from p2pnode.ipc.disclosure import disclosed_samples
from p2pnode.learning.changes import Changes
from p2pnode.learning.files.stash import stash
from p2pnode.learning.host import Host, HostIdle
from p2pnode.learning.optimizer_hook import Correction
from p2pnode.learning.privacy.loop_budget import LoopBudget
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.host.validation import Evaluate, LoopValidation
from p2pnode.notices import notify
from p2pnode.protocols.encoding.tensors import Model, State

T = TypeVar("T")


class LoopHost(Host):
    """Implements `Host` on a `LoopModel`.

    Args:
        loop: The loop's model.
        budget: Decides whether a copy may be published, and what may depend on local data.
        evaluate: Returns the held-out loss of the loop's model.
        samples: Number of local training samples, or 0 if it is unknown.

    Attributes:
        has_started: Set this once the loop holds the weights that it starts from.
        unshared: The loop's unshared tensors at the end of the last round.
    """

    is_loop = True
    validation: LoopValidation | None

    def __init__(
        self,
        loop: LoopModel,
        budget: LoopBudget,
        *,
        evaluate: Evaluate | None = None,
        samples: int = 0,
    ) -> None:
        self.names = loop.names
        self.optimizers = loop.optimizers
        self.statistics = loop.statistics
        self.validation = (
            None if budget.is_private else LoopValidation(loop, evaluate, self._unlocked)
        )
        self.has_started = False
        self.unshared = loop.unshared.copy()
        self._loop = loop
        self._budget = budget
        self._samples = disclosed_samples(samples, is_private=budget.is_private)
        self._lock = threading.Lock()
        self._lock_holder: int | None = None
        self._round_loss = 0.0

    @property
    def steps(self) -> int:
        return self._loop.steps

    @property
    def samples(self) -> int:
        return self._samples

    @property
    def device(self) -> torch.device:
        return self._loop.parameters.device

    @property
    def half_dtypes(self) -> Mapping[str, torch.dtype]:
        return self._loop.parameters.half_dtypes

    @property
    def is_active(self) -> bool:
        return self.has_started and not self._loop.has_ended

    @property
    def is_idle(self) -> bool:
        return self._loop.jobs.is_idle

    def between_steps(self, job: Callable[[], T], *, at_step: int = 0, age: int = 0) -> T:
        """See `Host`. A loop follows its own learning-rate schedule, so `age` is not used."""
        with self._unlocked():
            return self._loop.jobs.between_steps(job, at_step=at_step)

    def unless_idle(self, job: Callable[[], T], *, at_step: int = 0, age: int = 0) -> T:
        with self._unlocked():
            return self._loop.jobs.unless_idle(job, at_step=at_step)

    def read_parameters(self, read: Callable[[], T]) -> T | None:
        """Read an idle loop from this thread. If it resumes just then, two steps get mixed."""
        with suppress(HostIdle):
            return self.unless_idle(read)
        # An idle script may have loaded weights that it has chosen by its private data.
        return None if self._loop.parameters.is_sharded or self._budget.is_private else read()

    @contextmanager
    def exclusive(self) -> Iterator[None]:
        if self._lock_holder == threading.get_ident():
            yield
            return
        self._acquire()
        try:
            yield
        finally:
            self._release()

    def may_publish(self) -> bool:
        return self._budget.allows()

    def correct(self, correction: Correction) -> None:
        self._loop.correct(correction)

    def give_up_round(self) -> None:
        """Forget the losses. The loop keeps its optimizer's state and its buffers."""
        self._forget_losses()

    def on_replaced(self) -> None:
        self._forget_losses()

    def notify(self, message: str) -> None:
        notify(message)

    def parameters(self) -> State:
        return self._loop.parameters.read()

    def add(self, changes: Changes) -> None:
        self._loop.add_changes(changes)

    def load(self, weights: Model) -> None:
        # Other ranks receive the weights after the job.
        self._loop.replace(weights if self._loop.ranks is None else stash(weights, None))
        self._forget_losses()

    def end_round(self) -> float:
        """See `Host`. A loop may skip bad batches, so only its weights show a divergence."""
        loop = self._loop
        self.unshared = loop.unshared.copy()
        if loop.losses:
            loss = loop.losses.mean()
            self._round_loss = loss if math.isfinite(loss) else 0.0
            if self.validation is not None:
                self.validation.record_training_loss(loss)
        return self._round_loss

    def _forget_losses(self) -> None:
        self._loop.losses.clear()
        if self.validation is not None:
            self.validation.recent_training_loss = math.nan

    def _acquire(self) -> None:
        self._lock.acquire()
        self._lock_holder = threading.get_ident()

    def _release(self) -> None:
        self._lock_holder = None
        self._lock.release()

    @contextmanager
    def _unlocked(self) -> Iterator[None]:
        if self._lock_holder != threading.get_ident():
            yield
            return
        self._release()
        try:
            yield
        finally:
            self._acquire()
