"""Rounds of `sparse` mode: make local steps, then publish the progress as ledger entries.

The daemon, custom training loops and the simulator all run this code. It needs neither a process
nor a disk; `sum_store.py` adds the files.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from threading import Event
from typing import Any

from torch import Tensor

from p2pnode.protocols.api.jobs import TrainedLocally, TrainLocally
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.sparse.outliers import ModelComparison, OutlierFilter
from p2pnode.protocols.sparse.pace import steps_for_entries, swarm_age
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of
from p2pnode.tasks.running_statistics import remember
from p2pnode.training.ledger_rounds import LedgerRounds
from p2pnode.training.steps import Steps
from p2pnode.training.validation import SumValidator

# If a new model needs more entries than this for one change, the data is not normalized (measured).
EXCESS_MAX = 8.0
# The round in which that is checked. The first round carries all that was learned alone, and in
# later rounds peers may have moved the model.
EXCESS_ROUND = 8
# After this many passes over all parameters without a new step, little is left to publish. Not
# tuned.
MAX_IDLE_PASSES = 2
FINAL_UPDATES = 8  # A stand-in until the outer step lands.
NOT_NORMALIZED = (
    "parameters change by more than sparse updates carry, so peers receive the changes late: "
    "normalize inputs and targets, lower the learning rate, or set mode to models"
)


class SparseRounds(LedgerRounds):
    """Trains a local model and publishes its progress over the shared model.

    Args:
        model: The local model and the sum of all entries.
        local: Makes optimizer steps on the same model.
        compare: Evaluates a flat parameter vector for the outlier filter.
        validator: Evaluates peers' checkpoints. By default, no data is used.
        interval_s: Time between rounds. It is filled with steps, at their measured speed.
        steps_per_interval: Replaces that measurement, for callers that run in virtual time.

    Attributes:
        saved_state: The result of `state_dict` in a previous process, if there was one.
    """

    model: SparseModel

    def __init__(
        self,
        model: SparseModel,
        local: Steps,
        *,
        compare: Callable[[Tensor], ModelComparison],
        validator: SumValidator | None = None,
        interval_s: float = 0.0,
        steps_per_interval: int | None = None,
    ) -> None:
        super().__init__(model, validator or SumValidator())
        self.local = local
        self.outliers = OutlierFilter(model, compare)
        self.saved_state: Mapping[str, Any] | None = None
        self._interval_s = interval_s
        self._steps_per_interval = steps_per_interval
        self._step_s = math.inf
        self._idle_entries = 0  # Requested since the last step, such as after a loop has ended.
        self._has_adopted = False
        # The saved local model and the ledger's entry counts, while the ledger is being replayed.
        self._resuming: tuple[Tensor, Mapping[LogId, int]] | None = None
        self._final_updates_left: int | None = None
        self.finished_peers: set[PeerId] = set()

    @property
    def has_finished(self) -> bool:
        """True if the last update has been published."""
        return self._final_updates_left == 0

    def finish(self) -> None:
        """Publish the remainder in the next rounds."""
        self._final_updates_left = FINAL_UPDATES

    def apply(
        self, add: Sequence[EntryRange], retract: Sequence[EntryRange], forget: Sequence[LogId] = ()
    ) -> None:
        """See `LedgerRounds`."""
        super().apply(add, retract, forget)
        for entries in add:
            self.finished_peers.discard(author_of(entries.log))
            if entries.codes and self.model.code.header(entries.codes).is_last:
                self.finished_peers.add(author_of(entries.log))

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
        self._resume(is_replayed=True)
        if job.log:
            self.model.log = LogId(job.log)
        steps_before = self.local.steps
        authors = self._num_authors(job)
        loss = self._make_steps(job)
        new_steps = self.local.steps - steps_before
        self._idle_entries = 0 if new_steps else self._idle_entries + job.count
        if self.is_on_probation:
            self.outliers.suspend(self.local.steps)
        elif math.isfinite(loss):
            self.check_outliers()

        header = UpdateHeader(
            density=job.density or self.model.code.default_density,
            requested_density=job.requested_density,
            is_last=self._final_updates_left == 1,
        )
        entries = []
        with self.outliers.publishing():
            is_done = self._is_idle if self._final_updates_left is None else self.has_finished
            if math.isfinite(loss) and not (is_done or self.outliers.is_muted):
                for position in range(job.first, job.first + job.count):
                    entries.append(self.publish_entry(position, header, authors, job.size_max))
                    if interrupt.is_set():
                        break
        if entries and self._final_updates_left:
            self._final_updates_left -= 1

        seconds = time.perf_counter() - started
        self._step_s = seconds / max(1, new_steps)
        return TrainedLocally(
            first=job.first,
            codes=b"".join(entries),
            loss=loss,
            seconds=seconds,
            steps=self.local.steps,
            trouble=NOT_NORMALIZED if self._changes_too_fast(job) else "",
            ignored=self.outliers.ignored,
            probation=self._advance_probation(),
        )

    def check_outliers(self) -> None:
        """Update the set of ignored members. Simulated attackers override this."""
        self.outliers.check(self.local.steps)

    def publish_entry(
        self, position: int, header: UpdateHeader, authors: int, size_max: int
    ) -> bytes:
        """Make one entry and return its bytes. Simulated attackers override this."""
        state = self.local.optimizer.state
        return self.model.publish(position, authors, state, size_max, header).codes

    def state_dict(self) -> dict[str, Any]:
        """Return state for a checkpoint, including the sum that the local model belongs to."""
        return {
            "sum": self.model.digest.hex(),
            "log": self.model.log.hex(),
            "published": self.model.counts.get(self.model.log, 0),
            **self.outliers.state_dict(),
        }

    def restore(
        self, counts: Mapping[LogId, int], values: Tensor | None, ends: Mapping[LogId, int]
    ) -> None:
        """See `LedgerRounds`. With a `saved_state`, the local model is that of the checkpoint."""
        if self.saved_state is not None:
            self._resuming = (self.model.local.clone(), ends)
        super().restore(counts, values, ends)
        self._resume(is_replayed=self._is_replayed)

    def roll_back(self, counts: Mapping[LogId, int], values: Tensor | None) -> None:
        """See `LedgerRounds`. A node that ignores members has never followed the adopted sum."""
        self._probation = None
        self._resuming = None
        self.model.replace_sum(counts, values)
        self.model.materialize()
        self.local.give_up_round()
        self.outliers.suspend(self.local.steps)

    def _after_apply(self) -> None:
        """Each entry has moved the local model as it was added."""
        if self._is_replayed:
            self._resume(is_replayed=True)

    def _replace_sum(self, counts: Mapping[LogId, int], values: Tensor, keep: float) -> None:
        self.model.replace_sum(counts, values, keep)
        self.outliers.suspend(self.local.steps)
        self._idle_entries = 0
        self._has_adopted = True

    @property
    def _is_replayed(self) -> bool:
        ends = {} if self._resuming is None else self._resuming[1]
        return all(self.model.counts.get(log, 0) >= end for log, end in ends.items())

    def _resume(self, *, is_replayed: bool) -> None:
        """Continue from the saved local model, before or after the ledger is replayed.

        That model is kept only if it belongs to exactly the current sum. Otherwise this node would
        publish its peers' work as its own, or publish its own work twice.
        """
        if self._resuming is None or self.saved_state is None:
            return
        local_parameters, ends = self._resuming
        saved = self.saved_state
        log = LogId(bytes.fromhex(saved.get("log", "")))
        has_published_since = ends.get(log, 0) > saved.get("published", 0)
        is_same_sum = saved.get("sum") == self.model.digest.hex() and not has_published_since
        if is_same_sum:
            self.model.local.copy_(local_parameters)
        if is_same_sum or is_replayed:
            self.outliers.load_state_dict(saved, local_parameters)
            self._resuming = None

    def _num_authors(self, job: TrainLocally) -> int:
        return max(1, job.authors - len(self.model.ignored))

    def _make_steps(self, job: TrainLocally) -> float:
        """Return the mean loss. If training diverges, return to the shared model and return NaN."""
        restore_buffers = remember(self.local.model.buffers())
        age = swarm_age(self.model.code, self.model.counts, self.local.steps, job.authors)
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
        return self._idle_entries > MAX_IDLE_PASSES * code.slices * code.default_density

    def _changes_too_fast(self, job: TrainLocally) -> bool:
        if self.saved_state is not None or self._has_adopted or self.outliers.ignored is not None:
            return False  # A node that has trained apart has a backlog to publish.
        is_checked_round = job.first == EXCESS_ROUND * self.model.code.slices
        return is_checked_round and self.model.excess > EXCESS_MAX
