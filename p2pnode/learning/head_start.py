"""Publish what a loop has learned before its first partner connected.

An update holds only a part of the local progress, and a loop that takes no further step publishes
no further update. A newcomer would then start far behind the loop. So once there is a link, the
loop publishes its whole *head start* in rounds without steps, and the newcomer's `join` waits for
them.
"""

from __future__ import annotations

import math

from p2pnode.learning.handoff import Handoff
from p2pnode.learning.windowed_model import WindowedModel
from p2pnode.protocols.api.jobs import TrainLocally
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.model import Portion
from p2pnode.protocols.sparse.pace import REMAINDER_TARGET

PASSES_MAX = 2  # Over all parameters. A loop's later updates hold what is left by then. Not tuned.


class HeadStart:
    """Publishes one copy of the local model.

    Attributes:
        is_pending: Set this when the loop has trained without a link. It is cleared at the end.
    """

    def __init__(self, model: WindowedModel, handoff: Handoff) -> None:
        self.is_pending = False
        self._model = model
        self._handoff = handoff
        self._passes = 0.0
        self._has_copy = False

    def publish(self, job: TrainLocally, samples: int, *, is_alone: bool) -> bytes:
        """Return the next update, or nothing if this is an ordinary round.

        Args:
            job: The round.
            samples: For the update's header.
            is_alone: False once a peer has published, or training has ended.
        """
        if not is_alone:
            self._end()
        if not (self.is_pending and job.links and job.count):
            self._drop_copy()
            return b""
        self._has_copy = self._has_copy or self._handoff.copy_all()
        if not self._has_copy:
            self._end()
            return b""

        model = self._model
        ratio = job.compression_ratio or model.code.default_compression_ratio
        header = UpdateHeader(
            compression_ratio=ratio, samples=samples, steps=0, total_steps=self._handoff.steps
        )
        codes = model.publish(job.first, job.count, header, Portion()).codes
        self._passes += 1 / ratio
        remainder, learned = model.distances()
        if self._passes >= PASSES_MAX or not REMAINDER_TARGET * learned < remainder < math.inf:
            self._end()
        return codes

    def _end(self) -> None:
        self.is_pending = False
        self._passes = 0.0
        self._drop_copy()

    def _drop_copy(self) -> None:
        if self._has_copy and not self._model.resident:
            self._model.drop_window()
        self._has_copy = False
