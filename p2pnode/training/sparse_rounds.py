"""Rounds of `sparse` mode: make local steps, then publish the progress as ledger entries.

The daemon, custom training loops and the simulator all run this code. It needs neither a process
nor a disk; `sum_store.py` adds the files.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from threading import Event
from typing import Any

from torch import Tensor

from p2pnode.protocols.api.jobs import TrainedLocally, TrainLocally
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.sparse.outliers import ModelComparison, OutlierFilter
from p2pnode.protocols.sparse.pace import steps_for_entries, swarm_age
from p2pnode.protocols.wire.identity import LogId
from p2pnode.tasks.running_statistics import remember
from p2pnode.training.steps import Steps

# If a new model needs more entries than this for one change, the data is not normalized (measured).
EXCESS_MAX = 8.0
# The round in which that is checked. The first round carries all that was learned alone, and in
# later rounds peers may have moved the model.
EXCESS_ROUND = 8
# After this many passes over all parameters without a new step, little is left to publish. Not
# tuned.
MAX_IDLE_PASSES = 2
NOT_NORMALIZED = (
    "parameters change by more than sparse updates carry, so peers receive the changes late: "
    "normalize inputs and targets, lower the learning rate, or set mode to models"
)


class SparseRounds:
    """Trains a local model and publishes its progress over the shared model.

    Args:
        model: The local model and the sum of all entries.
        local: Makes optimizer steps on the same model.
        compare: Evaluates a flat parameter vector for the outlier filter.
        interval_s: Time between rounds. It is filled with steps, at their measured speed.
        steps_per_interval: Replaces that measurement, for callers that run in virtual time.

    Attributes:
        saved_state: The result of `state_dict` in a previous process, if there was one.
    """

    def __init__(
        self,
        model: SparseModel,
        local: Steps,
        *,
        compare: Callable[[Tensor], ModelComparison],
        interval_s: float = 0.0,
        steps_per_interval: int | None = None,
    ) -> None:
        self.model = model
        self.local = local
        self.outliers = OutlierFilter(model, compare)
        self.saved_state: Mapping[str, Any] | None = None
        self._interval_s = interval_s
        self._steps_per_interval = steps_per_interval
        self._step_s = math.inf
        self._idle_entries = 0  # Requested since the last step, such as after a loop has ended.

    def steps_for(self, job: TrainLocally) -> int:
        """Return the number of local steps that `train` would make now."""
        available = self._steps_per_interval
        if available is None:
            available = int(self._interval_s / self._step_s)
        return steps_for_entries(
            self.model.code, self._num_authors(job), job.first, job.count, available
        )

    def train(self, job: TrainLocally, interrupt: Event) -> TrainedLocally:
        """Make local steps, then the requested entries. Each entry is added to the sum at once.

        There are fewer entries after an interrupt, and none if training diverged. The model is
        trained even if no entry is requested.
        """
        started = time.perf_counter()
        if job.log:
            self.model.log = LogId(job.log)
        steps_before = self.local.steps
        authors = self._num_authors(job)
        loss = self._make_steps(job)
        new_steps = self.local.steps - steps_before
        self._idle_entries = 0 if new_steps else self._idle_entries + job.count
        if math.isfinite(loss):
            self.check_outliers()

        codes = b""
        with self.outliers.publishing():
            if math.isfinite(loss) and not (self._is_idle or self.outliers.is_muted):
                for position in range(job.first, job.first + job.count):
                    codes += self.publish_entry(position, authors, job.size_max)
                    if interrupt.is_set():
                        break

        seconds = time.perf_counter() - started
        self._step_s = seconds / max(1, new_steps)
        return TrainedLocally(
            first=job.first,
            codes=codes,
            loss=loss,
            seconds=seconds,
            steps=self.local.steps,
            trouble=NOT_NORMALIZED if self._changes_too_fast(job) else "",
            ignored=self.outliers.ignored,
        )

    def check_outliers(self) -> None:
        """Update the set of ignored members. Simulated attackers override this."""
        self.outliers.check(self.local.steps)

    def publish_entry(self, position: int, authors: int, size_max: int) -> bytes:
        """Make one entry and return its bytes. Simulated attackers override this."""
        return self.model.publish(position, authors, self.local.optimizer.state, size_max).codes

    def state_dict(self) -> dict[str, Any]:
        """Return state for a checkpoint, including the sum that the local model belongs to."""
        return {
            "sum": self.model.digest.hex(),
            "log": self.model.log.hex(),
            **self.outliers.state_dict(),
        }

    def resume(self, local_parameters: Tensor, ends: Mapping[LogId, int]) -> None:
        """Continue from a checkpoint's local model, once the sum has been restored.

        The local model is kept only if it belongs to exactly that sum. Otherwise this node would
        publish its peers' work as its own, or publish its own work twice.

        Args:
            local_parameters: The flat local model from the checkpoint.
            ends: The number of entries of each log that the ledger holds.
        """
        saved = self.saved_state or {}
        log = LogId(bytes.fromhex(saved.get("log", "")))
        has_published_since = ends.get(log, 0) > self.model.counts.get(log, 0)
        if saved.get("sum") == self.model.digest.hex() and not has_published_since:
            self.model.local.copy_(local_parameters)
        self.outliers.load_state_dict(saved, local_parameters)

    def _num_authors(self, job: TrainLocally) -> int:
        return max(1, job.authors - len(self.model.ignored))

    def _make_steps(self, job: TrainLocally) -> float:
        """Return the mean loss. If training diverges, return to the shared model and return NaN."""
        restore_buffers = remember(self.local.model.buffers())
        age = swarm_age(self.model.code, self.model.counts, self.local.steps)
        loss = self.local.learn(self.steps_for(job), age)
        if math.isfinite(loss) and self.model.is_finite:
            return loss
        self.model.materialize()
        restore_buffers()
        self.local.give_up_round()
        return math.nan

    @property
    def _is_idle(self) -> bool:
        code = self.model.code
        return self._idle_entries > MAX_IDLE_PASSES * code.slices * code.block // code.kept

    def _changes_too_fast(self, job: TrainLocally) -> bool:
        if self.saved_state is not None or self.outliers.ignored is not None:
            return False  # A node that has trained alone has a backlog to publish.
        is_checked_round = job.first == EXCESS_ROUND * self.model.code.slices
        return is_checked_round and self.model.excess > EXCESS_MAX
