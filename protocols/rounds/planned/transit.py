"""Keep a member of a planned run from training far beyond the updates that have reached it.

Each member's record states how many entries it has published, and records overtake entries. While
some are *in transit*, this member stops shortly after the step at which their author had to publish
them. A transfer needs no step of anyone, so these waits can't form a circle. A member that drops a
round, or can't publish, has nothing in transit.

If none of a member's entries arrive for the patience, they are no longer waited for.
"""

import math
from collections import deque
from typing import NamedTuple

from p2pnode.protocols.api.model_state import Logs
from p2pnode.protocols.rounds.planned.progress import ProgressRecord
from p2pnode.protocols.sparse.sync_interval import latest_step
from p2pnode.protocols.wire.identity import LogId

# The fraction of its plan that a member may go on. With twice as much, delay looks like drift.
DELAY_MAX = 0.005
FRAGMENTS_TRACKED_MAX = 64


class _Fragment(NamedTuple):
    end: int  # Its log's number of entries.
    step: int


class Transit:
    """The fragments that one other member has published, and this member lacks."""

    def __init__(self) -> None:
        self._log = LogId(b"")
        self._missing: deque[_Fragment] = deque(maxlen=FRAGMENTS_TRACKED_MAX)
        self._arrived = _Fragment(0, 0)
        self._count = 0
        self._advanced_at = 0.0
        self._is_stuck = False

    @property
    def is_awaited(self) -> bool:
        """True while a fragment is in transit, and the patience lasts."""
        return bool(self._missing) and not self._is_stuck

    def has_news(self, logs: Logs) -> bool:
        """Return True if a fragment has arrived since the last `update`."""
        return bool(self._missing) and logs.count(self._log) >= self._missing[0].end

    def update(self, record: ProgressRecord, logs: Logs, now: float, *, patience_s: float) -> None:
        """Compare the member's latest record with this node's ledger."""
        log = LogId(record.author + record.log)
        count = logs.count(log)
        if count != self._count or not self._missing:
            self._count = count
            self._advanced_at = now
        self._is_stuck = now >= self._advanced_at + patience_s
        if log != self._log:
            self._log = log
            self._missing.clear()
            self._arrived = _Fragment(0, 0)
        if record.entries > (self._missing[-1] if self._missing else self._arrived).end:
            self._missing.append(_Fragment(record.entries, record.published_steps))
        while self.has_news(logs):
            self._arrived = self._missing.popleft()

    def steps_max(self, plan: int, *, author_plan: int, fragments: int, is_refit: bool) -> float:
        """Return how many steps of `plan` this member may take until a fragment arrives."""
        if not self.is_awaited:
            return math.inf
        due = latest_step(
            self._arrived.step, plan=author_plan, fragments=fragments, is_refit=is_refit
        )
        position = max(due, self._missing[0].step) / author_plan
        return math.floor((position + DELAY_MAX) * plan) + 1
