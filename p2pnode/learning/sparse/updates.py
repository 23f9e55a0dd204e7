"""Turn the local progress into an update: choose how much of it to publish, and compress that."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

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
from p2pnode.protocols.sparse.outliers import OutlierFilter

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
        last_step: The step count at the last update.
        idle_entries: Entries that were requested since the last step, as after a loop has ended.
    """

    def __init__(
        self,
        model: WindowedModel,
        *,
        authors: Authors,
        outer_step: OuterStep,
        outliers: OutlierFilter,
        vote: DriftVote,
        finishing: Finishing,
    ) -> None:
        self.publish: Callable[[TrainLocally, UpdateHeader, Portion], bytes] = self._publish
        self.last_step = 0
        self.idle_entries = 0
        self._model = model
        self._authors = authors
        self._outer_step = outer_step
        self._outliers = outliers
        self._vote = vote
        self._finishing = finishing

    def restart(self, step: int) -> None:
        """Count the next update's progress from this step on."""
        self.last_step = step
        self._outer_step.begin_round()

    def plan(self, job: TrainLocally, step: int) -> Update | None:
        """Choose the header and the portion of the round's update. Return None if it has none."""
        finishing = self._finishing
        peers = self._authors.without_ignored(job.peers)
        steps = max(0, step - self.last_step)
        if finishing.is_training:
            self._vote.count(peers)
            is_done = self._is_idle
        else:
            is_corrected = self._vote.correction is not None
            if not is_corrected and job.count:  # A withheld round shrinks no remainder.
                steps = 0  # The update holds the remainder.
                finishing.check_remainder()
            if self._outliers.is_muted or (is_corrected and not steps):
                finishing.phase = Phase.FINISHED
            is_done = finishing.phase is Phase.FINISHED
        if not job.count or is_done or self._outliers.is_muted:
            return None

        header = UpdateHeader(
            compression_ratio=job.compression_ratio or self._model.code.default_compression_ratio,
            samples=self._authors.samples,
            steps=steps,
            total_steps=step,
            requested_compression_ratio=job.requested_compression_ratio,
        )
        header = self._vote.complete_header(header, peers)
        authors = 1 + len(peers) if job.peers else job.authors - len(self._model.excluded)
        portion = self._outer_step.choose(
            header, peers, authors, links=job.links, longest_plan=job.longest_plan
        )
        is_last = finishing.phase is Phase.LAST_UPDATE
        return Update(header=header, portion=portion, entries_left=job.count, is_last=is_last)

    def fragment(self, update: Update, job: TrainLocally, *, index: int, step: int) -> bytes:
        """Publish the fragment of `update` with this index, and return its entries."""
        model = self._model
        if self._outliers.is_muted:
            return b""
        fragments_left = model.fragments - index
        count = min(job.count, math.ceil(update.entries_left / fragments_left))
        if not model.resident:
            # A second window might fail to arrive when the first one's entries are in the sum.
            count = min(count, model.code.slices - job.first % model.code.slices)
        update.entries_left -= count
        compression_ratio = job.compression_ratio or update.header.compression_ratio
        header = replace(update.header, compression_ratio=compression_ratio)

        if index == 0:
            codes = self.publish(replace(job, count=count), header, update.portion)
            self.restart(step)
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
