"""Decide when a round of training happens, and what it may publish.

A round, or its next part, starts at `Rounds.next_at`. That is never while

* the node is paused, unless it is only idle and the shared model has become worse;
* `pacer` blocks it, because it lacks too many entries, or its privacy budget is spent;
* it is ahead of the other members of a planned run; see `planned.pace`;
* it has published its last update.

Otherwise `schedule` gives the time. The round is then asked for an update, unless `pacer` withholds
it or the check of the setup is open, and `compression` chooses how sparse that is.

The trainer may make a round in *parts*, so that entries are applied sooner. Any other job may come
between two parts, and the next part follows without waiting for the schedule. Each part is told
what to publish, because only the trainer knows which of them completes the round.

A part may carry a *fragment* of the round's update, which is published at once. From the first
fragment on, the update is under way: the remaining parts are asked for the rest of it at the same
compression ratio, and nothing is withheld. If its log is abandoned, the next part begins a new
update.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from p2pnode.protocols.api.events import (
    BandwidthAllowed,
    Event,
    Finish,
    ModelImproving,
    Pause,
    PauseReason,
)
from p2pnode.protocols.api.jobs import (
    PooledStatistics,
    TrainedLocally,
    TrainLocally,
    Verdict,
)
from p2pnode.protocols.api.model_state import OPEN_ENDED, ModelState, SetupCheck
from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.replication.events import (
    BatchAdded,
    CutOff,
    PeerJoined,
    ReplicationEvent,
)
from p2pnode.protocols.replication.replicator import Replicator
from p2pnode.protocols.rounds.compression import CompressionControl
from p2pnode.protocols.rounds.pacer import Pacer, RecentRounds
from p2pnode.protocols.rounds.participants import ROUND_S_MIN, Participants
from p2pnode.protocols.rounds.schedule import RoundSchedule
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.entries import EntryCode
from p2pnode.protocols.wire.identity import LogId, author_of
from p2pnode.protocols.wire.limits import Limits

# Peers have made the updates that arrive so soon after a pause while this node still trained. If
# those were judged, members that pause together would serve different models. Not tuned.
PAUSE_GRACE_ROUNDS = 2


@dataclass(frozen=True, slots=True)
class _OpenUpdate:
    """A partly published update. It ends before position `end` of `log`."""

    log: LogId
    end: int


class Rounds:
    """The rounds of one node.

    Args:
        model: Holds the pace and the statistics, which other modes write.

    Attributes:
        compression: Chooses the compression ratio of updates, if the mode has one.
        pace: The model's pace at the last `follow_model`, like `statistics`.
        verdict: The trainer's latest opinion of the shared model.
        is_paused: True while the node is paused, idle or waiting.
        is_finishing: True if rounds only publish what remains, so that they need not wait.
        has_finished: True once no part of such a round has had entries. No further round starts.
    """

    def __init__(
        self,
        replicator: Replicator,
        participants: Participants,
        settings: LedgerSettings,
        limits: Limits,
        *,
        code: EntryCode,
        model: ModelState,
        now: float,
    ) -> None:
        self.participants = participants
        self.recent = RecentRounds(swarm_round_s=settings.cycle_s)
        self.compression: CompressionControl | None = None
        if isinstance(code, SparseCode):
            self.compression = CompressionControl(code, limits, replicator.peer_states)
        self.pacer = Pacer(
            replicator, settings, limits, recent=self.recent, compression=self.compression, now=now
        )
        self.pace = OPEN_ENDED
        self.statistics = PooledStatistics()
        self.verdict = Verdict.GOOD
        self.is_paused = False
        self.is_finishing = False
        self.has_finished = False

        self._replicator = replicator
        self._ledger = replicator.ledger
        self._settings = settings
        self._limits = limits
        self._entry_bytes = code.entry_bytes
        self._model = model
        self._schedule = RoundSchedule(settings, limits, participants, now)
        self._pause_reason: PauseReason | None = None
        self._guards_from = math.inf
        self._is_blocked = False
        self._has_head_start = False

        # The current round.
        self._is_in_round = False  # True between its parts.
        self._is_final_round = False  # Whether its last part started while finishing.
        self._waits_at: float | None = None  # The `steps_max` that has stopped it.
        self._part_started_at = now
        self._parts_s = 0.0  # Total duration of its parts so far.
        self._open_update: _OpenUpdate | None = None

    # When a round happens

    @property
    def next_at(self) -> float:
        """The time at which the next round or part may start, or infinity."""
        if not self._may_train:
            return math.inf
        if self._is_in_round:
            return self._part_started_at
        if self.is_finishing:
            return self._schedule.earliest_round_at
        return self._schedule.next_round_at

    @property
    def _may_train(self) -> bool:
        is_ahead = self._waits_at is not None and self.pace.steps_max <= self._waits_at
        return not (self.is_paused or self._is_blocked or self.has_finished or is_ahead)

    def start(self, now: float) -> TrainLocally:
        """Return the job for the next round or part."""
        recent = self.recent
        compression = self.compression
        if not self._is_in_round:
            self._schedule.on_round_started(now)
        publishers = self.participants.peers(now)
        peers = tuple(sorted({*publishers, *self.pace.partners}))
        round_s = max(recent.last_round_s, self._settings.cycle_s, self._limits.round_s_min)
        recent.authors = 1 + len(peers)
        recent.swarm_round_s = min(round_s, self.participants.typical_round_s(publishers))

        update = self._open_update
        if update is not None and update.log == self._ledger.own_log:
            count = max(0, update.end - self._ledger.next_position)
        else:
            if compression is not None:
                compression.choose(peers, round_s=round_s, now=now)
            count = 0 if self._is_withheld() else self._settings.entries_per_round

        self._part_started_at = now
        self._is_final_round = self.is_finishing
        return TrainLocally(
            first=self._ledger.next_position,
            count=count,
            authors=recent.authors,
            log=self._ledger.own_log,
            compression_ratio=0 if compression is None else compression.compression_ratio,
            peers=peers,
            links=len(self._replicator.peer_states),
            requested_compression_ratio=0 if compression is None else compression.relayed_request,
            plan=self.pace.plan,
            longest_plan=self.pace.longest_plan,
            steps_max=self.pace.steps_max,
            first_step=self.pace.first_step,
            is_finishing=self.is_finishing,
            statistics=self.statistics,
        )

    def _is_withheld(self) -> bool:
        check = self._model.setup_check
        if self.is_finishing:
            return check is SetupCheck.FAILED
        return check is not SetupCheck.PASSED or self.pacer.should_withhold()

    def on_trained(self, job: TrainLocally, result: TrainedLocally, now: float) -> None:
        """Finish a part or a round."""
        recent = self.recent
        self._has_head_start = result.has_head_start
        self._schedule.pause(now + result.pause_s)
        self._is_in_round = result.is_partial
        self._waits_at = job.steps_max if result.is_waiting else None
        if result.is_waiting:
            return
        recent.last_job_s = now - self._part_started_at
        self._parts_s += recent.last_job_s
        if result.codes:
            self._record_entries(job, result, now)
        if not result.is_partial:
            recent.count += 1
            recent.was_empty = not result.codes and self._open_update is None
            recent.last_round_s = self._parts_s
            self.has_finished = self._is_final_round and recent.was_empty
            self._parts_s = 0.0
            self._open_update = None

    def _record_entries(self, job: TrainLocally, result: TrainedLocally, now: float) -> None:
        count = len(result.codes) // self._entry_bytes
        if self._open_update is None or self._open_update.log != job.log:
            self.recent.update_began_at = now
            self.recent.fragment_entries = 0
            if self.compression is not None:
                self.compression.on_published(now)
        if result.is_partial:
            self._open_update = _OpenUpdate(job.log, end=job.first + job.count)
        if self._open_update is not None:
            self.recent.fragment_entries = max(self.recent.fragment_entries, count)

    # What that depends on

    def on_local_event(self, event: Event) -> None:
        """Record a change that the driver reports."""
        match event:
            case Pause(paused, reason):
                self._pause_reason = reason if paused else None
            case Finish():
                self.is_finishing = True
            case ModelImproving(is_improving):
                self._schedule.is_improving = is_improving
            case BandwidthAllowed(bytes_per_s) if self.compression is not None:
                self.compression.allowed_bytes_per_s = bytes_per_s

    def on_replication_event(self, event: ReplicationEvent, now: float) -> None:
        """Record who publishes, and whether this node is connected."""
        match event:
            case BatchAdded(batch) if self._settings.ends_update(batch):
                self.participants.on_update(author_of(batch.log), now)
                if self.compression is not None:
                    self.compression.on_update(batch)
            case PeerJoined():
                self.participants.on_reconnected(self.pacer.outage_s(now), now)
            case CutOff(since):
                self.pacer.on_cut_off(since)

    @property
    def is_outdated(self) -> bool:
        """True if `follow_model` has something to follow."""
        return self.pace is not self._model.pace or self.statistics is not self._model.statistics

    def follow_model(self, now: float, *, is_training: bool) -> None:
        """Follow the pace of a planned run, and pause or resume."""
        self.pace = self._model.pace
        self.statistics = self._model.statistics
        self._schedule.is_planned = bool(self.pace.plan)
        self.is_finishing |= self.pace.is_finishing
        self._follow_pause(now)
        is_resting = self.pace.is_ending and self.is_paused
        may_publish = not (self._model.is_held or self.pace.has_missed_end or is_resting)
        if self.is_finishing and not (may_publish or is_training):
            self.has_finished = True

    def _follow_pause(self, now: float) -> None:
        """An idle node trains while the shared model is worse, because nothing else repairs it."""
        reason = self._pause_reason
        is_woken = reason is PauseReason.IDLE and self.verdict is not Verdict.GOOD
        is_paused = reason is not None and not is_woken
        if self.is_paused and not is_paused:
            self.participants.on_resumed(now)
        if not is_paused:
            self._guards_from = math.inf
        elif not self.is_paused:
            grace_s = PAUSE_GRACE_ROUNDS * max(ROUND_S_MIN, self.recent.swarm_round_s)
            self._guards_from = now + grace_s if self.recent.count else now
        self.is_paused = is_paused

    def follow_links(self, now: float) -> None:
        """Measure the backlog, and tell the peers how sparse their updates must be."""
        self.pacer.update(now, may_train=self._may_train)
        if self.compression is not None:
            self._replicator.anti_entropy.announce(
                request=self.compression.request,
                has_head_start=self._has_head_start and self._may_train,
            )
        self._is_blocked = self.pacer.should_block() or self._model.is_held
        self._schedule.update_credit(now)

    # The model of a node that takes no steps

    @property
    def may_keep_model(self) -> bool:
        """False if the node must follow even a worse sum, as all members of a planned run must."""
        return self._pause_reason is not PauseReason.WAITING and not self.pace.has_end

    @property
    def keeps_model_after_end(self) -> bool:
        """True while the trainer serves an earlier model, although the run has its final one."""
        return self._model.pace.is_frozen and self.verdict is not Verdict.GOOD

    def guards_model(self, now: float) -> bool:
        """Return True if arriving updates are judged, because no step would repair their harm."""
        return self.may_keep_model and now >= self._guards_from
