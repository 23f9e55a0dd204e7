"""Learning by local steps in the training process, with sparse updates of the shared model as
entries.

Owns the number of steps for an entry, and which part of the local model is kept over a restart.
Must never publish the work of others as ours: a local model that doesn't belong to the sum beside
it is discarded.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from pathlib import Path
from threading import Event
from typing import Any, Protocol

import numpy as np
from torch import Tensor, nn

from p2pnode.protocols.sparse.model import OptimizerState, SparseModel
from p2pnode.protocols.sparse.outliers import ModelComparison, OutlierFilter
from p2pnode.protocols.sparse.pace import steps_of, swarm_age
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.tasks.running_statistics import remember
from p2pnode.training.messages import RestoreResult, TrainedLocally, TrainLocally
from p2pnode.training.sum_learner import SumLearner

# Entries for one change: where a new model still needs more, data aren't normalised (measured).
EXCESS_MAX = 8.0
# The round that is checked: the first has all that was learned alone, and later others may have
# moved the model.
EXCESS_ROUND = 8
# Over all parameters, by entries without a new step: then next to nothing is left to publish
# (guess).
IDLE_PASSES = 2
NOT_NORMALISED = (
    "parameters change by more than sparse updates carry, so others hear of it late: normalise "
    "inputs and targets, lower the learning rate, or set mode to models"
)


class Optimizer(Protocol):
    """Optimizer whose state `SparseModel.publish` reads."""

    @property
    def state(self) -> OptimizerState: ...


class Steps(Protocol):
    """Trainer of the model: `LocalSteps`, or a user's own loop."""

    steps: int

    @property
    def model(self) -> nn.Module: ...

    @property
    def optimizer(self) -> Optimizer: ...

    def learn(self, steps: int, age: int) -> float:
        """Make `steps` steps; return their mean loss, NaN when training diverged."""

    def give_up_round(self) -> None:
        """Discard the optimizer's state: the model has been replaced."""


class SparseLearner(SumLearner):
    """Learner by sparse updates.

    `local`: trains the same model. `pace_s`: seconds between two rounds of entries, full of steps.

    `compare`: as of `OutlierFilter`.
    """

    def __init__(
        self,
        model: SparseModel,
        local: Steps,
        scope: bytes,
        blobs: Path,
        beat: Callable[[], None] = lambda: None,
        pace_s: float = 0.0,
        *,
        compare: Callable[[Tensor], ModelComparison],
    ) -> None:
        super().__init__(model, scope, blobs, beat)
        self.model = model
        self.local = local
        self.outliers = OutlierFilter(model, compare)
        self._pace_s = pace_s
        self._step_s = math.inf
        self._idle = 0  # entries in a row without a step, as in a loop after its last step

    def probe(
        self, job: TrainLocally, rng: np.random.Generator, interrupt: Event
    ) -> TrainedLocally:
        """Make local steps, then our entries, each added to the sum at once: as many as asked for,
        or fewer when interrupted.

        There are none where training diverged. With a `count` of 0, when another entry of ours
        wouldn't count, the model is trained all the same.
        """
        started = time.perf_counter()
        made = self.local.steps
        first = job.first
        count = job.count
        authors = max(1, job.authors - len(self.model.ignored))
        restore_buffers = remember(self.local.model.buffers())
        steps = steps_of(self.model.code, authors, first, count, int(self._pace_s / self._step_s))
        loss = self.local.learn(steps, swarm_age(self.model.code, self.model.counts, made))
        codes = b""
        code = self.model.code
        self._idle = (self._idle + count) * (self.local.steps == made)
        if self._idle > IDLE_PASSES * code.slices * code.block // code.kept:
            count = 0
        if not (math.isfinite(loss) and self.model.is_finite):
            self.model.materialize()
            restore_buffers()
            self.local.give_up_round()
            loss = math.nan
            count = 0
        else:
            self.outliers.check(self.local.steps)
        with self.outliers.publishing():
            for step in range(first, first + (0 if self.outliers.is_muted else count)):
                codes += self.model.publish(
                    step, authors, self.local.optimizer.state, job.size_max
                ).codes
                if interrupt.is_set():
                    break
        seconds = time.perf_counter() - started
        self._step_s = seconds / max(1, self.local.steps - made)
        # Then it has more to publish for a while.
        went_alone = self.saved is not None or self.outliers.ignored is not None
        judged = first == EXCESS_ROUND * self.model.code.slices and not went_alone
        trouble = NOT_NORMALISED if judged and self.model.excess > EXCESS_MAX else ""
        return TrainedLocally(
            first,
            codes,
            loss,
            seconds,
            self.local.steps,
            trouble=trouble,
            ignored=self.outliers.ignored,
        )

    def position(self) -> dict[str, Any] | None:
        """Return the digest of the sum that the local model in the same checkpoint belongs to, and
        its log.
        """
        return {
            "sum": self.model.digest.hex(),
            "log": self.model.log.hex(),
            **self.outliers.state_dict(),
        }

    def _show(self) -> None:
        """Do nothing: entries move the local model as they come."""

    def restore(self, ledger_checkpoint: Digest | None, ends: dict[LogId, int]) -> RestoreResult:  # type: ignore[override]
        """See `SumLearner.restore`.

        The local model is kept if it belongs to exactly the restored sum.
        """
        local = self.model.local.clone()
        result = super().restore(ledger_checkpoint, ends)
        saved = self.saved or {}
        log = LogId(bytes.fromhex(saved.get("log", "")))
        if saved.get("sum") == self.model.digest.hex() and ends.get(
            log, 0
        ) <= self.model.counts.get(log, 0):
            # Else entries published since then would be published again.
            self.model.local.copy_(local)
        self.outliers.load_state_dict(saved, local)
        return result

    def adopt(self, digest: Digest, path: Path) -> Any:
        """See `SumLearner.adopt`. What was learned beyond the shared model stays."""
        with self.model.replacing_sum():
            return super().adopt(digest, path)
