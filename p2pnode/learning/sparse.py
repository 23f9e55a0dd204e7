"""The learner for `sparse` mode: take local steps, then publish the progress as ledger entries.

`SparseLearner._train_part` is Algorithm 1 of ALGORITHM.md. A round is taken in parts, one for each
call, so that peers' updates are applied in between.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import Any, Self

from torch import Tensor

from p2pnode.config.learning import AVERAGE
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.messages import Request, RestoreSum, TrainerSettings
from p2pnode.learning.files.blob_files import OfferedModel
from p2pnode.learning.files.checkpoint_file import LEDGER_STATE_KEY, MERGED_PREFIX, CheckpointFile
from p2pnode.learning.files.packing import Json, Tensors
from p2pnode.learning.files.sum_store import SumFiles, SumStore
from p2pnode.learning.handoff import Handoff
from p2pnode.learning.head_start import HeadStart
from p2pnode.learning.host import Host, HostIdle, JobError
from p2pnode.learning.ledger import LedgerLearner
from p2pnode.learning.optimizer_hook import Correction
from p2pnode.learning.windowed_model import WindowedModel
from p2pnode.protocols.api.jobs import (
    Adopted,
    Apply,
    Drift,
    Fingerprint,
    PooledStatistics,
    TrainedLocally,
    TrainLocally,
)
from p2pnode.protocols.encoding.streamed import StreamedModel, is_finite, sources_of
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.rounds.planned.pace import last_round_fraction
from p2pnode.protocols.sparse.code import UpdateHeader, stated_count
from p2pnode.protocols.sparse.drift import DriftCorrection
from p2pnode.protocols.sparse.model import Portion
from p2pnode.protocols.sparse.outer_step import PEERS_MAX, OuterStep
from p2pnode.protocols.sparse.outliers import OutlierFilter
from p2pnode.protocols.sparse.pace import (
    REMAINDER_TARGET,
    planned_round_steps,
    steps_per_round,
    swarm_age,
)
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of, log_id
from p2pnode.protocols.wire.limits import remember

# After this many passes over all parameters without a new step, little is left to publish. Not
# tuned.
MAX_IDLE_PASSES = 2
# Replaces `REMAINDER_TARGET` if the last updates hit the limit on values. Such a remainder is no
# noise: a regression in dollars that lacked a tenth of its weights had five times the loss.
CLIPPED_REMAINDER_TARGET = 0.002
REMAINDER_MAX = 0.1  # A larger remainder is reported.
# Peers' updates are applied between the parts of a round. A whole round of delay costs a third of
# the speed-up. A part is long enough to be worth a job. Not tuned.
ROUND_PARTS = 5
PART_STEPS_MIN = 2
PART_S_MIN = 0.02
# An author that is not a peer yet may have trained alone. The size limit leaves room for that.
NEWCOMER_WEIGHT = 1 / 2
# From this many members on, drift is assumed, because tiny shards show none. Not tuned.
CROWD_MEMBERS_MIN = 32
# A member that keeps this much of an abandoned history publishes it before it corrects drift. The
# correction's momentum would triple it. Not tuned.
KEEP_NOTABLE = 0.2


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
    is_last: bool


@dataclass(slots=True)
class _Round:
    """A round that has begun.

    Attributes:
        age: The model's position in the learning-rate schedule at its start.
        requested_steps: Steps that its parts have asked for. Some may have failed.
        seconds: The duration of its parts.
        timed_steps: The steps in that time. A loop goes on while an update is made.
        fragments: The number of fragments that were due so far, even if they were withheld.
        update: What its fragments publish, if anything.
    """

    age: int
    requested_steps: int = 0
    seconds: float = 0.0
    timed_steps: int = 0
    fragments: int = 0
    update: _Update | None = None


@dataclass(frozen=True, slots=True)
class _SavedState:
    """The arguments of `resume`, while the ledger is being replayed."""

    state: Mapping[str, Any]
    local: Model


class SparseLearner(LedgerLearner):
    """Trains a local model and publishes its progress over the shared model.

    Args:
        host: Takes the optimizer steps.
        model: The local model and the sum of all entries.
        store: Holds ledger checkpoints.
        interval_s: Time between rounds. It is filled with steps, at their measured speed.
        steps_per_interval: Replaces that measurement, for callers that run in virtual time.
        filters_outliers: If False, no member is ever held back or ignored.
        only_averages: If True, this member uses no outer gain, and never votes to correct drift.

    Attributes:
        interval_s: The argument of that name. It may be changed between two rounds.
        pooled_statistics: The swarm's running statistics, even if this member does not use them.
        published_steps: The total steps that this member's updates from earlier starts state.
    """

    has_local_model = True
    model: WindowedModel

    def __init__(
        self,
        host: Host,
        model: WindowedModel,
        store: SumStore,
        *,
        interval_s: float = 0.0,
        steps_per_interval: int | None = None,
        filters_outliers: bool = True,
        only_averages: bool = False,
    ) -> None:
        super().__init__(host, model, store, update_entries=model.code.slices)
        self.code = model.code.name
        self.channels = host.statistics.channels
        self.pooled_statistics = PooledStatistics()
        evidence = None if host.validation is None else self.scorer
        self.outliers = OutlierFilter(model, evidence, self._weight_of)
        self.outer_step = OuterStep(model)
        self.outer_step.only_averages = only_averages
        self._correction: DriftCorrection | None = None
        self._votes = False  # In the latest update.
        self._uncorrected_updates = 0  # See `KEEP_NOTABLE`.
        self._handoff = Handoff(host, model)
        self._filters_outliers = filters_outliers
        self._averaging_weights: dict[PeerId, float] = {}
        self.published_steps = 0
        self._plan = 0
        self._stated_steps: dict[PeerId, int] = {}
        self._round: _Round | None = None
        # The step counts at the end of the last round and at the last update, once there is one.
        self._round_end_step: int | None = None
        self._update_step = 0
        self.interval_s = interval_s
        self._steps_per_interval = steps_per_interval
        self._step_s = math.inf
        self._idle_entries = 0  # Requested since the last step, such as after a loop has ended.
        self._follows_unproven_sum = False  # Whether the local model stems from one on probation.
        self._resuming: _SavedState | None = None
        self._replay_ends: Mapping[LogId, int] = {}
        self._final_weights: Model | None = None  # From `finish` until the next job.
        self._phase = _Phase.TRAINING
        self._previous_remainder = math.inf
        self._remainder_target = REMAINDER_TARGET
        self._head_start = HeadStart(model, self._handoff)
        self._has_different_data = False  # Keeps its vote, because the correction hides drift.

    @classmethod
    def open(
        cls,
        host: Host,
        initial: OfferedModel,
        settings: TrainerSettings,
        *,
        beat: Callable[[], None],
    ) -> Self:
        """Return the learner of a real node, which keeps its ledger checkpoints in files.

        Raises:
            ConfigError: The model does not support sparse updates.
        """
        sources = sources_of(initial.reader()())
        weights = StreamedModel({name: sources[name] for name in sources if name in host.names})
        try:
            model = WindowedModel.starting_from(
                weights, host.device, log_id(PeerId(settings.author), 0)
            )
        except ValueError as error:
            raise unsuitable_model(error) from None
        model.beat = beat
        store = SumFiles(model.shapes, initial, code=model.code.name.encode(), swarm=settings.swarm)
        return cls(host, model, store, only_averages=settings.outer_step == AVERAGE)

    def answer(self, request: Request[Any]) -> Any:
        """Carry out a request, and bring the host's parameters up to date."""
        with self.host.exclusive():
            if isinstance(request, Apply | TrainLocally):
                self._follow_statistics(request.statistics or self.pooled_statistics)
            if request == Fingerprint(is_paused=True) and not self.host.is_loop:
                self.outliers.release_harmless()
            self._follows_unproven_sum &= self.is_on_probation
            result = super().answer(request)
            if isinstance(result, TrainedLocally) and result.is_partial:
                return result  # The next job follows at once.
            is_rolled_back = isinstance(request, RestoreSum) and request.discard_progress
            is_replaced = is_rolled_back or (isinstance(result, Adopted) and not result.reason)
            try:
                if is_replaced or not self.host.is_idle:
                    self._handoff.synchronize(waits=is_replaced)
            except HostIdle:
                pass  # The shared model goes on, and the host follows at its next step.
            except JobError as error:
                if self.host.is_active:
                    self.host.notify(
                        f"could not apply the peers' updates to your model ({error}); will retry"
                    )
            if is_replaced:
                self.host.on_replaced()
        return result

    @property
    def needs_steps(self) -> bool:
        return self.outliers.is_holding_back

    @property
    def drift(self) -> Drift:
        """Whether this member has client drift, and whether it is being corrected."""
        if self._correction is not None:
            return Drift.CORRECTED
        return Drift.UNCORRECTED if self.outer_step.has_drift else Drift.NONE

    def shared_weights(self) -> Model:
        return self.guard.kept or self._shared_model()

    def _shared_model(self) -> Model:
        return self.model.view(self.model.shared_parameters)

    def apply(self, job: Apply) -> None:
        """See `LedgerLearner`. This also reads the headers of the added entries."""
        jumps = self.model.jumps
        self.screen(job.add)
        if self.model.jumps != jumps:
            self.outer_step.restart()
        self._read_headers(job.add)
        self._begin_correction()
        super().apply(job)
        if not self._is_training:
            self.outliers.finish()  # No further round would review a member that is held back.

    def _read_headers(self, added: Sequence[EntryRange]) -> None:
        code = self.model.code
        for entries in added:
            author = author_of(entries.log)
            if not entries.codes:
                continue
            header = code.header(entries.codes[-code.entry_bytes :])
            if author == author_of(self.model.log):
                self.published_steps = max(self.published_steps, header.total_steps)
            else:
                updates = len(entries.codes) / (code.entry_bytes * code.slices)
                self._record_header(author, header, updates)

    def _record_header(self, author: PeerId, header: UpdateHeader, updates: float) -> None:
        total_steps = max(header.total_steps, self._stated_steps.get(author, 0))
        remember(self._stated_steps, author, total_steps, PEERS_MAX)
        is_backlog = self._round_end_step is None  # It says nothing about the author's speed.
        self.outer_step.record_updates(author, header, 0 if is_backlog else updates)

    def steps_for(self, job: TrainLocally) -> int:
        allowed = max(0, job.steps_max - self._steps)
        return int(min(self._steps_to_fragment(job), self._part_steps(job), allowed))

    def train(self, job: TrainLocally) -> TrainedLocally:
        """Take the next part of a round's steps, and publish a fragment if one is due.

        The model is trained even if no entry is requested. There are none if training diverged.
        """
        is_alone = self.host.is_loop and self._is_training and self.model.is_alone
        if codes := self._head_start.publish(job, self._samples, is_alone=is_alone):
            self._round = None
            self._update_step = self._steps
            self.outer_step.begin_round()
            result = TrainedLocally(job.first, codes, math.nan, steps=self._steps)
        else:
            result = self._train_part(job)
        if is_alone and not job.links and self._steps:
            self._head_start.is_pending = True
        return replace(result, has_head_start=self._head_start.is_pending)

    def _train_part(self, job: TrainLocally) -> TrainedLocally:
        started = time.perf_counter()
        first_step = self._steps
        self._resume(is_replayed=True)
        if self._is_training and (job.is_finishing or self._final_weights is not None):
            self._start_finishing(job)
        current = self._round or self._begin_round(job)
        age = current.age + current.requested_steps
        steps = self.steps_for(job)
        is_fragment_due = steps >= self._steps_to_fragment(job)
        if not steps and not is_fragment_due:
            return replace(self._partial_result(job, b""), is_waiting=True)

        try:
            loss = self._take_steps(steps, age, is_fragment_due=is_fragment_due)
            current.requested_steps += steps
        except HostIdle:  # Other jobs get their turn, and then this part is requested again.
            current.requested_steps += min(steps, self._steps - first_step)
            loss = None
            is_fragment_due = False
        if loss is None:
            codes = self._make_fragment(job, current) if is_fragment_due else b""
            current.seconds += time.perf_counter() - started
            current.timed_steps += self._steps - first_step
            return self._partial_result(job, codes)

        self._round = None
        new_steps = self._steps - (self._round_end_step or 0)
        self._round_end_step = self._steps
        self._idle_entries = 0 if new_steps else self._idle_entries + job.count
        if self.is_on_probation:
            self.outliers.suspend(self._steps)
        elif math.isfinite(loss) and self._is_training:  # A trial needs steps.
            self.check_outliers(loss, job.authors)
        codes = self._make_fragment(job, current) if math.isfinite(loss) else b""

        seconds = current.seconds + time.perf_counter() - started
        timed_steps = current.timed_steps + self._steps - first_step
        self._step_s = seconds / max(1, current.requested_steps, timed_steps)
        return TrainedLocally(
            first=job.first,
            codes=codes,
            loss=loss,
            seconds=seconds,
            steps=self._steps,
            ignored=self.outliers.ignored,
            warning=self.outliers.warning,
            verdict=self.guard.on_round(is_withheld=not job.count),
            drift=self.drift,
            statistics=self._handoff.statistics if codes else b"",
            may_freeze=not self.outer_step.only_averages,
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
        self.outliers.check(self._steps, loss, age=self._age(authors))
        if self.model.jumps != jumps:
            self.outer_step.restart()

    def publish(self, job: TrainLocally, header: UpdateHeader, portion: Portion) -> bytes:
        """Make the entries and return their bytes. Simulated attackers override this."""
        return self.model.publish(job.first, job.count, header, portion).codes

    # The end of training. Other threads call these inside `Host.exclusive`.

    def finish(self, weights: Model) -> None:
        """Take no further steps, and publish until the remainder is small or stops shrinking.

        Args:
            weights: The final weights of a host that is no longer active. They are not copied, so
                call `release_final_weights` before they change. If they are empty or not finite,
                only the progress up to the last round is published.
        """
        self._final_weights = weights if is_finite(weights) else {}

    def release_final_weights(self) -> None:
        """Release the weights of `finish`, unless a round has read them already."""
        if self._final_weights:
            self._final_weights = {}

    def cut_finish_short(self) -> None:
        """After `finish`, make the next update the last, however much remains."""
        if self._phase is _Phase.FINISHING:
            self._phase = _Phase.LAST_UPDATE

    @property
    def has_large_remainder(self) -> bool:
        """True if the last updates had no room for much of the local progress."""
        remainder, learned = self.model.distances()
        is_wanted = self._correction is None and not self.outliers.is_muted
        return is_wanted and remainder > REMAINDER_MAX * learned

    def _start_finishing(self, job: TrainLocally) -> None:
        if not self.host.is_active:
            self.outliers.free_memory()  # The remainder takes its place.
            self._handoff.store_final(self._final_weights or {})
        self._final_weights = None
        if job.plan and self._correction is not None:
            # Corrected updates hold all progress. The rest is biased toward this member's data.
            self._phase = _Phase.LAST_UPDATE
        else:
            self._phase = _Phase.FINISHING
            self._end_correction()
        if self._round is not None and self._round.update is None:
            self._round.fragments = 0  # A round without entries would look like the last one.
        self.outliers.finish()

    # Checkpoints

    def save_state(self, tensors: Tensors) -> dict[str, Json]:
        """Save the exact local model, and the sum that it belongs to."""
        model = self.model
        local = self.host.between_steps(lambda: model.unrounded(self.host.parameters()))
        tensors |= {f"model.{name}": value for name, value in local.items()}
        # A loop that has ended holds its final weights itself, and is no longer active.
        has_fulfilled_plan = self._plan and not self._is_training and self.host.is_active
        if self.guard.kept or has_fulfilled_plan:  # For `export`, once the node has stopped.
            kept = self.shared_weights()
            tensors |= {f"{MERGED_PREFIX}.{name}": value for name, value in kept.items()}
        state = {
            "sum": model.digest.hex(),
            "log": model.log.hex(),
            "published": model.counts.get(model.log, 0),
            "has_exclusions": bool(model.exclusions),
            **self.outliers.state_dict(),
        }
        return {LEDGER_STATE_KEY: state}

    def load_state(self, file: CheckpointFile) -> None:
        if (state := file.state.get(LEDGER_STATE_KEY)) is not None:
            sources = {name: file.source(f"model.{name}") for name in self.model.shapes}
            self.resume(state, StreamedModel(sources))

    def resume(self, state: Mapping[str, Any], local: Model) -> None:
        """Continue from an earlier process, once the ledger shows what is still valid.

        Args:
            state: The result of `save_state`, or only the outlier filter's part of it.
            local: The local model at that time. It is read only if it is needed.
        """
        self._resuming = _SavedState(state, local)

    def restore(
        self, counts: Mapping[LogId, int], values: Tensor | None, ends: Mapping[LogId, int]
    ) -> None:
        self._replay_ends = ends
        super().restore(counts, values, ends)
        self._resume(is_replayed=self._is_replayed)

    def roll_back(self, counts: Mapping[LogId, int], values: Tensor | None) -> None:
        """See `LedgerLearner`. A node that ignored members at the adoption has kept its model."""
        self.guard.reset()
        self._resuming = None
        self._end_correction()
        self.outliers.prepare_for_new_sum(self._steps)
        if self._follows_unproven_sum:  # An exclusion that began since then must not preserve it.
            model = self.model
            model.reset_to(model.base.clone() if values is None else model.parameters_of(values))
            self._follows_unproven_sum = False
        self.model.replace_sum(counts, values)
        self.model.materialize()
        self.host.give_up_round()
        self.outer_step.begin_round()

    def _after_apply(self) -> None:
        """Each entry has moved the local model as it was added."""
        if self._resuming is not None and self._is_replayed:
            self._resume(is_replayed=True)

    def _replace_sum(self, counts: Mapping[LogId, int], values: Tensor, keep: float) -> None:
        self._end_correction()
        self.outliers.prepare_for_new_sum(self._steps)
        if self.is_on_probation and not self.model.exclusions:
            self._follows_unproven_sum = True
        self.model.replace_sum(counts, values, self.outer_step.kept_fraction(keep))
        self.outer_step.begin_round()
        self._idle_entries = 0
        if keep >= KEEP_NOTABLE:
            self._uncorrected_updates = self.model.code.default_compression_ratio

    @property
    def _is_replayed(self) -> bool:
        ends = self._replay_ends.items()
        return all(self.model.counts.get(log, 0) >= end for log, end in ends)

    def _resume(self, *, is_replayed: bool) -> None:
        """Continue from the saved local model, before or after the ledger is replayed.

        That model is kept only if it belongs to exactly the current sum. Otherwise this node would
        publish its peers' work as its own, or publish its own work twice. If the model lacks
        excluded updates, it would publish their opposite, unless the filter excludes them again.
        """
        if self._resuming is None:
            return
        saved = self._resuming.state
        read_local = partial(self.model.flatten, self._resuming.local)
        log = LogId(bytes.fromhex(saved.get("log", "")))
        has_published_since = self._replay_ends.get(log, 0) > saved.get("published", 0)
        is_usable = "sum" in saved and not has_published_since
        is_same_sum = is_usable and saved["sum"] == self.model.digest.hex()
        if is_same_sum and not saved.get("has_exclusions"):
            self.model.reset_to(read_local())
        if is_same_sum or is_replayed:
            local = read_local() if "ignored" in saved else self.model.base
            self.outliers.load_state_dict(saved, local)
            self._resuming = None

    # Steps

    @property
    def _steps(self) -> int:
        return self._handoff.steps

    @property
    def _is_training(self) -> bool:
        return self._phase is _Phase.TRAINING

    @property
    def _samples(self) -> int:
        """What this member's averaging weight is proportional to."""
        return self.host.samples or self._plan

    def _age(self, authors: int) -> int:
        stated = self._stated_steps.values()
        return swarm_age(self.model.code, self.model.counts, self._steps, authors, stated)

    def _begin_round(self, job: TrainLocally) -> _Round:
        if self._round_end_step is None:
            self._round_end_step = self._steps
            self._update_step = self._steps
            self.outer_step.begin_round()
            self.outliers.begin_training(self._steps)
        self._plan = job.plan
        self._averaging_weights = self.outer_step.averaging_weights(self._samples, job.peers)
        self._round = _Round(self._age(job.authors))
        return self._round

    def _round_steps(self, job: TrainLocally) -> int:
        available = self._steps_per_interval
        if available is None:
            available = int(self.interval_s / self._step_s)
        code = self.model.code
        authors = max(1, job.authors - len(self.model.excluded))
        if not job.plan:
            return steps_per_round(code, authors, job.first, available)
        # Short first rounds would pause a large model too often.
        usual = steps_per_round(code, authors, job.first, 0 if self.model.resident else available)
        steps = planned_round_steps(usual, job.plan, job.longest_plan)
        left = job.plan - (self._steps if self._round_end_step is None else self._round_end_step)
        is_last = 0 < left < steps + last_round_fraction(job.longest_plan) * job.plan
        return left if is_last else steps

    def _steps_to_fragment(self, job: TrainLocally) -> int:
        """A training loop also makes steps between two jobs, and those count."""
        if not self._is_training or job.is_finishing or self._final_weights is not None:
            return 0
        made = 0 if self._round_end_step is None else self._steps - self._round_end_step
        requested = 0 if self._round is None else self._round.requested_steps
        round_steps = self._round_steps(job)
        later_steps = round_steps * self._later_fragments // self.model.fragments
        return max(0, round_steps - later_steps - max(made, requested))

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
            steps=self._steps,
            ignored=self.outliers.ignored,
            warning=self.outliers.warning,
            is_partial=True,
            drift=self.drift,
        )

    def _take_steps(self, steps: int, age: int, *, is_fragment_due: bool) -> float | None:
        """Take a part's steps. Return the round's mean loss if they end it, and else None."""
        if is_fragment_due and not self._later_fragments:
            return self._complete_steps(steps, age)
        self._handoff.advance(steps, age, copies=is_fragment_due)
        return None if self.model.is_finite else self._complete_steps(0, age)

    def _complete_steps(self, steps: int, age: int) -> float:
        """Return the mean loss. If training diverges, return to the shared model and return NaN."""
        loss = self._handoff.end_round(steps, age)
        is_finishing = not self._is_training  # It makes no steps, so it has no loss.
        if (math.isfinite(loss) or is_finishing) and self.model.is_finite:
            return loss if math.isfinite(loss) else 0.0
        self._end_correction()
        self.model.materialize()
        self.host.give_up_round()
        self.outer_step.begin_round()
        return math.nan

    # Updates

    def _weight_of(self, author: PeerId) -> float:
        """Return an author's averaging weight for the size limit: at least 1 / authors."""
        weight = self._averaging_weights.get(author, NEWCOMER_WEIGHT)
        return max(weight, 1 / (1 + len(self._averaging_weights)))

    def _make_fragment(self, job: TrainLocally, current: _Round) -> bytes:
        """Publish the next fragment of the round's update."""
        is_first = current.fragments == 0
        if is_first:
            current.update = self._plan_update(job)
        fragments_left = self.model.fragments - current.fragments
        current.fragments += 1
        update = current.update
        if update is None or self.outliers.is_muted:
            return b""

        count = min(job.count, math.ceil(update.entries_left / fragments_left))
        if not self.model.resident:
            # A second window might fail to arrive when the first one's entries are in the sum.
            slices = self.model.code.slices
            count = min(count, slices - job.first % slices)
        update.entries_left -= count
        compression_ratio = job.compression_ratio or update.header.compression_ratio
        header = replace(update.header, compression_ratio=compression_ratio)
        if is_first:
            codes = self.publish(replace(job, count=count), header, update.portion)
            self.outer_step.begin_round()
            self._update_step = self._steps
        else:
            with self.outer_step.continuing_update():
                codes = self.publish(replace(job, count=count), header, update.portion)
        if self._correction is not None and fragments_left == 1:
            self.host.correct(Correction(self.model.split(self._correction.variate)))
        if update.is_last and fragments_left == 1:
            self._phase = _Phase.FINISHED
        return codes

    def _plan_update(self, job: TrainLocally) -> _Update | None:
        peers = self._without_ignored(job.peers)
        steps = max(0, self._steps - self._update_step)
        if self._is_training:
            self._count_votes(peers)
        elif self._correction is None and job.count:  # A withheld round shrinks no remainder.
            steps = 0  # The update holds the remainder.
            self._check_remainder()
        if not self._is_training and (self.outliers.is_muted or (self._correction and not steps)):
            self._phase = _Phase.FINISHED
        is_done = self._is_idle if self._is_training else self._phase is _Phase.FINISHED
        if not job.count or is_done or self.outliers.is_muted:
            return None
        header = UpdateHeader(
            compression_ratio=job.compression_ratio or self.model.code.default_compression_ratio,
            samples=self._samples,
            steps=steps,
            total_steps=self._steps,
            requested_compression_ratio=job.requested_compression_ratio,
        )
        header = self._plan_correction(header, peers)
        self._uncorrected_updates = max(0, self._uncorrected_updates - 1)
        authors = 1 + len(peers) if job.peers else job.authors - len(self.model.excluded)
        portion = self.outer_step.choose(
            header, peers, authors, links=job.links, longest_plan=job.longest_plan
        )
        is_last = self._phase is _Phase.LAST_UPDATE
        return _Update(header=header, portion=portion, entries_left=job.count, is_last=is_last)

    def _check_remainder(self) -> None:
        """Make the next update the last, unless further updates are needed and would help."""
        if self._phase is not _Phase.FINISHING:
            return
        remainder, learned = self.model.distances()
        if not remainder:
            self._phase = _Phase.FINISHED
        elif self.model.is_clipped:
            self._remainder_target = CLIPPED_REMAINDER_TARGET
        elif not self._remainder_target * learned < remainder < self._previous_remainder:
            self._phase = _Phase.LAST_UPDATE
        self._previous_remainder = remainder

    def _without_ignored(self, peers: Iterable[PeerId]) -> list[PeerId]:
        return [peer for peer in peers if peer not in self.model.excluded]

    @property
    def _is_idle(self) -> bool:
        code = self.model.code
        return self._idle_entries > MAX_IDLE_PASSES * code.slices * code.default_compression_ratio

    # Running statistics

    def _follow_statistics(self, pooled: PooledStatistics) -> None:
        """The pooled statistics don't fit a model that leaves out all peers' updates."""
        self.pooled_statistics = pooled
        was_frozen = self.host.statistics.pooled.is_frozen
        if (self.outliers.is_isolated or self.guard.kept) and not was_frozen:
            pooled = PooledStatistics()
        self.host.statistics.pooled = pooled
        if pooled.is_frozen and not was_frozen:  # The loss jumps, through no member's fault.
            self.outliers.forget_losses()
            self.guard.forget_scores()
            self._handoff.expect_new_speed()

    # Client drift

    def _begin_correction(self) -> None:
        """Begin the correction as soon as enough members have voted for it.

        All members must begin with the same update, or their variates would not cancel.
        """
        if self._correction is None and self._is_training:
            self._count_votes(self._without_ignored(self._averaging_weights))

    def _count_votes(self, peers: Sequence[PeerId]) -> None:
        """Begin or end the correction, as the members' votes decide."""
        must_wait = self.outliers.is_muted or self._uncorrected_updates
        if must_wait or not self.outer_step.has_quorum(peers, votes=self._votes):
            self._end_correction()
        elif self._correction is None:
            weights = self._stated_weights(peers)
            self._correction = DriftCorrection(self.model, weights, is_paced=bool(self._plan))
            self.outliers.note_correction(self._correction)
            self._handoff.expect_new_speed()

    def _plan_correction(self, header: UpdateHeader, peers: Sequence[PeerId]) -> UpdateHeader:
        """Return the header with this member's vote, and prepare the correction for the update."""
        optimizers = self.host.optimizers
        self.outer_step.only_averages |= optimizers.is_game
        # The correction removes the drift that a member could measure.
        has_drift = self._has_different_data or self.outer_step.has_drift
        self._has_different_data |= has_drift and self._correction is not None
        has_drift |= 1 + len(peers) >= CROWD_MEMBERS_MIN or optimizers.has_frozen_norms
        self._votes = has_drift and optimizers.can_correct and not self.outer_step.only_averages
        if self._correction is None or not header.steps:
            return replace(header, votes=self._votes)
        scale = optimizers.gradient_scale() or self.outer_step.gradient_scale
        self.outer_step.gradient_scale = scale
        self._correction.begin_update(header, self._stated_weights(peers), optimizers.corrected)
        return replace(header, votes=self._votes, is_corrected=True, gradient_scale=scale)

    def _stated_weights(self, peers: Sequence[PeerId]) -> dict[PeerId, float]:
        return self.outer_step.averaging_weights(stated_count(self._samples), peers)

    def _end_correction(self) -> None:
        if self._correction is not None:
            self._correction.close()
            self._correction = None
            self.outer_step.gradient_scale = 0.0
            self.outliers.note_correction(None)
            self.host.correct(Correction())
            self._handoff.expect_new_speed()


def unsuitable_model(reason: object) -> ConfigError:
    """Return the error for a model that can't learn in this mode."""
    return ConfigError(
        f"the model does not support sparse updates: {reason}; set mode to models",
        code=ErrorCode.UNSUITABLE_MODE,
        subject="model",
    )
