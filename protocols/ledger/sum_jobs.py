"""Schedule the jobs that keep the training process's sum in sync with the ledger.

Two jobs alternate: apply all new entries, and train to produce entries. Occasionally the sum is
hashed, saved, or replaced by a checkpoint. Entries are not queued: the scheduler knows how many of
each log are in the sum, and takes the rest from the ledger. Once they are in the sum, the ledger
may compact them.

The trainer may make a round in *parts*, so that entries are applied sooner. Any other job may come
between two parts, and the next part follows without waiting for the schedule. Each part is told
what to publish, because only the trainer knows which of them completes the round.

A part may carry a *fragment* of the round's update, which is published at once. From the first
fragment on, the update is under way: the remaining parts are asked for the rest of it at the same
compression ratio, and nothing is withheld. If its log is abandoned, the next part begins a new
update.

Only one job runs at a time, and no position of a log is filled twice.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TypeVar

from p2pnode.protocols.api.jobs import (
    Adopt,
    Apply,
    Fingerprint,
    Inspect,
    LedgerJob,
    PooledStatistics,
    RollBack,
    SaveSum,
    TrainedLocally,
    TrainLocally,
)
from p2pnode.protocols.api.model_state import OPEN_ENDED, Pace
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.compression import CompressionControl
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.packed_ranges import (
    DecodingView,
    PackedRange,
    decode_leading,
)
from p2pnode.protocols.ledger.participants import Participants
from p2pnode.protocols.ledger.peer_state import NEVER
from p2pnode.protocols.ledger.round_schedule import RoundSchedule
from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.limits import Limits

# Per `Apply` job, like `apply_bytes_max`, so that it is quick, and the sum can be saved in between.
APPLY_ENTRIES_MAX = 1 << 14

Job = TypeVar("Job", bound=LedgerJob)


@dataclass(frozen=True, slots=True)
class _OpenUpdate:
    """A partly published update. It ends before position `end` of `log`."""

    log: LogId
    end: int


class SumJobs:
    """Chooses the next job for the training process.

    Args:
        vector: The version vector of the checkpoint from which the sum starts.
        compression: Chooses the compression ratio of updates, if the mode has one.

    Attributes:
        schedule: Decides when rounds start.
        pace: See `set_pace`.
        statistics: The shared model's running statistics, which the trainer must have.
        is_paused: True while the node is paused, idle or waiting.
        may_keep_model: False if the node must follow the sum, even if that is worse.
        guards_from: From this time on, updates are judged, because the node takes no steps.
        is_blocked: True if training must wait for another reason.
        links: Number of active peers.
        has_lagging_peer: True while a connected peer may need old entries.
        is_finishing: True if rounds only publish what remains, so that they need not wait.
        has_finished: True once no part of such a round has had entries. No further round starts.
        wants_save: True if the sum is to be saved next. All its entries must be signed by then.
        checkpoint_job: A job that runs before any job except saving.
        authors: The number of participants at the start of the last round or part.
        swarm_round_s: The length of their rounds at that time, or of this node's if it is faster.
        rounds: The number of completed rounds.
        was_empty: True if the last of them had no entries.
        last_round_s: The duration of the last round, without the time between its parts.
        last_job_s: The duration of the last part, which may have been a whole round.
        update_began_at: When the first entries of the last update were produced, or `NEVER`.
        fragment_entries: Entries in the last update's largest fragment, or 0 if it was whole.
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
        vector: Sequence[PrefixHash],
        entry_bytes: int,
        compression: CompressionControl | None,
        now: float,
    ) -> None:
        self._ledger = ledger
        self._participants = participants
        self._settings = settings
        self._limits = limits
        self._entry_bytes = entry_bytes
        self._compression = compression
        self._job: LedgerJob | None = None
        self.reset(vector)
        # The stored entries count as applied from the start, because a driver may load them
        # together with the checkpoint. Otherwise a `SaveSum` could come first, and omit them.
        self._restored: list[PackedRange] = list(ledger.ranges_after(self._applied))
        for entries in self._restored:
            self._applied[entries.log] = entries.end

        self.schedule = RoundSchedule(settings, limits, participants, now)
        self.pace = OPEN_ENDED
        self.statistics = self._applied_statistics = PooledStatistics()
        self._waits_at: float | None = None  # The `steps_max` that has stopped the current round.
        self.is_paused = False
        self.may_keep_model = True
        self.guards_from = math.inf
        self.is_blocked = False
        self.links = 0
        self.has_lagging_peer = False
        self.is_finishing = False
        self.has_finished = False
        self._is_final_round = False  # Whether the last round started while finishing.
        self.wants_save = False
        self.checkpoint_job: Inspect | Adopt | RollBack | None = None
        self.authors = 1
        self.swarm_round_s = settings.cycle_s
        self.rounds = 0
        self.was_empty = False
        self.last_round_s = 0.0
        self.last_job_s = 0.0
        self._job_started_at = now
        self._is_in_round = False  # True between the parts of a round.
        self._round_s = 0.0  # Total duration of the current round's parts so far.
        self._open_update: _OpenUpdate | None = None
        self.update_began_at = NEVER
        self.fragment_entries = 0
        self._full_history_until = NEVER

        self.state = bytes(16)
        self.fingerprinted = bytes(16)
        self._fingerprinting = bytes(16)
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
        """True until the trainer has `statistics`."""
        return self._applied_statistics != self.statistics

    @property
    def is_training(self) -> bool:
        """True if the running job may produce entries for this node's log."""
        return isinstance(self._job, TrainLocally)

    @property
    def is_in_sync(self) -> bool:
        """True if the sum matches the ledger and no job is running."""
        return self._job is None and not (self._restored or self.pending)

    @property
    def round_s(self) -> float:
        """The time between two of this node's updates, if none is withheld or early."""
        return max(self.last_round_s, self._settings.cycle_s, self._limits.round_s_min)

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

    def set_pace(self, pace: Pace) -> None:
        """Follow the requirements of a planned run."""
        self.pace = pace
        self.schedule.is_planned = bool(pace.plan)

    def on_new_entries(self, log: LogId) -> None:
        """Record that a log has grown."""
        self._unapplied[log] = None

    def keep_history(self, now: float) -> None:
        """Compact as little as possible for a while, because a peer will have to catch up."""
        self._full_history_until = now + self._limits.full_history_s

    def step(self, turn: Turn, should_withhold: Callable[[], bool]) -> None:
        """Start the next job, if there is one and no job is running.

        If that is a round and `should_withhold` returns True, it produces no entries.
        """
        self.schedule.update_credit(turn.now)
        if self._job is not None:
            return
        if self._restored:
            self._start(Apply(decode_leading(self._restored)), turn)
            return
        self._compact(turn.now)
        can_train = self.is_training_allowed and turn.now >= self._train_at
        has_applied_backlog = self._backlog is not None and self._backlog <= 0

        if self.wants_save:
            self.wants_save = False
            self._start(SaveSum(self._ledger.vector_at(self._applied)), turn)
        elif self.checkpoint_job is not None:
            self._start(self.checkpoint_job, turn)
            self.checkpoint_job = None
        elif can_train and has_applied_backlog:
            self._train(turn, should_withhold)
        elif self.pending or self.lacks_statistics:
            self._apply(turn)
        elif turn.now >= self._fingerprint_at:
            self._fingerprinting = self._ledger.digest
            self._start(Fingerprint(self.is_paused), turn)
        elif can_train:
            self._train(turn, should_withhold)

    @property
    def deadline(self) -> float:
        """The time at which `step` next has work to do, unless an event comes first."""
        if self._job is not None:
            return math.inf
        if self.is_training_allowed:
            return min(self._fingerprint_at, self._train_at)
        return self._fingerprint_at

    # Results

    def finish(self, kind: type[Job]) -> Job:
        """End the running job, which must be of this kind, and return it."""
        job = self._job
        assert isinstance(job, kind), f"got the result of {kind.__name__} while running {job}"
        self._job = None
        return job

    def on_applied(self) -> None:
        """Finish an `Apply` job."""
        self._applied_statistics = self.finish(Apply).statistics or self._applied_statistics

    def on_trained(self, result: TrainedLocally, now: float) -> None:
        """Finish a part or a round. Its entries are already in the sum."""
        job = self.finish(TrainLocally)
        self._backlog = None
        self._is_in_round = result.is_partial
        self._waits_at = job.steps_max if result.is_waiting else None
        if result.is_waiting:
            return
        self.last_job_s = now - self._job_started_at
        self._round_s += self.last_job_s
        first = result.first
        codes = result.codes
        if codes:
            self._record_entries(job, result, now)
        if not result.is_partial:
            self.rounds += 1
            self.was_empty = not codes and self._open_update is None
            self.last_round_s = self._round_s
            self._round_s = 0.0
            self.has_finished = self._is_final_round and self.was_empty
            self._open_update = None

        if codes:
            assert (job.log, first) == (self._ledger.own_log, self._ledger.next_position)
            self._applied[job.log] = first + len(codes) // self._entry_bytes

    def _record_entries(self, job: TrainLocally, result: TrainedLocally, now: float) -> None:
        count = len(result.codes) // self._entry_bytes
        if self._open_update is None or self._open_update.log != job.log:
            self.update_began_at = now
            self.fragment_entries = 0
            if self._compression is not None:
                self._compression.on_published(now)
        if result.is_partial:
            self._open_update = _OpenUpdate(job.log, end=job.first + job.count)
        if self._open_update is not None:
            self.fragment_entries = max(self.fragment_entries, count)

    def on_fingerprinted(self, state: bytes, now: float) -> None:
        """Finish a `Fingerprint` job."""
        self.finish(Fingerprint)
        self.fingerprinted = self._fingerprinting
        self.state = state
        self._next_fingerprint_at = now + self._limits.fingerprint_s
        self._next_paused_fingerprint_at = now + self._limits.fingerprint_paused_s

    # Jobs

    def _start(self, job: LedgerJob, turn: Turn) -> None:
        self._job = job
        turn.add(job)

    def _compact(self, now: float) -> None:
        is_lean = now >= self._full_history_until and not self.has_lagging_peer
        for log in self._ledger.compact(self._applied, keep=self._ledger.own_log, is_lean=is_lean):
            del self._applied[log]
            self._to_forget.append(log)

    def _apply(self, turn: Turn) -> None:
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
        job = Apply(
            tuple(ranges),
            forget=tuple(self._to_forget),
            guards_model=self.may_keep_model and turn.now >= self.guards_from,
            statistics=self.statistics if self.statistics.values or self.lacks_statistics else None,
        )
        self._to_forget = []
        self._start(job, turn)

    @property
    def is_training_allowed(self) -> bool:
        """False while no round may start."""
        is_waiting = self._waits_at is not None and self.pace.steps_max <= self._waits_at
        return not (self.is_paused or self.is_blocked or self.has_finished or is_waiting)

    @property
    def _train_at(self) -> float:
        if self._is_in_round:
            return self._job_started_at
        return self.schedule.earliest_round_at if self.is_finishing else self.schedule.next_round_at

    def _train(self, turn: Turn, should_withhold: Callable[[], bool]) -> None:
        if not self._is_in_round:
            self.schedule.on_round_started(turn.now)
        publishers = self._participants.peers(turn.now)
        peers = tuple(sorted({*publishers, *self.pace.partners}))
        self.authors = 1 + len(peers)
        self.swarm_round_s = min(self.round_s, self._participants.typical_round_s(publishers))
        compression = self._compression
        update = self._open_update
        if update is not None and update.log == self._ledger.own_log:
            count = max(0, update.end - self._ledger.next_position)
        else:
            if compression is not None:
                compression.choose(peers, round_s=self.round_s, now=turn.now)
            withhold = not self.is_finishing and should_withhold()
            count = 0 if withhold else self._settings.entries_per_round
        self._job_started_at = turn.now
        self._is_final_round = self.is_finishing
        job = TrainLocally(
            first=self._ledger.next_position,
            count=count,
            authors=self.authors,
            log=self._ledger.own_log,
            compression_ratio=0 if compression is None else compression.compression_ratio,
            peers=peers,
            links=self.links,
            requested_compression_ratio=0 if compression is None else compression.relayed_request,
            plan=self.pace.plan,
            longest_plan=self.pace.longest_plan,
            steps_max=self.pace.steps_max,
            is_finishing=self.is_finishing,
            statistics=self.statistics,
        )
        self._start(job, turn)

    @property
    def _fingerprint_at(self) -> float:
        """When to hash the sum. With unpublished entries, no peer could compare the hash."""
        if self.fingerprinted == self._ledger.digest or self._ledger.unpublished:
            return math.inf
        return self._next_paused_fingerprint_at if self.is_paused else self._next_fingerprint_at
