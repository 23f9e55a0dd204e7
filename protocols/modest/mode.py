"""MoDeST: a few members, drawn by a hash, train in each round, and one of them aggregates.

The others rest and relay models.

A round, as its aggregator sees it:

    announce to all members: train this model, if your place is below this share → drawn members
    report, fetch the model, train → their models return along the links of the announcement → merge
    them → tell the trainers the result → the first trainer, in an order drawn by a hash, begins the
    next round from the result

`Follower` decides which round counts, and `Aggregator` begins rounds and merges the trainers'
models. A node that is drawn adopts the round's model, trains on its own data, and offers the
result. The aggregator trains too. A node that wasn't drawn for `rest_rounds` adopts the model
without training.

No node needs a list of members, or a link to the aggregator: peers relay announcements and models.
An aggregator sends heartbeats. When they stop, a trainer restarts the round, and models trained for
it still count. A partitioned swarm does so on both sides. When the sides meet, the one with the
later round goes on. Nodes of the other side bring in their models when they are drawn next.

Owns the present round and its training, and passes events to the parts. Must never merge the same
(author, sequence) twice. A bad aggregate is refused by the same gate as any merge. Aggregators
whose models are refused again and again aren't followed.

Source: de Vos, Dhasade, Kermarrec, Lavoie, Pouwelse, Sharma, "MoDeST" (2023). Differences, and the
reasons: docs/decisions/rounds-are-told-not-agreed.md

**Aggregation:** begin a round, send heartbeats, merge the trainers' models, and announce the
result.

Each round has one aggregator. It is the first trainer of the last round in hash order, or any node
that notices a dead aggregator. Owns the moment at which a node that knows of no round begins one.
"""

from __future__ import annotations

import math
from dataclasses import replace

from p2pnode.protocols.api.events import BulkAllowed, Event, Merged, PauseModels, Trained
from p2pnode.protocols.api.links import Link, usual_trip_s
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.gossip.mode import GossipStatus, Participation
from p2pnode.protocols.gossip.offers import go_above
from p2pnode.protocols.gossip.rounds import Phase
from p2pnode.protocols.learning_mode import LearningMode, ModeContext
from p2pnode.protocols.modest.follower import Follower, Routes
from p2pnode.protocols.modest.models import OwnModel, Passing, Relay
from p2pnode.protocols.modest.rounds import (
    ALL,
    ATTEMPTS_MAX,
    BRANCH_BYTES,
    NUMBERS,
    Contribution,
    Joining,
    ModestSettings,
    Round,
    RoundState,
    Seek,
    SignedRound,
    SignedStanding,
    Standing,
    first_share,
    grown,
    next_share,
    place,
    sign_round,
    sign_standing,
)
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import ForwardedOffer, Message, SignedOffer

# Round trip to a peer; up to this the usual times are enough, over four links (1.5 s of silence).
SWIFT_S = 0.25
UNHEARD = 2  # joined members counted for each model received: attackers can announce invented names
WIDER_MAX = 8  # highest factor by which a share grows when too few members answer


class Aggregator:
    """Aggregator of one node. `follower` follows each round that it begins."""

    def __init__(
        self,
        context: ModeContext,
        settings: ModestSettings,
        own: OwnModel,
        routes: Routes,
        follower: Follower,
    ) -> None:
        self._context = context
        self._settings = settings
        self._limits = context.limits
        self._relay = own.relay
        self._own = own
        self._routes = routes
        self._follower = follower
        # when to begin a first round, if no peer announces one
        self.alone_at = context.now + context.randomness.uniform(1, 2) * context.limits.answer_s
        self.wants_own = False  # begin a round from the own model once no job runs on it
        self.aggregated = 0  # rounds

    # --- a round begins ---------------------------------------------------------------------------

    def _begin(
        self,
        here: RoundState | None,
        base: Passing,
        number: int,
        attempt: int,
        share: int,
        turn: Turn,
        *,
        follows: bool = False,
    ) -> None:
        """Begin a round from a model that is stored here.

        `follows`: it continues `here`, whose aggregator is alive.
        """
        history = () if here is None else here.round.branches
        tag = (
            None
            if follows and history
            else self._context.randomness.getrandbits(8 * BRANCH_BYTES).to_bytes(BRANCH_BYTES)
        )
        if attempt > ATTEMPTS_MAX:
            number = number + 1
            attempt = 0
        offer = base.offer
        number = number % NUMBERS
        me = self._context.identity
        one = Round(
            me.peer,
            number,
            attempt,
            share,
            offer.digest,
            offer.size,
            offer.age,
            grown(history, number, tag),
        )
        self._follower.follow(one, sign_round(me, self._context.scope, one), None, turn)

    def begin_first(self, turn: Turn) -> None:
        """Begin the first round, since no peer has announced one."""
        self.alone_at = math.inf
        self._begin(
            None,
            self._own.offered or self._own.publish(turn),
            1,
            0,
            first_share(self._settings.trainers),
            turn,
        )

    def begin_next(self, here: RoundState, turn: Turn) -> None:
        """Begin the round after `here`, if it is this node's turn and the result of `here` is
        stored.
        """
        if here.model is None or not here.our_turn or self._context.model.is_held:
            return
        if (result := self._relay.here(here.model)) is not None:
            self._begin(here, result, here.round.number + 1, 0, here.share, turn, follows=True)
        else:
            self._routes.seek(here, here.model, None, turn)

    def take_over(self, here: RoundState, turn: Turn) -> None:
        """Replace a dead aggregator: begin a round from the newest model available."""
        one = here.round
        if here.model is not None and (result := self._relay.here(here.model)) is not None:
            self._begin(here, result, one.number + 1, 0, here.share, turn)
        elif (base := self._relay.here(one.base)) is not None:
            self._begin(here, base, one.number, one.attempt + 1, one.share, turn)
        elif one.base not in here.seekers:  # this node was resting, and never fetched it
            self._routes.seek(here, one.base, None, turn)
            here.wait_again(turn.now)
        else:
            self.wants_own = True
            here.wait_again(turn.now)

    def begin_from_own(self, here: RoundState, turn: Turn) -> None:
        """Begin a round from the own model, for want of a result of the last one."""
        self.wants_own = False
        own = self._own.publish(turn)
        self._begin(here, own, here.round.number, here.round.attempt + 1, here.round.share, turn)

    def _widened(self, here: RoundState, turn: Turn) -> bool:
        """Call more members for the same round if too few answered, and return True.

        Models under way still count.
        """
        if here.answered or here.model is not None or turn.now < here.answers_until:
            return False
        here.answered = True
        wanted = self._settings.trainers
        joined = len(here.trainers) + 1
        one = here.round
        if (
            joined >= min(wanted, max(2, wanted / 2))
            or one.share >= ALL
            or not self._context.active
        ):
            return False
        if (base := self._relay.here(one.base)) is not None:
            more = min(WIDER_MAX, max(2, wanted // joined))
            self._begin(
                here,
                base,
                one.number,
                one.attempt + 1,
                min(ALL, one.share * more),
                turn,
                follows=True,
            )
        return True

    # --- the result -------------------------------------------------------------------------------

    def aggregate(self, here: RoundState, turn: Turn) -> None:
        """Merge the trainers' models, if it is time."""
        inputs = self._routes.inputs(here)
        if here.model is not None or turn.now < self._waits_until(here, inputs):
            return
        if inputs:
            self._own.aggregate(tuple(inputs[: self._wanted]), turn)
        else:
            self._conclude(here, (), turn)

    def _waits_until(self, here: RoundState, inputs: list[Passing]) -> float:
        """Return when these models are enough to merge (seconds)."""
        return here.waits_until({one.offer.author for one in inputs}, self._wanted, self._limits)

    @property
    def _wanted(self) -> int:
        return self._settings.trainers - 1  # without this node's

    def on_merged(self, here: RoundState, inputs: tuple[Contribution, ...], turn: Turn) -> None:
        """Announce the merged model.

        Without `inputs` the merge was refused: another node takes over.
        """
        if inputs:
            self._conclude(here, inputs, turn)
        else:  # others take over when heartbeats stop; this node waits as long as they do
            here.mine = False
            here.beat_at = math.inf
            here.heard = here.moved = turn.now

    def _conclude(self, here: RoundState, inputs: tuple[Contribution, ...], turn: Turn) -> None:
        """Publish the own model as the result of the round, and tell the trainers."""
        self.aggregated += 1
        here.inputs = inputs
        here.model = self._own.publish(turn).offer.digest
        joined = 1 + min(len(here.trainers), 1 + UNHEARD * len(inputs))
        here.share = next_share(here.round.share, joined, self._settings.trainers)
        # The aggregator begins the next round last, if no trainer does.
        last_s = len(inputs) * self._follower.turn_s(here)
        here.turn_at = self._follower.earliest(turn.now) + last_s
        self._beat(here, inputs, turn)

    def _beat(self, here: RoundState, inputs: tuple[Contribution, ...], turn: Turn) -> None:
        """Send the trainers a heartbeat with the state of the round."""
        here.beat = here.beat + 1
        here.beat_at = turn.now + self._limits.beat_s
        standing = Standing(here.id, here.beat, here.model or b"", here.share, inputs)
        signed = sign_standing(self._context.identity, self._context.scope, standing)
        if inputs == here.inputs:
            here.standing = signed
        for peer in here.below:
            self._routes.say(peer, signed, turn)

    # --- time -------------------------------------------------------------------------------------

    def tick(self, here: RoundState, turn: Turn) -> bool:
        """Send a due heartbeat, or call more members if too few answer.

        Return True when that replaced the round.
        """
        if turn.now >= here.beat_at:
            self._beat(here, (), turn)
        return here.mine and self._widened(here, turn)

    def acts_at(self, here: RoundState) -> float:
        """Return when `tick` or `aggregate` has something to do (seconds)."""
        times = [here.beat_at]
        if here.mine and here.model is None:
            times.append(here.answers_until if not here.answered else math.inf)
            if self._own.job is None and self._own.trained:
                times.append(self._waits_until(here, self._routes.inputs(here)))
        return min(times)


class ModestMode(LearningMode):
    """MoDeST of one node (a `LearningMode`)."""

    messages: frozenset[type] = frozenset(
        {SignedRound, Joining, SignedStanding, Seek, SignedOffer, ForwardedOffer}
    )
    events: frozenset[type] = frozenset({Trained, Merged, BulkAllowed, PauseModels})

    def __init__(self, settings: ModestSettings, context: ModeContext) -> None:
        """Continue from the state in `context.saved`."""
        self._context = context
        self._limits = context.limits
        self._relay = Relay(context, settings.trainers, self._on_here)
        self._own = OwnModel(context, self._relay)
        self._routes = Routes(context, settings, self._own)
        self._follower = Follower(context, settings, self._own, self._routes, self._follow)
        self._aggregator = Aggregator(context, settings, self._own, self._routes, self._follower)
        self._settings = settings
        self._me = context.identity.peer
        self._round: RoundState | None = None
        self._paused = False

    @property
    def _is_held(self) -> bool:
        """Return True if the privacy budget keeps this node from training and from beginning
        rounds.
        """
        return self._context.model.is_held

    # --- the present round ------------------------------------------------------------------------

    def _follow(self, one: Round, signed: SignedRound, teller: PeerId | None, turn: Turn) -> None:
        """Make this the round that counts: relay it, and take part if drawn.

        `teller` None: it is this node's own.
        """
        before = self._round
        here = RoundState(
            one,
            signed,
            signed.id,
            turn.now,
            {} if teller is None else {teller: None},
            heard=turn.now,
            moved=turn.now,
        )
        here.answered = not self._context.active  # without peers no answer will come
        # An aggregator sends its first heartbeat after the trainers' reports, which takes a round
        # trip over several links
        slow = usual_trip_s(self._context.active.values()) / SWIFT_S
        here.slow = min(max(1.0, slow), self._limits.answer_s_max / self._limits.answer_s)
        here.answers_until = turn.now + self._limits.answer_s * here.slow * (not here.answered)
        self._round = here
        self._follower.followed(one, before, turn.now, told=teller is not None)
        for peer in self._context.active:
            if peer != teller:
                self._routes.say(peer, signed, turn)
        if before is not None and before.round.base != one.base:
            needed = {one.base, *(other.offer.digest for other in self._own.merging)}
            self._relay.drop(lambda offer: offer.digest not in needed, turn)
        if self._own.trained and self._own.base == one.base:  # trained in an earlier attempt
            here.ready_at = turn.now
        here.mine = teller is None
        if here.mine:
            here.beat_at = turn.now + self._limits.beat_s
        self._join(here, turn)
        self._work(turn)

    def _join(self, here: RoundState, turn: Turn) -> None:
        """Take part if this node is drawn, and fetch the round's model if it is needed."""
        able = not self._paused and self._context.server.bulk  # models may be fetched
        one = here.round
        own = self._own
        here.trains = here.mine or (
            able and not self._is_held and place(self._me, one.base) < one.share
        )
        missed = (one.number - (own.origin.last if own.origin else 0)) % NUMBERS
        here.looks = here.trains or (
            able and (self._is_held or missed >= self._settings.rest_rounds)
        )
        if here.trains:
            here.expects(turn.now, self._limits)
            self._routes.say(here.parent, Joining(here.id, self._me), turn)
            # Trained in an earlier attempt.
            if own.offered is not None and own.trained and own.base == one.base:
                self._relay.offer(here.parent, own.offered, turn)
        if here.looks:
            here.again_at = turn.now + self._limits.again_s
            self._routes.seek(here, one.base, None, turn)

    def _train(self, here: RoundState, turn: Turn) -> bool:
        """Take the next step: adopt, train, or offer.

        Return True when this node has trained and no step is left.
        """
        own = self._own
        if own.base != here.round.base and here.looks:
            found = self._relay.here(here.round.base)
            if found is None or not own.adopt(found, here.round, turn):
                return False
        if not here.trains or (self._is_held and not own.trained):
            return False
        if not own.trained:
            own.train(self._settings.local_steps, turn)
            return False
        # An aggregator offers its model only after the merge.
        if not here.mine and own.offered is None:
            self._relay.offer(here.parent, own.publish(turn), turn)
        return True

    def _work(self, turn: Turn) -> None:
        """Start the next job of the training process, if none is running."""
        here = self._round
        own = self._own
        if own.job is not None or self._paused or (here is None and self._is_held):
            return
        if here is None:
            own.offered = own.offered or own.publish(turn)
        elif self._aggregator.wants_own and not self._is_held:
            self._aggregator.begin_from_own(here, turn)
        elif self._train(here, turn) and here.mine:
            self._aggregator.aggregate(here, turn)

    def _on_here(self, one: Passing, turn: Turn) -> None:
        """Offer a complete model to the peers that need it."""
        here = self._round
        if here is None:
            return
        for peer in here.seekers.pop(one.offer.digest, {}):
            self._relay.offer(peer, one, turn)
        if one.offer.digest == here.round.base:
            here.fetch_s = turn.now - here.began
        if self._routes.is_trained(one.offer, here):
            self._routes.pass_up(one, here, turn)
        self._work(turn)
        if self._round is not None:
            self._aggregator.begin_next(self._round, turn)

    # --- driver events ----------------------------------------------------------------------------

    def on_event(self, event: Event, turn: Turn) -> None:
        """Handle a finished job of the training process, or a user's pause."""
        here = self._round
        own = self._own
        match event:
            case Trained():
                own.on_trained(event, turn)
                if here is not None:
                    here.ready_at = turn.now
            case Merged():
                aggregates = own.adopting is None
                inputs = own.on_merged(event, turn)
                if aggregates and here is not None and here.mine and here.round.base == own.base:
                    self._aggregator.on_merged(here, inputs, turn)
            case BulkAllowed():
                self._relay.pull(turn)
            case PauseModels(paused):
                self._paused = paused
                if not paused and here is not None:  # the round was announced during the pause
                    self._join(here, turn)
        self._work(turn)

    # --- time -------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """Return when `tick` has something to do at the earliest (seconds)."""
        here = self._round
        if self._paused or (here is None and self._is_held):
            return math.inf
        # Publish the own model at once, lest others have to fetch the initial model, which all
        # share.
        if here is None:
            return self._aggregator.alone_at if self._own.offered else self._context.now
        return min(
            math.inf if self._is_held else self._follower.silent_at(here),
            here.turn_at,
            here.again_at,
            here.way_at,
            self._follower.early_at(here),
            self._aggregator.acts_at(here),
        )

    def tick(self, turn: Turn) -> None:
        """Send a due heartbeat, continue without late trainers, or take over from a dead
        aggregator.
        """
        here = self._round
        if self._paused or (here is None and self._is_held):
            return
        if here is None:
            if turn.now >= self._aggregator.alone_at:
                self._aggregator.begin_first(turn)
            self._work(turn)
            return
        if self._follower.follow_early(here, turn):
            return
        if turn.now >= here.again_at:
            here.again_at = turn.now + self._limits.again_s
            self._routes.attach(here, turn)
        if turn.now >= here.way_at:
            self._routes.look_for_another(here, turn)
        if self._aggregator.tick(here, turn):
            return
        if turn.now >= here.turn_at:
            here.turn_at = math.inf
            here.our_turn = True
            self._aggregator.begin_next(here, turn)
            return
        if turn.now >= self._follower.silent_at(here) and not self._is_held:
            self._aggregator.take_over(here, turn)
        self._work(turn)
        # The round is over, and no other node could begin the next.
        if self._round is here and turn.now >= here.turn_at:
            self.tick(turn)

    # --- peers ------------------------------------------------------------------------------------

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        """Handle a peer's message. Raise RemoteError for one that no honest node sends."""
        here = self._round
        match message:
            case SignedRound():
                self._follower.on_round(here, link, message, turn)
            case Joining() if here is not None:
                self._routes.joined(here, link, message, turn)
            case SignedStanding() if here is not None:
                self._follower.on_standing(here, link, message, turn, paused=self._paused)
                self._aggregator.begin_next(here, turn)
            case Seek(digest):
                if here is not None and digest in (
                    here.round.base,
                    here.model,
                    *(one.digest for one in here.inputs),
                ):
                    self._routes.seek(here, digest, link.peer, turn)
            case SignedOffer(offer) if offer.author == self._me:
                go_above(self._context, link, message, turn)
            case SignedOffer() | ForwardedOffer():
                if here is not None:
                    self._routes.offered(here, link, message, turn)
                if isinstance(message, SignedOffer):
                    self._own.merged.hand_back(link, message.offer, turn)

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Announce the present round: the peer may have slept, or come from another part of the
        swarm.
        """
        if self._round is not None:
            self._routes.say(link.peer, self._round.signed, turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Replace the peer on the route to the aggregator, if it was there."""
        self._relay.peer_lost(peer, turn)
        here = self._round
        if here is None:
            return
        here.below.pop(peer, None)
        if peer in here.tellers:
            parent = here.parent
            del here.tellers[peer]
            here.tellers = dict.fromkeys(sorted(here.tellers, key=here.below.__contains__))
            if parent == peer and here.tellers:
                self._routes.attach(here, turn)
            elif parent == peer and here.way_at < math.inf:
                self._routes.look_for_another(here, turn)

    def peer_at_fault(self, peer: PeerId, turn: Turn) -> None:
        """Fetch other models: the peer may have been a source."""
        self._relay.pull(turn)

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        """Stop merging and relaying the peer's models, and following its rounds."""
        self._relay.drop(lambda offer: offer.author == peer, turn)
        self._own.harm.pop(peer, None)
        if self._round is not None and self._round.round.aggregator == peer:
            self._round.heard = self._round.moved = -math.inf

    # --- looking in -------------------------------------------------------------------------------

    def save(self, state: SavedState, now: float) -> SavedState:
        """Add the versions that were merged to `state`."""
        return replace(state, merged=self._own.merged.saved)

    def status(self) -> GossipStatus:
        """Return phase, counts, and the part in the present round."""
        here = self._round
        own = self._own
        phase = (
            Phase.RESTING
            if own.job is None or (own.job is Phase.TRAINING and self._paused)
            else own.job
        )
        if phase is Phase.TRAINING:
            activity = "training"
        elif self._paused or here is None or not here.trains:
            activity = "resting"  # not drawn, relaying models; or paused
        elif here.mine and own.trained:
            activity = "aggregating"
        else:  # it waits for the model to train, or its part in the round is done
            activity = "fetching" if own.base != here.round.base else "trained"
        part = Participation(
            activity,
            0 if here is None else here.round.number,
            own.rounds,
            self._aggregator.aggregated,
        )
        return GossipStatus(
            phase,
            own.merges,
            own.merges_refused,
            harmful=own.harm.harmful,
            paused=self._paused,
            participation=part,
        )
