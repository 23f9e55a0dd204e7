"""Schedule the jobs that keep the training process's sum in sync with the ledger.

Two jobs alternate: apply all new entries, and train when `rounds` says so. Occasionally the sum is
hashed, saved, or replaced by a checkpoint. Entries are not queued: the scheduler knows how many of
each log are in the sum, and takes the rest from the ledger. Once they are in the sum, the ledger
may compact them.

Only one job runs at a time, and no position of a log is filled twice. A training loop publishes
without a job. Its terms are on hold during a job on the whole sum, so at most one fragment crosses
that job, and arrives before its result.
"""

import math
from collections.abc import Iterable, Sequence

from p2pnode.protocols.api.jobs import (
    Adopt,
    Apply,
    Fingerprint,
    LedgerJob,
    MeasureLayer,
    PooledStatistics,
    RefitJob,
    RollBack,
    SaveSum,
    StepsTaken,
    TakeSteps,
    UseLayer,
)
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.packed_ranges import DecodingView, PackedRange, decode_leading
from p2pnode.protocols.refit.member import Refit
from p2pnode.protocols.replication.replicator import Replicator
from p2pnode.protocols.rounds.rounds import Rounds
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.limits import Limits

# Per `Apply` job, like `apply_bytes_max`, so that it is quick, and the sum can be saved in between.
APPLY_ENTRIES_MAX = 1 << 14


class SumJobs:
    """Chooses the next job for the training process.

    Attributes:
        state: The last hash of the sum, or zeros.
        fingerprinted: The ledger's digest at the time of that hash, or zeros.
    """

    def __init__(
        self,
        replicator: Replicator,
        rounds: Rounds,
        limits: Limits,
        *,
        refit: Refit | None,
        entry_bytes: int,
        now: float,
    ) -> None:
        self._replicator = replicator
        self._ledger = replicator.ledger
        self._rounds = rounds
        self._refit = refit
        self._limits = limits
        self._entry_bytes = entry_bytes
        self._job: LedgerJob | None = None
        self.reset(replicator.checkpoints.vector)
        # The stored entries count as applied from the start, because a driver may load them
        # together with the checkpoint. Otherwise a `SaveSum` could come first, and omit them.
        self._restored: list[PackedRange] = list(self._ledger.ranges_after(self._applied))
        for entries in self._restored:
            self._applied[entries.log] = entries.end

        self._applied_statistics = PooledStatistics()
        self.state = bytes(16)
        self.fingerprinted = bytes(16)
        self._fingerprinting: bytes | None = None  # None if a fragment has crossed the job.
        self._next_fingerprint_at = now + limits.fingerprint_s
        self._next_paused_fingerprint_at = now

    def reset(self, vector: Sequence[PrefixHash]) -> None:
        """Record that the sum is now that of a checkpoint, which the ledger has adopted."""
        self._job = None
        self._restored = []
        self._applied: dict[LogId, int] = {prefix.log: prefix.count for prefix in vector}
        self._unapplied = dict.fromkeys(self._ledger.live)  # Logs that may have further entries.
        self._to_forget: list[LogId] = []
        # Entries to apply before the next round, or None if they have not been counted yet. Later
        # arrivals wait for that round, so that training cannot starve.
        self._backlog: int | None = None

    @property
    def pending(self) -> int:
        """Number of entries that belong in the sum but are not in it yet."""
        return sum(
            max(0, self._ledger.count(log) - self._applied.get(log, 0)) for log in self._unapplied
        )

    @property
    def applying(self) -> int:
        """Number of entries that the running job adds. They no longer count as `pending`."""
        added = self._job.add if isinstance(self._job, Apply) else ()
        return sum(len(entries.codes) for entries in added) // self._entry_bytes

    @property
    def lacks_statistics(self) -> bool:
        """True until the trainer has the shared model's running statistics."""
        return self._applied_statistics != self._rounds.statistics

    @property
    def needs_empty_job(self) -> bool:
        """True if the served model must change, even without new entries."""
        rounds = self._rounds
        return self.lacks_statistics or rounds.keeps_model_after_end or rounds.has_come_to_rest

    @property
    def is_training(self) -> bool:
        """True if the running job may produce entries for this node's log."""
        return isinstance(self._job, TakeSteps)

    @property
    def is_in_sync(self) -> bool:
        """True if the sum matches the ledger and no job is running."""
        return self._job is None and not (self._restored or self.pending)

    def has_applied(self, entries: float) -> bool:
        """Return True if no job is running, and this many entries are no longer pending."""
        is_busy = self._job is not None or bool(self._restored) or self.lacks_statistics
        return not is_busy and self._ledger.entries - self.pending >= entries

    def applied_after(self, vector: Sequence[PrefixHash]) -> Iterable[EntryRange]:
        """Return the entries above `vector` that are in the sum, or that the running job adds."""
        ranges = self._ledger.ranges_after({prefix.log: prefix.count for prefix in vector})
        return DecodingView(self._applied_parts(ranges))

    def _applied_parts(self, ranges: Iterable[PackedRange]) -> list[PackedRange]:
        parts = (entries.before(self._applied.get(entries.log, 0)) for entries in ranges)
        return [part for part in parts if part.decoded_bytes]

    def on_new_entries(self, log: LogId) -> None:
        """Record that a log has grown."""
        self._unapplied[log] = None

    def step(self, turn: Turn) -> None:
        """Start the next job, if there is one and no job is running, and state a loop's terms."""
        was_idle = self._job is None
        if was_idle:
            self._job = self._next_job(turn.now)
        is_on_hold = isinstance(self._job, Fingerprint | SaveSum | Adopt | RollBack)
        is_on_hold |= isinstance(self._job, MeasureLayer | UseLayer) and self._job.cut is not None
        self._rounds.state_terms(turn, is_on_hold=is_on_hold)
        if was_idle and self._job is not None:
            turn.add(self._job)

    def _next_job(self, now: float) -> LedgerJob | None:
        if self._restored:
            return Apply(decode_leading(self._restored))
        self._compact(now)
        adoption = self._replicator.adoption
        # A job states the log's next position, so the trainer needs an aggregator's entries first.
        own_log = self._ledger.own_log
        has_own_entries = self._applied.get(own_log, 0) >= self._ledger.count(own_log)
        can_train = now >= self._rounds.next_at and has_own_entries
        has_applied_backlog = self._backlog is not None and self._backlog <= 0

        if adoption.take_save():
            return SaveSum(self._ledger.vector_at(self._applied))
        if (job := adoption.take_job()) is not None:
            return job
        if self._refit is not None:
            is_applied = not (self.pending or self.lacks_statistics or self._ledger.unpublished)
            if (refit_job := self._refit.take_job(now, is_applied=is_applied)) is not None:
                return refit_job
        if can_train and has_applied_backlog:
            return self._rounds.start(now)  # Or a steady flow of entries would prevent all steps.
        if self.pending or self.needs_empty_job:
            return self._apply(now)
        if now >= self._fingerprint_at:
            self._fingerprinting = self._ledger.digest
            return Fingerprint()
        return self._rounds.start(now) if can_train else None

    @property
    def deadline(self) -> float:
        """The time at which `step` next has work to do, unless an event comes first."""
        if self._job is not None:
            return math.inf
        return min(self._fingerprint_at, self._rounds.next_at)

    # Results

    def finish[Job: LedgerJob](self, kind: type[Job]) -> Job:
        """End the running job, which must be of this kind, and return it."""
        job = self._job
        assert isinstance(job, kind), f"got the result of {kind.__name__} while running {job}"
        self._job = None
        return job

    def on_applied(self) -> None:
        """Finish an `Apply` job."""
        self._applied_statistics = self.finish(Apply).statistics or self._applied_statistics

    def on_refit_job_done(self) -> None:
        """Finish a job of the refit."""
        assert isinstance(self._job, RefitJob), f"got a refit's result while running {self._job}"
        self._job = None

    def on_trained(self, result: StepsTaken, now: float) -> None:
        """Record a trainer's steps. Their entries are already in the sum."""
        job = self.finish(TakeSteps) if self.is_training else None
        self._backlog = None
        self._rounds.on_trained(result, now, job)
        if result.codes and not result.poll:
            assert result.first == self._ledger.next_position, "the terms have stated it"
            count = len(result.codes) // self._entry_bytes
            self._applied[self._ledger.own_log] = result.first + count
            self._fingerprinting = None

    def on_fingerprinted(self, state: bytes, now: float) -> None:
        """Finish a `Fingerprint` job."""
        self.finish(Fingerprint)
        if self._fingerprinting is None:
            return
        self.fingerprinted = self._fingerprinting
        self.state = state
        self._replicator.anti_entropy.on_fingerprint(self.fingerprinted, state)
        self._next_fingerprint_at = now + self._limits.fingerprint_s
        self._next_paused_fingerprint_at = now + self._limits.fingerprint_paused_s

    # Jobs

    def _compact(self, now: float) -> None:
        is_lean = not self._replicator.needs_history(now)
        for log in self._ledger.compact(self._applied, keep=self._ledger.own_log, is_lean=is_lean):
            del self._applied[log]
            self._to_forget.append(log)

    def _apply(self, now: float) -> Apply:
        if self._backlog is None:
            self._backlog = self.pending
        ranges: list[EntryRange] = []
        bytes_max = self._limits.apply_bytes_max
        room = min(APPLY_ENTRIES_MAX, bytes_max // self._entry_bytes)
        for log in list(self._unapplied):
            if room <= 0:
                break
            first = self._applied.get(log, 0)
            last = min(self._ledger.count(log), first + room)
            if batches := self._ledger.batches_from(log, first, bytes_max, last):
                ranges += DecodingView(self._ledger.ranges_of(batches))
                self._applied[log] = batches[-1].end
                room -= batches[-1].end - first
                self._backlog -= batches[-1].end - first
            del self._unapplied[log]
            if self._applied.get(log, 0) < self._ledger.count(log):
                self._unapplied[log] = None  # It goes to the back.
        statistics = self._rounds.statistics
        job = Apply(
            tuple(ranges),
            forget=tuple(self._to_forget),
            guards_model=self._rounds.guards_model(now),
            statistics=statistics if statistics.values or self.lacks_statistics else None,
            is_at_rest=self._rounds.take_rest(),
            is_final=self._rounds.keeps_model_after_end,
        )
        self._to_forget = []
        return job

    @property
    def _fingerprint_at(self) -> float:
        """When to hash the sum. With unpublished entries, no peer could compare the hash."""
        if self.fingerprinted == self._ledger.digest or self._ledger.unpublished:
            return math.inf
        return (
            self._next_paused_fingerprint_at
            if self._rounds.is_paused
            else self._next_fingerprint_at
        )
