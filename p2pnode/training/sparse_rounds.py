"""Rounds of `sparse` mode: make local steps, then publish the progress as ledger entries.

The daemon, custom training loops and the simulator all run this code. It needs neither a process
nor a disk; `sum_store.py` adds the files.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from threading import Event
from typing import Any

from torch import Tensor

from p2pnode.protocols.api.jobs import TrainedLocally, TrainLocally, Verdict
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.evidence import Evidence
from p2pnode.protocols.sparse.model import BaseSparseModel, Portion
from p2pnode.protocols.sparse.outer_step import OuterStep
from p2pnode.protocols.sparse.outliers import OutlierFilter
from p2pnode.protocols.sparse.pace import steps_per_round, swarm_age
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
# A member that has finished publishes until the remainder is this fraction of all that its model
# has learned. That takes about nine updates after a short run, and four after a long run.
REMAINDER_TARGET = 0.02
# The same if those updates hit the limit on values. Such a remainder is no noise: a regression in
# dollars that lacked a tenth of its weights had five times the loss.
CLIPPED_REMAINDER_TARGET = 0.002
# A peer that has finished keeps its averaging weight until this node has trained for this fraction
# longer, because the two may be finishing together. Not tuned.
LATE_FRACTION = 0.15
LATE_STEPS_MAX = 2000
# Peers' updates are applied between the parts of a round. A whole round of delay costs a third of
# the speed-up. A part is long enough to be worth a job. Not tuned.
ROUND_PARTS = 5
PART_STEPS_MIN = 2
PART_S_MIN = 0.02
# An author that is not a peer yet may have trained alone. The size limit leaves room for that.
NEWCOMER_WEIGHT = 1 / 2
NOT_NORMALIZED = (
    "parameters change by more than sparse updates carry, so peers receive the changes late: "
    "normalize inputs and targets, lower the learning rate, or set mode to models"
)


class _Phase(Enum):
    TRAINING = auto()
    FINISHING = auto()  # Rounds make no steps, and publish the remainder.
    LAST_UPDATE = auto()  # The next update that begins is the last.
    FINISHED = auto()


@dataclass(slots=True, kw_only=True)
class _Update:
    """An update whose fragments are being published."""

    header: UpdateHeader
    portion: Portion
    entries_left: int


@dataclass(slots=True)
class _Round:
    """A round that has begun.

    Attributes:
        age: The model's position in the learning-rate schedule at its start.
        restore_buffers: Undoes the round's changes to the module's buffers.
        requested_steps: Steps that its parts have asked for. Some may have failed.
        seconds: The duration of its parts.
        fragments: The number of fragments that were due so far, even if they were withheld.
        update: What its fragments publish, if anything.
    """

    age: int
    restore_buffers: Callable[[], None]
    requested_steps: int = 0
    seconds: float = 0.0
    fragments: int = 0
    update: _Update | None = None


class SparseRounds(LedgerRounds):
    """Trains a local model and publishes its progress over the shared model.

    Args:
        model: The local model and the sum of all entries.
        local: Makes optimizer steps on the same model.
        evidence: Evaluates models for the outlier filter. With None, it uses no local data.
        validator: Evaluates peers' checkpoints. By default, no data is used.
        samples: Returns the number of local training samples, or 0 if it is unknown.
        interval_s: Time between rounds. It is filled with steps, at their measured speed.
        steps_per_interval: Replaces that measurement, for callers that run in virtual time.
        filters_outliers: If False, no member is ever held back or ignored.

    Attributes:
        interval_s: The argument of that name. It may be changed between two rounds.
        saved_state: The result of `state_dict` in a previous process, if there was one.
        remainder_target: The fraction of its progress that `finish` may leave unpublished.
        finished_peers: The authors whose latest update was their last, each with the local step
            until which it keeps its averaging weight.
    """

    model: BaseSparseModel

    def __init__(
        self,
        model: BaseSparseModel,
        local: Steps,
        *,
        evidence: Evidence | None,
        validator: SumValidator | None = None,
        samples: Callable[[], int] = lambda: 0,
        interval_s: float = 0.0,
        steps_per_interval: int | None = None,
        filters_outliers: bool = True,
    ) -> None:
        super().__init__(model, validator or SumValidator())
        self.local = local
        self.outliers = OutlierFilter(model, evidence, self._weight_of)
        self.saved_state: Mapping[str, Any] | None = None
        self.outer_step = OuterStep(model)
        self._samples = samples
        self._filters_outliers = filters_outliers
        self._averaging_weights: dict[PeerId, float] = {}
        self._round: _Round | None = None
        # The step counts at the end of the last round and at the last update, once there is one.
        self._round_end_step: int | None = None
        self._update_step = 0
        self.interval_s = interval_s
        self._steps_per_interval = steps_per_interval
        self._step_s = math.inf
        self._idle_entries = 0  # Requested since the last step, such as after a loop has ended.
        self._has_adopted = False
        self._follows_unproven_sum = False  # Whether the local model stems from one on probation.
        # The saved local model and the ledger's entry counts, while the ledger is being replayed.
        self._resuming: tuple[Tensor, Mapping[LogId, int]] | None = None
        self._phase = _Phase.TRAINING
        self._previous_remainder = math.inf
        self.remainder_target = REMAINDER_TARGET
        self.finished_peers: dict[PeerId, int] = {}

    @property
    def has_finished(self) -> bool:
        """True if the last update has been published."""
        return self._phase is _Phase.FINISHED

    def finish(self) -> None:
        """Make no further steps, and publish until the remainder is small or stops shrinking."""
        self._phase = _Phase.FINISHING
        if self._round is not None and self._round.update is None:
            self._round.fragments = 0  # A round without entries would look like the last one.
        self.outliers.finish()

    def cut_finish_short(self) -> None:
        """After `finish`, make the next update the last, however much remains."""
        if self._phase is _Phase.FINISHING:
            self._phase = _Phase.LAST_UPDATE

    def note_branches(self, branches: Sequence[tuple[PeerId, PeerId]]) -> None:
        """See `LedgerRounds`."""
        self.outliers.note_branches(branches)

    def apply(
        self, add: Sequence[EntryRange], retract: Sequence[EntryRange], forget: Sequence[LogId] = ()
    ) -> None:
        """See `LedgerRounds`. This also reads the headers of the added entries."""
        jumps = self.model.jumps
        self.screen(add)
        if self.model.jumps != jumps:
            self.outer_step.restart()
        super().apply(add, retract, forget)
        if not self._is_training:
            self.outliers.finish()  # No further round would review a member that is held back.
        code = self.model.code
        for entries in add:
            author = author_of(entries.log)
            if not entries.codes or author == author_of(self.model.log):
                continue
            header = code.header(entries.codes)
            updates = len(entries.codes) / (code.entry_bytes * code.slices)
            is_backlog = self._round_end_step is None  # It says nothing about the author's speed.
            self.outer_step.record_updates(author, header, 0 if is_backlog else updates)
            if header.is_last:
                steps = 0 if is_backlog else self.local.steps
                late_steps = min(LATE_STEPS_MAX, int(LATE_FRACTION * steps))
                self.finished_peers[author] = steps + late_steps
            else:
                self.finished_peers.pop(author, None)

    def steps_for(self, job: TrainLocally) -> int:
        """Return the number of local steps that `train` would make now."""
        if not self.model.is_large:
            return min(self._steps_left(job), self._part_steps(job))
        later_steps = self._round_steps(job) * self._later_fragments // self.model.fragments
        return max(0, self._steps_left(job) - later_steps)

    def train(self, job: TrainLocally, interrupt: Event) -> TrainedLocally:
        """Make local steps, then the requested entries. Each entry is added to the sum at once.

        With peers, a call makes only a part of the round's steps, and the last part makes the
        entries. A large model always makes its round in parts, each with a fragment of the entries.
        There are none if training diverged. The model is trained even if no entry is requested.
        """
        started = time.perf_counter()
        self._resume(is_replayed=True)
        if job.log:
            self.model.log = LogId(job.log)
        current = self._round or self._begin_round(job)
        age = current.age + current.requested_steps
        steps = self.steps_for(job)
        is_partial = steps < self._steps_left(job) or self._later_fragments > 0
        current.requested_steps += steps
        if is_partial:
            self.local.advance(steps, age)
            if self.model.is_finite:
                codes = self._make_fragment(job, current) if self.model.is_large else b""
                current.seconds += time.perf_counter() - started
                return self._partial_result(job, codes)
            steps = 0

        self._round = None
        loss = self._complete_steps(steps, age, current)
        new_steps = self.local.steps - (self._round_end_step or 0)
        self._round_end_step = self.local.steps
        self._idle_entries = 0 if new_steps else self._idle_entries + job.count
        if self.is_on_probation:
            self.outliers.suspend(self.local.steps)
        elif math.isfinite(loss) and self._is_training:  # A trial needs steps.
            self.check_outliers(loss, job.authors)
        codes = self._make_fragment(job, current) if math.isfinite(loss) else b""

        seconds = current.seconds + time.perf_counter() - started
        # A loop goes on while a fragment is made, so it takes many more steps than are requested.
        timed_steps = new_steps if self.model.is_large else current.requested_steps
        self._step_s = seconds / max(1, timed_steps)
        verdict = self._advance_probation()
        if verdict is Verdict.GOOD:
            self._follows_unproven_sum = False
        return TrainedLocally(
            first=job.first,
            codes=codes,
            loss=loss,
            seconds=seconds,
            steps=self.local.steps,
            trouble=NOT_NORMALIZED if self._changes_too_fast(job) else "",
            ignored=self.outliers.ignored,
            warning=self.outliers.warning,
            probation=verdict,
        )

    def screen(self, entries: Sequence[EntryRange]) -> None:
        """Hold back large changes. Simulated attackers override this."""
        if self._filters_outliers:
            self.outliers.screen(entries)

    def check_outliers(self, loss: float, authors: int) -> None:
        """Update the set of ignored members, after a round with this mean loss."""
        if not self._filters_outliers:
            return
        jumps = self.model.jumps
        # A newcomer's first round may have begun before the swarm's history arrived.
        age = swarm_age(self.model.code, self.model.counts, self.local.steps, authors)
        self.outliers.check(self.local.steps, loss, age=age)
        if self.model.jumps != jumps:
            self.outer_step.restart()

    def publish(self, job: TrainLocally, header: UpdateHeader, portion: Portion) -> bytes:
        """Make the entries and return their bytes. Simulated attackers override this."""
        return self.model.publish(job.first, job.count, header, portion).codes

    def state_dict(self) -> dict[str, Any]:
        """Return state for a checkpoint, including the sum that the local model belongs to."""
        return {
            "sum": self.model.digest.hex(),
            "log": self.model.log.hex(),
            "published": self.model.counts.get(self.model.log, 0),
            "has_exclusions": bool(self.model.exclusions),
            **self.outliers.state_dict(),
        }

    def restore(
        self, counts: Mapping[LogId, int], values: Tensor | None, ends: Mapping[LogId, int]
    ) -> None:
        """See `LedgerRounds`. With a `saved_state`, the local model is that of the checkpoint."""
        if self.saved_state is not None:
            self._resuming = (self.model.local_parameters().clone(), ends)
        super().restore(counts, values, ends)
        self._resume(is_replayed=self._is_replayed)

    def roll_back(self, counts: Mapping[LogId, int], values: Tensor | None) -> None:
        """See `LedgerRounds`. A node that ignored members at the adoption has kept its model."""
        self._probation = None
        self._resuming = None
        self.outliers.prepare_for_new_sum(self.local.steps)
        if self._follows_unproven_sum:  # An exclusion that began since then must not preserve it.
            model = self.model
            model.jump_to(model.base if values is None else model.parameters_of(values))
            self._follows_unproven_sum = False
        self.model.replace_sum(counts, values)
        self.model.materialize()
        self.local.give_up_round()
        self.outer_step.begin_round()

    def _after_apply(self) -> None:
        """Each entry has moved the local model as it was added."""
        if self._is_replayed:
            self._resume(is_replayed=True)

    def _replace_sum(self, counts: Mapping[LogId, int], values: Tensor, keep: float) -> None:
        self.outliers.prepare_for_new_sum(self.local.steps)
        if self.is_on_probation and not self.model.exclusions:
            self._follows_unproven_sum = True
        self.model.replace_sum(counts, values, self.outer_step.kept_fraction(keep))
        self.outer_step.begin_round()
        self._idle_entries = 0
        self._has_adopted = True

    @property
    def _is_replayed(self) -> bool:
        ends = {} if self._resuming is None else self._resuming[1]
        return all(self.model.counts.get(log, 0) >= end for log, end in ends.items())

    def _resume(self, *, is_replayed: bool) -> None:
        """Continue from the saved local model, before or after the ledger is replayed.

        That model is kept only if it belongs to exactly the current sum. Otherwise this node would
        publish its peers' work as its own, or publish its own work twice. If the model lacks
        excluded updates, it would publish their opposite, unless the filter excludes them again.
        """
        if self._resuming is None or self.saved_state is None:
            return
        local_parameters, ends = self._resuming
        saved = self.saved_state
        log = LogId(bytes.fromhex(saved.get("log", "")))
        has_published_since = ends.get(log, 0) > saved.get("published", 0)
        is_same_sum = saved.get("sum") == self.model.digest.hex() and not has_published_since
        if is_same_sum and not saved.get("has_exclusions"):
            self.model.jump_to(local_parameters)
        if is_same_sum or is_replayed:
            self.outliers.load_state_dict(saved, local_parameters)
            self._resuming = None

    # Steps

    @property
    def _is_training(self) -> bool:
        return self._phase is _Phase.TRAINING

    def _begin_round(self, job: TrainLocally) -> _Round:
        age = swarm_age(self.model.code, self.model.counts, self.local.steps, job.authors)
        if self._round_end_step is None:
            self._round_end_step = self.local.steps
            self._update_step = self.local.steps
            self.outer_step.begin_round()
            self.outliers.begin_training(self.local.steps)
        self._averaging_weights = self.outer_step.averaging_weights(self._samples(), job.peers)
        self._round = _Round(age, remember(self.local.model.buffers()))
        return self._round

    def _round_steps(self, job: TrainLocally) -> int:
        available = self._steps_per_interval
        if available is None:
            available = int(self.interval_s / self._step_s)
        code = self.model.code
        authors = max(1, job.authors - len(self.model.excluded))
        return steps_per_round(code, authors, job.first, available)

    def _steps_left(self, job: TrainLocally) -> int:
        """A training loop also makes steps between two jobs, and those count."""
        if not self._is_training:
            return 0
        made = 0 if self._round_end_step is None else self.local.steps - self._round_end_step
        requested = 0 if self._round is None else self._round.requested_steps
        return max(0, self._round_steps(job) - max(made, requested))

    def _part_steps(self, job: TrainLocally) -> int:
        round_steps = self._round_steps(job)
        if not job.peers:
            return round_steps
        is_timed = self._steps_per_interval is None
        worthwhile = int(PART_S_MIN / self._step_s) if is_timed else 0
        return max(PART_STEPS_MIN, worthwhile, math.ceil(round_steps / ROUND_PARTS))

    @property
    def _later_fragments(self) -> int:
        """The number of fragments in this round after the next one."""
        return self.model.fragments - 1 - (0 if self._round is None else self._round.fragments)

    def _partial_result(self, job: TrainLocally, codes: bytes) -> TrainedLocally:
        return TrainedLocally(
            first=job.first,
            codes=codes,
            loss=math.nan,
            steps=self.local.steps,
            ignored=self.outliers.ignored,
            warning=self.outliers.warning,
            is_partial=True,
        )

    def _complete_steps(self, steps: int, age: int, current: _Round) -> float:
        """Return the mean loss. If training diverges, return to the shared model and return NaN."""
        loss = self.local.learn(steps, age)
        is_finishing = not self._is_training  # It makes no steps, so it has no loss.
        if (math.isfinite(loss) or is_finishing) and self.model.is_finite:
            return loss if math.isfinite(loss) else 0.0
        self.model.materialize()
        current.restore_buffers()
        self.local.give_up_round()
        self.outer_step.begin_round()
        return math.nan

    # Updates

    def _weight_of(self, author: PeerId) -> float:
        """Return an author's averaging weight for the size limit: at least 1 / authors."""
        weight = self._averaging_weights.get(author, NEWCOMER_WEIGHT)
        return max(weight, 1 / (1 + len(self._averaging_weights)))

    def _make_fragment(self, job: TrainLocally, current: _Round) -> bytes:
        """Publish the next fragment of the round's update. For a small model, that is all of it."""
        is_first = current.fragments == 0
        if is_first:
            current.update = self._plan_update(job)
        fragments_left = self.model.fragments - current.fragments
        current.fragments += 1
        update = current.update
        if update is None or self.outliers.is_muted:
            return b""

        count = min(job.count, math.ceil(update.entries_left / fragments_left))
        if self.model.is_large:
            # A second window might fail to arrive when the first one's entries are in the sum.
            slices = self.model.code.slices
            count = min(count, slices - job.first % slices)
        update.entries_left -= count
        header = replace(
            update.header,
            density=job.density or update.header.density,
            is_last=update.header.is_last and (fragments_left == 1 or not update.entries_left),
        )
        if is_first:
            codes = self.publish(replace(job, count=count), header, update.portion)
            self.outer_step.begin_round()
            self._update_step = self.local.steps
        else:
            with self.outer_step.continuing_update():
                codes = self.publish(replace(job, count=count), header, update.portion)
        if update.header.is_last and fragments_left == 1:
            self._phase = _Phase.FINISHED
        return codes

    def _plan_update(self, job: TrainLocally) -> _Update | None:
        is_finishing = not self._is_training
        if is_finishing and self.outliers.is_muted:
            self._phase = _Phase.FINISHED
        is_done = self.has_finished if is_finishing else (self._is_idle or self._is_late(job))
        if not job.count or is_done or self.outliers.is_muted:
            return None
        if self._phase is _Phase.FINISHING:
            self._check_remainder()
        header = UpdateHeader(
            density=job.density or self.model.code.default_density,
            samples=self._samples(),
            steps=0 if is_finishing else max(0, self.local.steps - self._update_step),
            is_last=self._phase is _Phase.LAST_UPDATE,
            requested_density=job.requested_density,
        )
        # A peer that has finished adds nothing more, except to the mean of the remainders.
        peers = self._training_peers(job)
        if is_finishing:
            peers = sorted({*job.peers, *self._just_finished} - self.model.excluded)
        is_counted = bool(peers or job.peers)
        authors = 1 + len(peers) if is_counted else job.authors - len(self.model.excluded)
        portion = self.outer_step.choose(header, peers, authors)
        return _Update(header=header, portion=portion, entries_left=job.count)

    def _check_remainder(self) -> None:
        """Make the next update the last, unless further updates are needed and would help."""
        remainder, learned = self.model.distances()
        if self.model.excess > 1:
            self.remainder_target = CLIPPED_REMAINDER_TARGET
        if not self.remainder_target * learned < remainder < self._previous_remainder:
            self._phase = _Phase.LAST_UPDATE
        self._previous_remainder = remainder

    def _training_peers(self, job: TrainLocally) -> list[PeerId]:
        absent = self.model.excluded | self.finished_peers.keys()
        return [peer for peer in job.peers if peer not in absent]

    @property
    def _just_finished(self) -> list[PeerId]:
        return [peer for peer, until in self.finished_peers.items() if self.local.steps < until]

    def _is_late(self, job: TrainLocally) -> bool:
        """Return True if most peers have just finished. This node then withholds its progress.

        Otherwise a few more updates would pull the shared model to this node's data.
        """
        return len(self._just_finished) > len(self._training_peers(job))

    @property
    def _is_idle(self) -> bool:
        code = self.model.code
        return self._idle_entries > MAX_IDLE_PASSES * code.slices * code.default_density

    def _changes_too_fast(self, job: TrainLocally) -> bool:
        if self.saved_state is not None or self._has_adopted or self.model.jumps:
            return False  # A node that has trained apart has a backlog to publish.
        is_checked_round = job.first // self.model.code.slices == EXCESS_ROUND
        return is_checked_round and self.model.excess > EXCESS_MAX
