"""Turn the local progress into an update: choose how much of it to publish, and compress that."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

from p2pnode.learning.handoff import Handoff
from p2pnode.learning.host import Host
from p2pnode.learning.sparse.authors import Authors
from p2pnode.learning.sparse.finishing import Finishing, Phase
from p2pnode.learning.sparse.vote import DriftVote
from p2pnode.learning.windowed_model import WindowedModel
from p2pnode.protocols.api.jobs import (
    TrainLocally,
)
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.model import Portion
from p2pnode.protocols.sparse.outer_step import OuterStep
from p2pnode.protocols.sparse.stride import StrideLimit, stride_of

# After this many passes over all parameters without a new step, little is left to publish. Not
# tuned.
MAX_IDLE_PASSES = 2


@dataclass(slots=True, kw_only=True)
class Update:
    """An update whose fragments are being published."""

    header: UpdateHeader
    portion: Portion
    entries_left: int
    is_last: bool


class Updates:
    """Makes one member's updates.

    Attributes:
        publish: Makes some entries, and returns their bytes. A simulated attacker replaces it.
        limit: Decides whether a round is dropped.
        last_step: The step count at the last update.
        idle_entries: Entries that were requested since the last step, as after a loop has ended.
    """

    def __init__(
        self,
        host: Host,
        model: WindowedModel,
        *,
        handoff: Handoff,
        authors: Authors,
        outer_step: OuterStep,
        vote: DriftVote,
        finishing: Finishing,
    ) -> None:
        self.publish: Callable[[TrainLocally, UpdateHeader, Portion], bytes] = self._publish
        self.last_step = 0
        self.idle_entries = 0
        self.limit = StrideLimit()
        self._host = host
        self._model = model
        self._handoff = handoff
        self._authors = authors
        self._outer_step = outer_step
        self._vote = vote
        self._finishing = finishing

    def restart(self, step: int) -> None:
        """Count the next update's progress from this step on."""
        self.last_step = step
        self._outer_step.begin_round()

    def discard_progress(self) -> None:
        """Return the local model to the shared model."""
        self._model.materialize()
        self._host.give_up_round()
        self._handoff.forget_movement()
        self._outer_step.begin_round()

    def plan(self, job: TrainLocally, step: int) -> Update | None:
        """Choose the header and the portion of the round's update. Return None if it has none."""
        finishing = self._finishing
        peers = self._authors.contributing(job.peers)
        steps = max(0, step - self.last_step)
        is_dropped = not self._accept_round(job)
        if finishing.is_training:
            self._vote.count(peers)
            is_done = self._is_idle
        else:
            is_corrected = self._vote.correction is not None
            if not is_corrected and job.count:  # A withheld round shrinks no remainder.
                steps = 0  # The update holds the remainder.
                finishing.check_remainder()
            if is_dropped or (is_corrected and not steps):
                finishing.phase = Phase.FINISHED
            is_done = finishing.phase is Phase.FINISHED
        if not job.count or is_done:
            return None

        header = UpdateHeader(
            compression_ratio=job.compression_ratio or self._model.code.default_compression_ratio,
            samples=self._authors.samples,
            steps=steps,
            total_steps=step,
            requested_compression_ratio=job.requested_compression_ratio,
            stride=self.limit.stated,
        )
        if is_dropped:
            header = self._emptied(header)
            return Update(header=header, portion=Portion(), entries_left=job.count, is_last=False)
        header = self._vote.complete_header(header, peers)
        authors = 1 + len(peers) if job.peers else job.authors
        portion = self._outer_step.choose(
            header, peers, authors, links=job.links, longest_plan=job.longest_plan
        )
        is_last = finishing.phase is Phase.LAST_UPDATE
        return Update(header=header, portion=portion, entries_left=job.count, is_last=is_last)

    def fragment(self, update: Update, job: TrainLocally, *, index: int, step: int) -> bytes:
        """Publish the fragment of `update` with this index, and return its entries."""
        model = self._model
        fragments_left = model.fragments - index
        count = min(job.count, math.ceil(update.entries_left / fragments_left))
        if not model.resident:
            # A second window might fail to arrive when the first one's entries are in the sum.
            count = min(count, model.code.slices - job.first % model.code.slices)
            self._check_fragment(update, replace(job, count=count))
        update.entries_left -= count
        compression_ratio = job.compression_ratio or update.header.compression_ratio
        header = replace(update.header, compression_ratio=compression_ratio)

        if index == 0:
            codes = self.publish(replace(job, count=count), header, update.portion)
            self.restart(max(step, self.last_step))
            self._authors.record_published(header.total_steps)
        else:
            with self._outer_step.continuing_update():
                codes = self.publish(replace(job, count=count), header, update.portion)
        if fragments_left == 1:
            self._vote.on_published()
            if update.is_last:
                self._finishing.phase = Phase.FINISHED
        return codes

    def _publish(self, job: TrainLocally, header: UpdateHeader, portion: Portion) -> bytes:
        return self._model.publish(job.first, job.count, header, portion).codes

    @property
    def _is_idle(self) -> bool:
        code = self._model.code
        return self.idle_entries > MAX_IDLE_PASSES * code.slices * code.default_compression_ratio

    # Dropped rounds; see `stride`

    def _accept_round(self, job: TrainLocally) -> bool:
        """Return False if the host's steps since the last call were dropped."""
        steps = self._handoff.moved_steps
        stride = stride_of(self._handoff.moved_distance, steps)
        self._handoff.forget_movement()
        if self._drop_if_too_long(stride, job):
            return False
        if steps:
            self.limit.record_accepted(stride)
        return True

    def _check_fragment(self, update: Update, job: TrainLocally) -> None:
        """A large model's host moves on between the plan of an update and each of its fragments."""
        if update.header.is_empty or not job.count:
            return
        code = self._model.code
        first = code.slice_of(job.first)[0]
        last = code.slice_of(job.first + job.count - 1)[1]
        self._model.local_parameters(first, last)  # Copies the window that would be published.
        steps = max(update.header.steps, self._handoff.moved_steps)
        if self._drop_if_too_long(stride_of(self._handoff.moved_distance, steps), job):
            update.header = self._emptied(update.header)

    def _drop_if_too_long(self, stride: float, job: TrainLocally) -> bool:
        self.limit.follow_warm_up(self._host.optimizers.warm_up_rate)
        run_rounds = max(self._model.counts.values(), default=0) // self._model.code.slices
        if self.limit.allows(stride, self._authors.stated_strides(job), run_rounds=run_rounds):
            return False
        step = self._handoff.steps
        self.limit.record_dropped(stride, max(0, step - self.last_step))
        self.last_step = step
        self.discard_progress()
        return True

    def _emptied(self, header: UpdateHeader) -> UpdateHeader:
        return replace(
            header,
            is_empty=True,
            is_corrected=False,
            votes=self._vote.votes,
            stride=self.limit.stated,
        )
