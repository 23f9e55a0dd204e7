"""Schedule the jobs that keep the training process's sum in step with the ledger.

Two jobs alternate: apply all new entries, and train to produce entries. Occasionally the sum is
hashed, compacted into a checkpoint, or replaced by a fetched checkpoint. There is no queue: the
scheduler knows how many entries of each log are in the sum, and takes the rest from the ledger.

Only one job runs at a time, and no step of a log is trained twice.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from p2pnode.protocols.api.jobs import Adopt, Apply, Compact, Fingerprint, TrainLocally
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.joined_logs import join_counts
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.participants import Participants
from p2pnode.protocols.ledger.round_schedule import RoundSchedule
from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest

Job = Adopt | Apply | Compact | Fingerprint | TrainLocally


class SumJobs:
    """Chooses the next job for the training process.

    Attributes:
        schedule: Decides when rounds start.
        is_paused: True if the user has paused training.
        is_blocked: True if training must wait for another reason.
        is_withholding: True if training continues without producing entries.
        to_compact: The version vector to compact next, if any.
        to_adopt: The checkpoint to adopt next, if any.
        authors: The number of participants at the start of the last round.
        rounds: The number of completed rounds.
        last_round_s: The duration of the last round.
        state: The last hash of the sum, or zeros.
        fingerprinted: The ledger's digest at the time of that hash, or zeros.
    """

    def __init__(
        self,
        ledger: Ledger,
        participants: Participants,
        settings: LedgerSettings,
        limits: Limits,
        *,
        entry_bytes: int,
        now: float,
    ) -> None:
        self._ledger = ledger
        self._participants = participants
        self._settings = settings
        self._limits = limits
        self._entry_bytes = entry_bytes
        self._job: Job | None = None
        self._counts = {prefix.log: prefix.count for prefix in ledger.checkpoint_vector}
        self._to_retract: list[EntryRange] = []

        self.schedule = RoundSchedule(settings, limits, participants, now)
        self.is_paused = False
        self.is_blocked = False
        self.is_withholding = False
        self.authors = 1
        self.rounds = 0
        self.last_round_s = 0.0
        self._round_started_at = now
        self._prefers_training = False  # Set after each `Apply`, so that training cannot starve.

        self.to_compact: tuple[PrefixHash, ...] = ()
        self.to_adopt: Digest | None = None
        self._disk_retry_at = -math.inf

        self.state = bytes(16)
        self.fingerprinted = bytes(16)
        self._fingerprinting = bytes(16)
        self._next_fingerprint_at = now + limits.fingerprint_s
        self._next_paused_fingerprint_at = now

    @property
    def pending(self) -> int:
        """Number of entries that belong in the sum but are not in it yet."""
        counts = self._ledger.summed_counts()
        return sum(max(0, count - self._counts.get(log, 0)) for log, count in counts.items())

    @property
    def is_in_sync(self) -> bool:
        """True if the sum matches the ledger and no job is running."""
        return self._job is None and not self._to_retract and not self.pending

    def is_waiting_for_disk(self, now: float) -> bool:
        """Return True if a checkpoint could not be written, and is not due for another try."""
        return now < self._disk_retry_at

    def retract(self, ranges: Iterable[EntryRange]) -> None:
        """Schedule the rollback of void entries, as far as they are in the sum."""
        for entries in ranges:
            count = self._counts.get(entries.log, 0)
            if entries.first < count:
                self._to_retract.append(self._truncate(entries, count))
                self._counts[entries.log] = entries.first

    def step(self, turn: Turn) -> None:
        """Start the next job, if there is one and no job is running."""
        self.schedule.update_credit(turn.now)
        if self._job is not None:
            return
        can_write = not self.is_waiting_for_disk(turn.now)
        if can_write:
            self._disk_retry_at = -math.inf
        can_train = self._is_training_allowed and turn.now >= self.schedule.next_round_at

        if can_write and self.to_adopt is not None:
            self._start(Adopt(self.to_adopt), turn)
        elif self._to_retract:
            self._apply(turn)
        elif can_write and self._prepare_compaction():
            self._start(Compact(self.to_compact, self._tail()), turn)
        elif can_train and self._prefers_training:
            self._train(turn)
        elif self.pending:
            self._apply(turn)
        elif turn.now >= self._fingerprint_at:
            self._fingerprinting = self._ledger.digest
            self._start(Fingerprint(), turn)
        elif can_train:
            self._train(turn)

    @property
    def deadline(self) -> float:
        """The time at which `step` next has work to do, unless an event comes first."""
        if self._job is not None:
            return math.inf
        deadlines = [self._fingerprint_at]
        if self._disk_retry_at != -math.inf:
            deadlines.append(self._disk_retry_at)
        if self._is_training_allowed:
            deadlines.append(self.schedule.next_round_at)
        return min(deadlines)

    # Results

    def on_applied(self) -> None:
        """Finish an `Apply` job."""
        self._finish(Apply)
        self._prefers_training = True

    def on_trained(self, first: int, codes: bytes, now: float) -> LogId:
        """Finish a round whose entries are already in the sum, and return their log."""
        job = self._job
        assert isinstance(job, TrainLocally), f"got the result of a round while running {job}"
        self._job = None
        self.rounds += 1
        self.last_round_s = now - self._round_started_at
        self._prefers_training = False
        self._counts[job.log] = first + len(codes) // self._entry_bytes
        return job.log

    def on_fingerprinted(self, state: bytes, now: float) -> None:
        """Finish a `Fingerprint` job."""
        self._finish(Fingerprint)
        self.fingerprinted = self._fingerprinting
        self.state = state
        self._next_fingerprint_at = now + self._limits.fingerprint_s
        self._next_paused_fingerprint_at = now + self._limits.fingerprint_paused_s

    def on_compacted(self) -> tuple[PrefixHash, ...]:
        """Finish a `Compact` job, and return the new checkpoint's version vector."""
        self._finish(Compact)
        vector = self.to_compact
        self.to_compact = ()
        self._counts = join_counts(self._counts, [prefix.log for prefix in vector])
        return vector

    def on_adopted(self, vector: tuple[PrefixHash, ...]) -> None:
        """Finish an `Adopt` job. An empty `vector` means that the sum is unchanged."""
        self._finish(Adopt)
        self.to_adopt = None
        self._prefers_training = False  # Entries above the checkpoint must be applied first.
        if vector:
            self._counts = {prefix.log: prefix.count for prefix in vector}
            self._to_retract.clear()
            self.to_compact = ()

    def on_disk_error(self, now: float) -> None:
        """Retry a `Compact` or `Adopt` job later. Training continues meanwhile."""
        self._finish(Compact, Adopt)
        self._disk_retry_at = now + self._limits.checkpoint_retry_s

    # Jobs

    def _start(self, job: Job, turn: Turn) -> None:
        self._job = job
        turn.add(job)

    def _finish(self, *kinds: type[Job]) -> None:
        assert isinstance(self._job, kinds), f"got the result of {kinds} while running {self._job}"
        self._job = None

    def _apply(self, turn: Turn) -> None:
        ranges = self._ledger.ranges_after(self._counts)
        for entries in ranges:
            self._counts[entries.log] = entries.first + len(entries.codes) // self._entry_bytes
        self._start(Apply(ranges, retract=tuple(self._to_retract)), turn)
        self._to_retract = []

    @property
    def _is_training_allowed(self) -> bool:
        return not self.is_paused and not self.is_blocked

    def _train(self, turn: Turn) -> None:
        self.schedule.on_round_started(turn.now)
        allowed, total_size_max = self._ledger.allowance()
        count = 0 if self.is_withholding else max(0, min(allowed, self._settings.local_steps))
        if not count and not self._settings.trains_without_entries:
            return
        self._round_started_at = turn.now
        self.authors = len(self._participants.within(self._limits.gone_s_max, turn.now))
        job = TrainLocally(
            first=self._ledger.next_step,
            count=count,
            size_max=total_size_max // max(1, count),
            authors=self.authors,
            log=self._ledger.own_log,
        )
        self._start(job, turn)

    @property
    def _fingerprint_at(self) -> float:
        """When to hash the sum. With unpublished entries, no peer could compare the hash."""
        if self.fingerprinted == self._ledger.digest or self._ledger.unpublished:
            return math.inf
        return self._next_paused_fingerprint_at if self.is_paused else self._next_fingerprint_at

    def _prepare_compaction(self) -> bool:
        """Return True if the sum holds all of `to_compact`. Drop it if entries have been voided."""
        vector = self.to_compact
        try:
            is_valid = all(
                self._ledger.prefix_at(prefix.log, prefix.count) == prefix for prefix in vector
            )
        except ValueError:
            is_valid = False
        if not vector or not is_valid:
            self.to_compact = ()
            return False
        counts = join_counts(self._counts, [prefix.log for prefix in vector])
        return all(prefix.count <= counts.get(prefix.log, 0) for prefix in vector)

    def _tail(self) -> tuple[EntryRange, ...]:
        """Return the entries in the sum that lie above `to_compact`."""
        compacted = {prefix.log: prefix.count for prefix in self.to_compact}
        tail = []
        for entries in self._ledger.ranges_after(compacted):
            count = self._counts.get(entries.log, 0)
            if entries.first < count and not self._ledger.is_retired(entries.log):
                tail.append(self._truncate(entries, count))
        return tuple(tail)

    def _truncate(self, entries: EntryRange, end: int) -> EntryRange:
        """Return the part of a range that lies before step `end`."""
        size = (end - entries.first) * self._entry_bytes
        return EntryRange(entries.log, entries.first, entries.codes[:size])
