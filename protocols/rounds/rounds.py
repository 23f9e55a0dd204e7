"""State the terms under which the trainer publishes.

The trainer decides when a fragment is due; see `sparse.sync_interval`. It may publish nothing while

* the node is paused, unless it is only idle and has been woken; see `waking`;
* `throttle` blocks it or withholds its updates, or the check of its setup is open;
* its privacy budget is spent, or it has published its last update.

Otherwise `delivery` tells when the links are ready, and `schedule` when an update may begin. In a
large swarm, `protocols.aggregation` asks for each update instead.

A training loop steps by itself, and gets the terms whenever they change. A task gets them with each
request for a few steps, at `Rounds.next_at`.
"""

import math
from dataclasses import replace

from p2pnode.protocols.api.effects import TermsChanged
from p2pnode.protocols.api.events import (
    AcceptChange,
    BandwidthAllowed,
    Event,
    Finish,
    ModelImproving,
    Pause,
    PauseReason,
    RolledBack,
)
from p2pnode.protocols.api.jobs import (
    Aggregated,
    PooledStatistics,
    StepsTaken,
    TakeSteps,
    Terms,
    Verdict,
)
from p2pnode.protocols.api.model_state import OPEN_ENDED, SetupCheck
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.replication.events import BatchAdded, CutOff, PeerJoined, ReplicationEvent
from p2pnode.protocols.replication.replicator import Replicator
from p2pnode.protocols.resting.waking import WakeRule
from p2pnode.protocols.rounds.delivery import Delivery
from p2pnode.protocols.rounds.forecast import Forecaster, updates_left
from p2pnode.protocols.rounds.participants import Participants
from p2pnode.protocols.rounds.schedule import RoundSchedule
from p2pnode.protocols.rounds.status import Forecast, HoldReason
from p2pnode.protocols.rounds.throttle import Throttle
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.sparse.stride import PERSISTENT_DROPS
from p2pnode.protocols.sparse.sync_interval import open_round_steps
from p2pnode.protocols.wire.entries import EntryCode
from p2pnode.protocols.wire.identity import PeerId, author_of
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import RunKind

# Peers have made the updates that arrive so soon after a pause while this node still trained. If
# those were judged, members that pause together would serve different models.
PAUSE_GRACE_ROUNDS = 2
# Once aggregation has ended, its members count for this many rounds, until their updates arrive.
FORMER_MEMBERS_ROUNDS = 2
ANY_MEMBER = PeerId(b"")  # Totals don't tell which member is unsatisfied.


class Rounds:
    """The rounds of one node.

    Args:
        context: Its `model` holds the pace and the statistics, which other modes write.

    Attributes:
        count: The number of completed rounds.
        delivery: None unless the mode is `sparse`.
        pace: The model's pace at the last `follow_model`, like `statistics`.
        verdict: The trainer's latest opinion of the shared model.
        is_paused: True while the node is paused, waiting, or idle and not woken.
        is_finishing: True if rounds only publish what remains, so that they need not wait.
        has_finished: True once the last update is published.
        expects_entries: True while the trainer has terms for the next position of the log.
        owns_log: False while the trainer may have terms under which it writes to the log.
        copy_s: See `ModelState`.
    """

    def __init__(
        self,
        replicator: Replicator,
        participants: Participants,
        settings: LedgerSettings,
        limits: Limits,
        *,
        code: EntryCode,
        context: ModeContext,
    ) -> None:
        model = context.model
        now = context.now
        self.participants = participants
        self.count = 0
        self.delivery: Delivery | None = None
        if isinstance(code, SparseCode):
            self.delivery = Delivery(code, replicator.ledger, limits, replicator.peer_states)
        self.throttle = Throttle(replicator, settings, limits, now=now)
        self.pace = OPEN_ENDED
        self.statistics = PooledStatistics()
        self.verdict = Verdict.GOOD
        self._unrepaired_since = context.now  # The later of the verdict and the last training.
        self.is_paused = False
        self._is_resting = False
        self.is_finishing = False
        self.has_finished = False
        self.expects_entries = False
        self.owns_log = True
        self.copy_s = 0.0

        self._replicator = replicator
        self._ledger = replicator.ledger
        self._settings = settings
        self._entry_bytes = code.entry_bytes
        self._model = model
        self._schedule = RoundSchedule(settings, limits, participants, now)
        self._forecaster = Forecaster()
        self._me = context.identity.peer
        self._wake_rule = WakeRule(context)
        self._is_serving = False
        self._has_new_rounds = False  # Since the swarm has last come to rest.
        self._accepted_changes = 0
        self._guards_from = math.inf
        self._is_blocked = False
        self._is_improving = False
        self._allowed_bytes_per_s = math.inf
        self._setup_check = model.setup_check
        self._now = now
        self._peers: tuple[PeerId, ...] = ()  # Of the latest terms.
        self._stated: Terms | None = None  # To a loop.
        self._is_in_round = False
        self._waits_at: float | None = None  # The `steps_max` that has stopped a task.
        self._aggregated: Aggregated | None = None
        self._has_aggregator_until = -math.inf  # Its polls wake this node, instead of updates.
        self._is_needed = False  # By an unsatisfied member of an aggregating swarm.
        self._poll = 0  # The latest `Aggregated.poll`.
        self._started_poll = 0  # The latest for which a task has had a job.
        self._lent_at_poll = 0  # When the trainer last got the log.
        self._former_members = (0, 0)  # Their number, and the round up to which they count.

    # The terms

    def _terms(self, now: float) -> Terms:
        self._follow_peers(now)
        former_members, until_round = self._former_members
        authors = max(self.authors, former_members if self.count < until_round else 0)
        rounds = self._ledger.entries // (authors * self._settings.entries_per_round)
        if self._aggregated is None and not self._is_withheld:
            self.owns_log = False
            self._lent_at_poll = self._poll
        return Terms(
            first=self._ledger.next_position,
            count=0 if self._is_withheld else self._settings.entries_per_round,
            authors=authors,
            log=self._ledger.own_log,
            peers=self._peers,
            links=len(self._replicator.peer_states),
            plan=self.pace.plan,
            longest_plan=self.pace.longest_plan,
            first_step=self.pace.first_step,
            is_finishing=self.is_finishing and self._may_train,
            round_steps=0 if self.pace.plan else open_round_steps(rounds=rounds, authors=authors),
            compute_s=self._compute_s(now),
            interval_s=self.delivery.stated_interval_s if self.delivery else 0.0,
            accepted_changes=self._accepted_changes,
            label_check=self._model.label_check,
            aggregated=self._aggregated,
            is_refit=self._model.is_refit,
        )

    def _follow_peers(self, now: float) -> None:
        if self.delivery is not None and self._aggregated is not None:
            self._peers = ()
            self.delivery.choose_aggregated_intervals(self._allowed_bytes_per_s)
            return
        present = set(self.participants.peers(now)).difference(self.pace.absent)
        self._peers = tuple(sorted({*present, *self.pace.partners}))
        if self.delivery is not None:
            self.delivery.choose_intervals(
                self._peers, self._allowed_bytes_per_s, is_planned=bool(self.pace.plan)
            )
            self.participants.interval_s = self.delivery.interval_s

    def _compute_s(self, now: float) -> float:
        if self.delivery is None or self._aggregated is not None:
            return 0.0
        return self.delivery.compute_s(now, is_planned=bool(self.pace.plan))

    @property
    def _next_round_at(self) -> float:
        is_planned = bool(self.pace.plan)
        return self._schedule.next_round_at(is_improving=self._is_improving, is_planned=is_planned)

    @property
    def _may_train(self) -> bool:
        return not (self.is_paused or self._is_blocked or self.has_finished)

    @property
    def _is_withheld(self) -> bool:
        check = self._setup_check
        if not self._may_train or check is SetupCheck.FAILED:
            return True
        is_early = check is SetupCheck.PENDING or self.throttle.should_withhold()
        return is_early and not self.is_finishing

    def on_trained(self, result: StepsTaken, now: float, job: TakeSteps | None) -> None:
        """Record what a task has done for `job`, or a loop by itself."""
        self._forecaster.on_trained(result)
        if job is not None:
            self._on_job_done(result, job)
        else:
            self._on_loop_result(result, now)
        if result.poll:
            self.participants.on_update(self._me, now)
        elif result.codes and self.delivery is not None:
            self.delivery.on_published(result.first, len(result.codes) // self._entry_bytes, now)
        if not result.is_partial:
            self.count += 1
            self._has_new_rounds = True
            self._wake_rule.on_round(now)
        drops = result.strides.consecutive_drops if result.strides else 0
        if drops >= PERSISTENT_DROPS and self._settings.on_data_change == "accept":
            self._accepted_changes += 1
        self.has_finished |= result.is_last

    def _on_job_done(self, result: StepsTaken, job: TakeSteps) -> None:
        self._waits_at = job.steps_max if result.is_waiting else None
        if job.is_finishing and not (result.codes or result.is_partial):
            self.has_finished = True  # Nothing was left to publish.
        self.expects_entries = False
        self._is_in_round = result.is_partial
        self.owns_log = True  # A task's terms end with its job.

    def _on_loop_result(self, result: StepsTaken, now: float) -> None:
        if result.poll > self._lent_at_poll:
            self.owns_log = True  # The loop has received newer terms, under which it won't write.
        if not (result.codes or result.is_last):
            return  # It still has its terms for the log's next position.
        if result.codes and not self._is_in_round:
            self._schedule.on_round_started(now)
        self.expects_entries = False
        self._is_in_round = result.is_partial

    # For in-network aggregation

    @property
    def authors(self) -> int:
        """The number of members that publish updates, including this one."""
        return 1 + len(self._peers)

    @property
    def members(self) -> int:
        """Like `authors`, but it also counts those whose updates are added up in the network."""
        return self.authors if self._aggregated is None else self._aggregated.members

    @property
    def may_aggregate(self) -> bool:
        """False in a planned run."""
        return self.pace.kind is RunKind.OPEN_ENDED and not self.pace.plan

    @property
    def contributes(self) -> bool:
        """True if the trainer takes steps, and they may be published."""
        return not (self._is_withheld or self.is_finishing)

    @property
    def is_unsatisfied(self) -> bool:
        """False if this node trains only because it was woken."""
        return not self._wake_rule.is_woken

    @property
    def is_weak(self) -> bool:
        """True if this node's traffic is limited, or its links can't keep up."""
        return self._allowed_bytes_per_s < math.inf or self.throttle.is_behind

    @property
    def round_s_min(self) -> float:
        """The shortest round that the settings of this node and of most neighbors allow."""
        cycle_s = 0.0 if self._is_improving else self._settings.cycle_s
        return max(cycle_s, self.delivery.interval_s if self.delivery else 0.0)

    @property
    def needed_interval_s(self) -> float:
        """The shortest round that this node's limits on traffic allow."""
        return self.delivery.limit_interval_s if self.delivery else 0.0

    def wake(self, now: float) -> None:
        """Record that some member is unsatisfied, and train for it if this node only rests."""
        self._wake_rule.on_update(ANY_MEMBER, now)
        self._follow_pause(now)

    def follow_aggregation(
        self, aggregated: Aggregated | None, until: float, *, is_needed: bool
    ) -> None:
        """Record the state of aggregation.

        Args:
            aggregated: For the terms.
            until: The time at which the aggregator is given up, unless it polls again.
            is_needed: Whether an unsatisfied member keeps the swarm awake.
        """
        self._has_aggregator_until = -math.inf if aggregated is None else until
        if aggregated is not None:
            self._poll = aggregated.poll
        elif self._aggregated is not None:
            self._former_members = (self._aggregated.members, self.count + FORMER_MEMBERS_ROUNDS)
        self._aggregated = aggregated
        self._is_needed = is_needed

    @property
    def _is_polled(self) -> bool:
        return self._poll > self._started_poll and self._aggregated is not None

    # For a training loop

    def state_terms(self, turn: Turn, *, is_on_hold: bool) -> None:
        """Send a loop its terms, if they have changed."""
        if not self._settings.is_loop:
            return
        terms = replace(self._terms(turn.now), is_on_hold=is_on_hold)
        if not self._is_in_round and turn.now < self._next_round_at:
            terms = replace(terms, compute_s=math.inf)
        self.expects_entries |= terms.count > 0
        if terms != self._stated:
            self._stated = terms
            turn.add(TermsChanged(terms))

    @property
    def deadline(self) -> float:
        """The time at which the terms change, unless an event comes first."""
        times = [self.throttle.deadline]
        if self._settings.is_loop and self.delivery is not None:
            ends = (self.delivery.ready_at, self._next_round_at, self.throttle.withholds_until)
            times += [end for end in ends if end > self._now]
        return min(times)

    # For a task

    @property
    def next_at(self) -> float:
        """The time at which a task may take its next steps, or infinity."""
        is_ahead = self._waits_at is not None and self.pace.steps_max <= self._waits_at
        if self._settings.is_loop or not self._may_train or is_ahead:
            return math.inf
        if self._is_in_round or self._is_polled:
            return self._now
        if self.is_finishing:
            return self._schedule.earliest_round_at
        return self._next_round_at

    def start(self, now: float) -> TakeSteps:
        """Return the job for those steps."""
        if not self._is_in_round and not (self._is_polled and now < self._next_round_at):
            self._schedule.on_round_started(now)
        self._started_poll = self._poll
        self.expects_entries = True
        terms = self._terms(now)
        values = {name: getattr(terms, name) for name in Terms.__match_args__}
        return TakeSteps(
            **values,
            steps_max=self.pace.steps_max,
            cycle_s=self._settings.cycle_s,
            statistics=self.statistics,
        )

    # Status

    @property
    def hold_reason(self) -> HoldReason | None:
        """Why this node has not published for a long time, if it has not."""
        waits_for_links = self._compute_s(self._now) == math.inf
        return self.throttle.hold_reason(is_paused=self.is_paused, waits_for_links=waits_for_links)

    @property
    def planned_bytes(self) -> int:
        """See `LedgerStatus`."""
        pace = self.pace
        if self.delivery is None or not pace.plan or self.is_finishing:
            return 0
        updates = updates_left(pace, pace.first_step)
        return int(2 * updates * len(pace.partners) * self.delivery.update_bytes)

    @property
    def forecast(self) -> Forecast:
        """See `LedgerStatus`."""
        if self.is_finishing:
            return Forecast()
        return self._forecaster.forecast(self.pace, self.copy_s)

    # What that depends on

    def on_local_event(self, event: Event) -> None:
        """Record a change that the driver reports."""
        match event:
            case Pause():
                self._wake_rule.on_pause(event)
                self._is_serving = event.is_serving
            case AcceptChange():
                self._accepted_changes += 1
            case Finish():
                self.is_finishing = True
            case ModelImproving(is_improving):
                self._is_improving = is_improving
            case BandwidthAllowed(bytes_per_s):
                self._allowed_bytes_per_s = bytes_per_s
            case RolledBack():
                self.verdict = Verdict.GOOD

    def on_verdict(self, verdict: Verdict, turn: Turn) -> None:
        """Record the trainer's opinion of the shared model, which may end a probation."""
        if verdict is not self.verdict:
            self._unrepaired_since = turn.now
        self.verdict = verdict
        self._replicator.adoption.on_verdict(verdict, turn)

    def on_replication_event(self, event: ReplicationEvent, now: float) -> None:
        """Record who publishes, and whether this node is connected."""
        match event:
            case BatchAdded(batch) if self._settings.ends_update(batch):
                author = author_of(batch.log)
                if self._is_resting:
                    self.participants.skip_rest(now)
                self.participants.on_update(author, now)
                if author != self._me and now >= self._has_aggregator_until:
                    self._wake_rule.on_update(author, now)
                if self.delivery is not None:
                    self.delivery.on_batch(batch)
                if self.is_paused:  # It states no terms, but its data cap still counts.
                    self._follow_peers(now)
            case PeerJoined():
                self.participants.on_reconnected(self.throttle.outage_s(now), now)
            case CutOff(since):
                self.throttle.on_cut_off(since)

    @property
    def is_outdated(self) -> bool:
        """True if `follow_model` has something to follow."""
        model = self._model
        return (
            self.pace is not model.pace
            or self.statistics is not model.statistics
            or self._setup_check is not model.setup_check
            or self.is_paused != self._must_pause
        )

    def follow_model(self, now: float, *, is_training: bool) -> None:
        """Follow the pace of a planned run, and pause or resume."""
        self._now = now
        self._setup_check = self._model.setup_check
        self.pace = self._model.pace
        self.statistics = self._model.statistics
        self.is_finishing |= self.pace.has_stopped
        self._follow_pause(now)
        if self.is_finishing and not is_training and not self._may_owe_update:
            self.has_finished = True

    @property
    def _may_owe_update(self) -> bool:
        """False if a finishing node need not ask its trainer for a last update."""
        if not self._settings.trains_without_entries:
            return False  # Every step is published already.
        if self._model.has_spent_budget:
            return False  # It takes no further job, so the others would wait for it forever.
        if self.pace.has_missed_end:
            return False  # An update would change the model with which the others have ended.
        # Nobody would resume a paused member once the creator has ended the run.
        has_creator_ended_run = self.pace.has_end and not self.pace.plan
        return not (has_creator_ended_run and self.is_paused)

    @property
    def _must_pause(self) -> bool:
        """An idle node also trains during a probation, because only rounds can end that."""
        is_testing = self._wake_rule.pause is PauseReason.IDLE and self.verdict is Verdict.SUSPECT
        return not (self._wake_rule.may_train or is_testing)

    def _follow_pause(self, now: float) -> None:
        is_paused = self._must_pause
        if self.is_paused and not is_paused:
            if self._is_resting:
                self.participants.skip_rest(now)
            self.participants.on_resumed(now)
        if not self.is_paused:
            self._unrepaired_since = now
        self.is_paused = is_paused
        self._is_resting = is_paused and self._wake_rule.pause is PauseReason.IDLE
        if not (is_paused or (self._is_serving and self._wake_rule.pause is not None)):
            self._guards_from = math.inf
        elif self._guards_from == math.inf:
            grace_s = PAUSE_GRACE_ROUNDS * self.participants.swarm_round_s(self._peers)
            self._guards_from = now + grace_s if self.count else now

    def follow_links(self, turn: Turn) -> None:
        """Follow the acknowledgments and the backlog, and report this node's needs to its peers."""
        self.throttle.update(turn.now, authors=self.authors)
        if self.delivery is not None:
            self.delivery.update(turn)
            self.copy_s = self.delivery.copy_s(self._allowed_bytes_per_s)
            self._replicator.anti_entropy.announce(
                is_behind=self.throttle.is_behind, interval_s=self.delivery.limit_interval_s
            )
        self._is_blocked = self.throttle.should_block() or self._model.has_spent_budget
        if self._is_improving:
            self._schedule.update_credit(turn.now)

    # The model of a node that takes no steps

    @property
    def may_keep_model(self) -> bool:
        """False if the node must follow even a worse sum, as all members of a planned run must."""
        return self._wake_rule.pause is not PauseReason.WAITING and not self.pace.has_end

    @property
    def unrepaired_s(self) -> float:
        """For how long the shared model has been worse, without training on this node."""
        is_unrepaired = self.verdict is Verdict.WORSE and not self.is_swarm_training
        return self._now - self._unrepaired_since if is_unrepaired else 0.0

    @property
    def keeps_model_after_end(self) -> bool:
        """True while the trainer serves an earlier model, although the run has its final one."""
        return self._model.pace.is_frozen and self.verdict is not Verdict.GOOD

    def guards_model(self, now: float) -> bool:
        """Return True if arriving updates are judged."""
        return self.may_keep_model and now >= self._guards_from

    @property
    def is_swarm_training(self) -> bool:
        """True while this node trains, or waits only for the next update of a peer that does."""
        if not self.is_paused:
            return True
        rule = self._wake_rule
        if self._aggregated is not None:
            return rule.pause is PauseReason.IDLE and self._is_needed and rule.serves(ANY_MEMBER)
        peers = self.participants.peers(self._now)
        return rule.pause is PauseReason.IDLE and any(map(rule.serves, peers))

    @property
    def has_come_to_rest(self) -> bool:
        """True if the members have trained together to the end, but this node keeps its model."""
        if self.verdict is not Verdict.WORSE or self.is_swarm_training:
            return False
        if self._wake_rule.pause is not PauseReason.IDLE:
            return False  # Its user has paused it, so the model was trained without its data.
        if not self._wake_rule.has_kept_up:
            return False  # A peer has trained on alone, and may have pulled the model its way.
        return self._has_new_rounds

    def take_rest(self) -> bool:
        """Return `has_come_to_rest`, which is then False until further rounds."""
        has_come_to_rest = self.has_come_to_rest
        self._has_new_rounds &= not has_come_to_rest
        return has_come_to_rest
