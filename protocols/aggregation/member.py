"""One member's part in in-network aggregation: it relays, contributes, and may be the aggregator.

A member *aggregates*, and so publishes no update of its own, from the first poll that sums until
the poll that ends aggregation. If its swarm has many members on record, it also does so from its
start, until they have been counted. A thousand devices that start together would otherwise exchange
a million updates first.

A member contributes progress only if it was counted in one of the aggregator's last polls, so that
the weights add up to 1, however many members arrive at once. If answers were lost, or members have
dropped rounds, the count is still too low. The aggregator then scales the sum down.
"""

import math
from dataclasses import replace
from typing import Protocol

from p2pnode.protocols.aggregation.aggregator import (
    COUNTED_POLLS,
    WAIT_FRACTION,
    Aggregator,
    members_to_begin,
    members_to_go_on,
    poll_steps,
)
from p2pnode.protocols.aggregation.convergecast import PASSES, Convergecast, Wave
from p2pnode.protocols.aggregation.election import Election
from p2pnode.protocols.aggregation.messages import (
    PART_ENTRIES_MAX,
    Part,
    Poll,
    SignedPoll,
    Stage,
    sign_poll,
)
from p2pnode.protocols.aggregation.status import AggregationStatus
from p2pnode.protocols.aggregation.totals import Totals
from p2pnode.protocols.aggregation.variates import LostVariates
from p2pnode.protocols.api.jobs import Aggregated, StepsTaken
from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.replication.peer_state import PeerLedgerState
from p2pnode.protocols.replication.replicator import Replicator
from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.scales import Growth
from p2pnode.protocols.wire.identity import PeerId, peer_text

# A part of a larger model would overflow a link's queue, and block the node for seconds.
PARAMETERS_MAX = 1 << 25
PERIOD_S_MIN = 0.25
FRAMES_PER_S_MAX = 100.0  # Half of a link's rate limit.
POLL_FRAMES = 3  # Beside a part's: the poll, its acknowledgment and its echo.
FLOOD_FACTOR = 1.5  # Polls that cause this multiple of the allowed frames are declined.
WEIGHT_MAX = 1.25  # Of a sum. It may hold late parts, which the previous sum lacked.
# Old remainders make outer momentum oscillate, but the correction of drift needs them.
UNCORRECTED_DECAY = 0.5
LINK_ROUND_TRIPS = 2  # A round leaves a link idle for as long as its data took.


class Training(Protocol):
    """What aggregation needs of a node's rounds. See `Rounds` for each."""

    @property
    def may_aggregate(self) -> bool: ...

    @property
    def contributes(self) -> bool: ...

    @property
    def is_unsatisfied(self) -> bool: ...

    @property
    def is_weak(self) -> bool: ...

    @property
    def authors(self) -> int: ...

    @property
    def owns_log(self) -> bool: ...

    @property
    def round_s_min(self) -> float: ...

    @property
    def needed_interval_s(self) -> float: ...

    is_finishing: bool

    def wake(self, now: float) -> None: ...

    def follow_aggregation(
        self, aggregated: Aggregated | None, until: float, *, is_needed: bool
    ) -> None: ...


class Aggregation:
    """Applies the rules in the module docstring. Call `advance` after each event.

    Args:
        known_members: The size of a swarm that has no roster, if it is known.
    """

    def __init__(
        self,
        code: SparseCode,
        replicator: Replicator,
        training: Training,
        context: ModeContext,
        *,
        known_members: int = 0,
    ) -> None:
        self._code = code
        self._replicator = replicator
        self._ledger = replicator.ledger
        self._training = training
        self._context = context
        self._members_min = members_to_begin(
            context.limits.aggregation_members_min, context.model.privacy
        )
        self._election = Election(self._ledger, context.randomness)
        self._convergecast = Convergecast(code, replicator.peer_states)
        self._aggregator: Aggregator | None = None  # While this member has the role.
        self._now = context.now
        self._frames = POLL_FRAMES + PASSES * math.ceil(code.slices / PART_ENTRIES_MAX)  # Per poll.
        self._frame_budget = TokenBucket(
            FLOOD_FACTOR * FRAMES_PER_S_MAX, FRAMES_PER_S_MAX + self._frames
        )

        self._awaits_count = max(known_members, len(context.members.members)) >= self._members_min
        self._is_summing = False  # From a poll that sums, until one that ends aggregation.
        self._totals = Totals()  # Of the last poll that summed.
        self._is_needed = False  # Whether the latest poll had an unsatisfied member.
        self._counted_in: Poll | None = None
        self._own_polls = 0
        self._growth = (self._ledger.own_log, 0, Growth())  # With the position to which it applies.

        self._samples = context.samples
        self._header: UpdateHeader | None = None  # Of the trainer's latest part.
        self._steps = 0  # Of its previous part.
        self._news = Totals()  # What its parts add since this member's last answer.
        self._variates = LostVariates()
        self._requests = 0  # For a part of the trainer.
        self._is_request_valid = True
        self._answered = 0
        self._awaits_trainer = False

    @property
    def _is_possible(self) -> bool:
        members = self._context.members
        is_small = len(members.members) < members_to_go_on(self._members_min)
        if is_small and not members.is_open:
            return False  # So no member can impose it on a small swarm.
        return self._training.may_aggregate and self._code.parameters <= PARAMETERS_MAX

    @property
    def _is_on(self) -> bool:
        # A member that leaves before the count publishes its progress itself.
        awaits_count = self._awaits_count and not self._training.is_finishing
        return (self._is_summing or awaits_count) and self._is_possible

    @property
    def _period_s_max(self) -> float:
        """No other member can make rounds longer than this."""
        return max(self._context.limits.silence_s_max, 2 * self._training.round_s_min)

    # Events

    def on_message(self, state: PeerLedgerState, message: SignedPoll | Part, turn: Turn) -> None:
        """Process the message of an active peer.

        Raises:
            RemoteError: It is malformed or forged.
        """
        is_welcome = state.is_compared and self._is_possible
        match message:
            case SignedPoll() if self._election.is_known(message.poll):
                self._convergecast.on_echo(state.link.peer, message)
            case SignedPoll():
                if not (is_welcome and self._on_new_poll(state, message, turn)):
                    turn.send(state.link.peer, Part(message.id, 0, (), Totals().pack()))
            case Part() if is_welcome:
                self._convergecast.on_part(state.link.peer, message)
                self._subscribe(state)

    def _on_new_poll(self, state: PeerLedgerState, signed: SignedPoll, turn: Turn) -> bool:
        """Follow a poll, or answer it with a better one. Return False if it is just declined."""
        context = self._context
        election = self._election
        poll = signed.poll
        if poll.author == context.identity.peer or poll.author not in context.members:
            return False
        signed.check(context.scope, context.identity.verify)
        Totals.unpack(poll.totals)
        if (better := election.better_than(poll, turn.now)) is not None:
            turn.send(state.link.peer, replace(better, wait_ms=0))
            return True
        is_followed = election.latest is not None and election.latest.poll.log == poll.log
        if poll.stage is Stage.END and not is_followed:
            return False  # Its count has left this member out.
        if not election.is_credible(poll, turn.now, expects_entries=self._expects_entries):
            return False
        if not self._frame_budget.take(turn.now, self._frames):
            return False  # Its peers would blame this member for passing a flood on.
        self._aggregator = None
        self._follow(signed, state.link.peer, turn)
        return True

    @property
    def _expects_entries(self) -> bool:
        """False if this member has no progress to offer now, as may be true of all others."""
        is_busy = self._answered < self._requests and self._is_request_valid
        has_dropped = self._header is not None and self._header.is_empty
        has_excuse = self._training.contributes and (is_busy or has_dropped)
        return self._replicator.is_complete and not has_excuse

    def _subscribe(self, child: PeerLedgerState) -> None:
        """Push a new aggregator's entries down the tree of its poll, without being asked."""
        latest = self._election.latest
        if latest is not None and latest.poll.stage is Stage.SUM:
            self._replicator.broadcast.push_new_log(child, latest.poll.log)

    def on_trained(self, result: StepsTaken) -> None:
        """Take the trainer's part, if its result has one."""
        self._samples = result.samples or self._samples
        if not (result.poll and result.codes):
            return
        self._answered = result.poll
        self._awaits_trainer &= result.poll < self._requests
        header = self._code.header(result.codes)
        # A poll may come just after the last, and one short round would rule the harmonic mean.
        self._header = replace(header, steps=(header.steps + (self._steps or header.steps)) // 2)
        self._steps = header.steps
        self._samples = header.samples
        if result.has_new_variate:
            self._news = replace(self._news, renewed=header.samples)
        if not header.is_empty:
            weight = self._totals.weight_of(header.samples)
            self._news += Totals(weight=weight, contributed=header.samples)
        if self._is_summing:
            self._convergecast.carry.add(0, result.codes)

    def on_history_replaced(self) -> None:
        """Forget the aggregator and the progress of a history that this member has left."""
        self._convergecast.reset()
        self._election.give_up()
        self._aggregator = None
        self._counted_in = None
        # The next part holds all that the lost history had gained, so it needs its new share.
        self._is_request_valid = False

    # A round

    def _follow(self, signed: SignedPoll, parent: PeerId | None, turn: Turn) -> None:
        poll = signed.poll
        period_s = min(poll.period_ms / 1000, self._period_s_max)
        self._election.follow(signed, period_s, turn.now)
        wait_s = min(signed.wait_ms / 1000, period_s)
        self._convergecast.begin(signed, parent, wait_s, turn)
        totals = Totals.unpack(poll.totals)
        self._is_needed = totals.unsatisfied > 0
        self._awaits_trainer = False
        if poll.stage is Stage.END:
            self._end()
            return
        if self._is_needed:
            self._training.wake(turn.now)
        if poll.stage is Stage.SUM:
            self._is_summing = True
            self._totals = totals
            self._variates.on_totals(totals)
            self._replicator.anti_entropy.members = totals.contributors
            if self._training.contributes and self._was_counted_for(poll):
                self._awaits_trainer = self._answered == self._requests  # Else it is slow or busy.
                self._requests += 1
                self._is_request_valid = True

    def _was_counted_for(self, poll: Poll) -> bool:
        counted = self._counted_in
        if counted is None or counted.log != poll.log:
            return False
        return poll.number <= counted.number + COUNTED_POLLS

    def _end(self) -> None:
        self._is_summing = self._awaits_count = False
        self._variates.reset()
        self._aggregator = None
        self._replicator.anti_entropy.members = 0
        self._convergecast.reset()
        self._election.give_up()

    def _end_wave(self, wave: Wave, turn: Turn) -> None:
        convergecast = self._convergecast
        totals = convergecast.end(self._own_totals())
        self._news = Totals()
        self._awaits_trainer = False
        if self._training.contributes:
            self._counted_in = wave.signed.poll
        if convergecast.parent is not None:
            convergecast.answer(wave, totals, turn)
        elif self._aggregator is not None:
            if wave.signed.poll.stage is Stage.SUM and totals.weight and self._training.owns_log:
                convergecast.carry.scale(min(1.0, WEIGHT_MAX / totals.weight))
                self._publish(totals.header, turn.now)
            self._aggregator.end_round(totals, turn.now, period_s_max=self._period_s_max)
        if not totals.header.is_corrected:
            convergecast.carry.scale(UNCORRECTED_DECAY)

    def _own_totals(self) -> Totals:
        training = self._training
        header = self._header
        totals = Totals(members=1, late=self._awaits_trainer, interval_s=self._interval_s())
        if header is not None and (training.contributes or self._news.weight):
            totals += Totals.stated_in(header, self._totals) + self._news
        if not training.contributes or (header is not None and header.is_empty):
            return totals
        samples = self._samples or self._totals.for_trainer().usual_samples
        return totals + Totals(contributors=1, unsatisfied=training.is_unsatisfied, samples=samples)

    def _interval_s(self) -> float:
        """Only the links that carry parts or the aggregator's entries are measured."""
        latest = self._election.latest
        tag = self._ledger.tag(latest.poll.log) if latest is not None else b""
        round_trips = [
            state.window.round_trip_s
            for peer, state in self._replicator.peer_states.items()
            if peer == self._convergecast.parent or state.is_subscribed(tag)
        ]
        return max(self._training.needed_interval_s, LINK_ROUND_TRIPS * max([0.0, *round_trips]))

    # The aggregator's role

    def _lead(self, aggregator: Aggregator, turn: Turn) -> None:
        """Send the next poll, or leave the role to a member that trains."""
        context = self._context
        training = self._training
        if aggregator.totals.unsatisfied:
            training.wake(turn.now)
        if not (training.contributes and self._is_possible):
            self._aggregator = None
            return
        period_s = aggregator.begin_round(
            turn.now,
            steps=poll_steps(context.model.privacy),
            period_s_min=max(PERIOD_S_MIN, self._frames / FRAMES_PER_S_MAX, training.round_s_min),
            period_s_max=self._period_s_max,
        )
        self._own_polls += 1
        poll = Poll(
            log=self._ledger.own_log,
            number=self._own_polls,
            stage=aggregator.stage,
            is_weak=training.is_weak,
            period_ms=math.ceil(1000 * period_s),
            shift_max=self._own_growth.shift_max,
            totals=aggregator.totals.pack(),
        )
        signed = sign_poll(context.identity, context.scope, poll, WAIT_FRACTION * period_s)
        self._follow(signed, None, turn)

    @property
    def _own_growth(self) -> Growth:
        """After a change of the log, this is the lowest limit, which every receiver accepts."""
        log, position, growth = self._growth
        is_current = (log, position) == (self._ledger.own_log, self._ledger.next_position)
        return growth if is_current else Growth()

    def _publish(self, header: UpdateHeader, now: float) -> None:
        """Publish the carry. A log may have ended within an update, which is completed first."""
        ledger = self._ledger
        carry = self._convergecast.carry
        for first in sorted({ledger.next_position % self._code.slices, 0}, reverse=True):
            carry.shift_max = self._own_growth.shift_max
            codes = carry.take(header, first)
            self._replicator.publisher.append(codes, now)
            growth = Growth(previous=self._code.largest_shift(codes))
            self._growth = (ledger.own_log, ledger.next_position, growth)

    # Progress

    def advance(self, turn: Turn) -> None:
        """Answer, claim or poll if that is due, and state the result to the node's rounds."""
        self._now = now = turn.now
        training = self._training
        election = self._election
        self._awaits_trainer &= training.contributes
        self._answer_if_due(turn)

        is_large = self._is_on or (training.authors >= self._members_min and self._is_possible)
        is_candidate = is_large and training.contributes
        election.want_role(is_candidate and self._aggregator is None, now, is_weak=training.is_weak)
        if now >= election.claim_at:
            election.give_up()
            self._aggregator = Aggregator(
                self._members_min,
                self._own_totals(),
                election.period_s,
                now,
                goes_on=self._is_summing,
            )
        while self._aggregator and now >= self._aggregator.poll_at and not self._convergecast.wave:
            self._lead(self._aggregator, turn)
            self._answer_if_due(turn)

        self._is_needed &= now < election.live_until
        aggregated = replace(
            self._totals.for_trainer(),
            poll=self._requests,
            is_wanted=self._is_request_valid,
            lost_weight=self._variates.lost_weight,
            shift_max=self._convergecast.carry.shift_max,
        )
        training.follow_aggregation(
            aggregated if self._is_on else None, election.live_until, is_needed=self._is_needed
        )

    def _answer_if_due(self, turn: Turn) -> None:
        wave = self._convergecast.wave
        if wave is not None and turn.now >= self._answer_at:
            self._end_wave(wave, turn)

    @property
    def _answer_at(self) -> float:
        wave = self._convergecast.wave
        if wave is None:
            return math.inf
        return wave.ends_at if self._awaits_trainer else self._convergecast.awaits_peers_until

    @property
    def deadline(self) -> float:
        """The time at which `advance` next has work to do, unless an event comes first."""
        may_poll = self._convergecast.wave is None
        return min(
            max(self._now, self._answer_at),
            self._election.claim_at,
            self._election.live_until if self._is_needed else math.inf,
            self._aggregator.poll_at if self._aggregator and may_poll else math.inf,
        )

    def status(self) -> AggregationStatus | None:
        """Return the status, or None if this member publishes its own updates."""
        if not self._is_on:
            return None
        leader = self._election.leader(self._now)
        return AggregationStatus(
            aggregator=peer_text(leader.poll.author) if leader is not None else "",
            members=self._totals.members,
            contributors=self._totals.contributors,
            round_s=self._election.period_s,
        )
