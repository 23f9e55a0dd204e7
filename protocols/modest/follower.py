"""Follow rounds: take announcements and heartbeats, decide which round counts, and train in it.

Owns a later round that was announced too early. Must never follow a round that its aggregator
didn't sign.

**Routes** between the trainers of a MoDeST round and its aggregator, along the links on which the
round was announced.

Owns the messages on these routes, for this node and for the nodes behind it: trainers, needed
models, and trained models. Must never decide when a round begins or ends: that is `follower`'s and
`aggregator`'s.

**Waiting times:** until a node replaces an aggregator, leaves a round, or follows a failed
aggregator again.

Owns these times, in seconds of the driver's clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.modest.models import OwnModel, Passing
from p2pnode.protocols.modest.rounds import (
    ALL,
    CONTEXT,
    NUMBERS,
    OVERDUE,
    PATIENCE,
    ROUND,
    STANDING,
    Joining,
    ModestSettings,
    Round,
    RoundState,
    Seek,
    SignedRound,
    SignedStanding,
    is_later,
    outranks,
    place,
    successors,
)
from p2pnode.protocols.wire.codec import PENALTY_SIGNATURE
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember
from p2pnode.protocols.wire.merkle import DIGEST_BYTES, Digest
from p2pnode.protocols.wire.messages import ForwardedOffer, Message, Offer, SignedOffer


class Routes:
    """Messages of one node on these routes."""

    def __init__(self, context: ModeContext, settings: ModestSettings, own: OwnModel) -> None:
        self._context = context
        self._settings = settings
        self._limits = context.limits
        self._relay = own.relay
        self._own = own
        self._me = context.identity.peer

    def seek(self, here: RoundState, digest: Digest, seeker: PeerId | None, turn: Turn) -> None:
        """Get a model of this round for a peer, or for this node (`seeker` None)."""
        found = self._relay.here(digest)
        if found is not None:
            self._relay.offer(seeker, found, turn)
            return
        first = digest not in here.seekers
        seekers = here.seekers.setdefault(digest, {})
        if seeker is not None:
            seekers[seeker] = None
        if first:
            self.say(here.parent, Seek(digest), turn)

    def offered(
        self, here: RoundState, link: Link, message: SignedOffer | ForwardedOffer, turn: Turn
    ) -> None:
        """Take an offer if its model is needed here, or on its way to the aggregator."""
        offer = (message.signed if isinstance(message, ForwardedOffer) else message).offer
        if offer.digest in here.seekers or self.is_trained(offer, here):
            self._relay.offered(
                link, message, turn, needed=offer.digest in (here.round.base, here.model)
            )

    def is_trained(self, offer: Offer, here: RoundState) -> bool:
        """Return True if a trainer of the present round made this model for it."""
        older = offer.age <= min(here.round.age, self._limits.age_max - 1)  # no age is higher
        return offer.author in here.trainers and not older and offer.digest != here.round.base

    def inputs(self, here: RoundState) -> list[Passing]:
        """Return the other trainers' models that can be merged in this round, in the order of the
        draw.
        """
        newest = self._own.merged.newest
        found = dict[PeerId, Passing]()
        for one in self._relay.whole:
            author = one.offer.author
            if self.is_trained(one.offer, here) and one.offer.sequence > newest(author):
                # One for each author: a number signed twice would count twice.
                found.setdefault(author, one)
        return sorted(found.values(), key=lambda one: place(one.offer.author, here.round.base))

    def pass_up(self, one: Passing, here: RoundState, turn: Turn) -> None:
        """Offer a trained model to the next peer towards the aggregator."""
        if here.mine:
            count = len(self.inputs(here))
            wanted = self._settings.trainers - 1
            if 2 * count >= min(len(here.trainers), wanted):
                here.half_at = min(here.half_at, turn.now)
            if count >= wanted:
                here.enough_at = min(here.enough_at, turn.now)
        else:
            self._relay.offer(here.parent, one, turn)

    def joined(self, here: RoundState, link: Link, message: Joining, turn: Turn) -> None:
        """Record a trainer that reaches the aggregator through this node, and report it onwards."""
        trainer = message.trainer
        if (
            message.round != here.id
            or trainer == self._me
            or place(trainer, here.round.base) >= here.round.share
        ):
            return
        # It may have missed heartbeats.
        if link.peer not in here.below and here.standing is not None:
            self.say(link.peer, here.standing, turn)
        if here.joined(trainer, link.peer, turn.now, self._limits):
            if here.way_at == math.inf:
                here.expects(turn.now, self._limits)
            self.say(here.parent, message, turn)
            for one in self._relay.whole:  # trained in an earlier attempt
                if one.offer.author == trainer and self.is_trained(one.offer, here):
                    self.pass_up(one, here, turn)

    def attach(self, here: RoundState, turn: Turn) -> None:
        """Repeat all reports to the parent, which may be new: trainers, needed models, trained
        models.
        """
        for trainer in self._trainers(here):
            self.say(here.parent, Joining(here.id, trainer), turn)
        for digest in here.seekers:
            self.say(here.parent, Seek(digest), turn)
        for one in self._relay.whole:
            if one is self._own.offered or self.is_trained(one.offer, here):
                self._relay.offer(here.parent, one, turn)

    def _trainers(self, here: RoundState) -> list[PeerId]:
        return [*((self._me,) if here.trains else ()), *here.trainers]

    def look_for_another(self, here: RoundState, turn: Turn) -> None:
        """Ask the next peer for overdue heartbeats, first those that announced the round.

        One trainer's name is enough: when an aggregator dies, all trainers ask. Peers that get
        heartbeats from this node are asked last.
        """
        here.way_at = math.inf
        for peer in sorted((*here.tellers, *self._context.active), key=here.below.__contains__):
            if peer != here.parent and peer not in here.asked:
                here.asked[peer] = None
                here.way_at = turn.now + self._limits.beat_s * here.slow
                for trainer in self._trainers(here)[:1]:
                    self.say(peer, Joining(here.id, trainer), turn)
                return

    def found(self, here: RoundState, peer: PeerId, turn: Turn) -> None:
        """Record the peer that delivered a new heartbeat first.

        It becomes the parent if heartbeats were missing. So it does if the parent only repeats old
        ones, which may come from this node.
        """
        here.elsewhere = 0 if peer == here.parent else here.elsewhere + 1
        if here.elsewhere and (here.asked or here.elsewhere >= OVERDUE):
            here.elsewhere = 0
            here.tellers = {peer: None} | here.tellers
            self.attach(here, turn)

    def say(self, peer: PeerId | None, message: Message, turn: Turn) -> None:
        """Send a message to a peer, if it is active."""
        if peer is not None and peer in self._context.active:
            turn.send(peer, message)


# A round without a result is restarted after this many times its training time (guess).
STALLED = 10.0
# Times the last round's length: how long its trainers wait for news of the next round (guess).
WATCHED = 2.0
MISSED = 3  # successors in a row that miss their turn, before the last round is restarted (guess)
# Of the time between two rounds: after a late announcement a node follows the next round this much
# sooner.
CATCHES_UP = 0.1
# An aggregator that failed is ignored for this many times the time it cost: a tenth is lost at
# most.
LET_DOWN = 10.0


PENALTY_BAD_ROUND = 40.0  # signed, but impossible
# Successors that fetch the result at once: the aggregator and one successor may fail before the
# next round.
HEIRS = 2
# Rounds; more than a swarm has in years. Without a limit a few lies could wrap the round numbers
# around.
AHEAD_MAX = 1 << 32

# Takes a round that counts from now on. None: this node's own.
Follow = Callable[[Round, SignedRound, PeerId | None, Turn], None]


class Follower:
    """Follower of rounds, with its waiting times.

    `follow` is called with each round that counts.
    """

    def __init__(
        self,
        context: ModeContext,
        settings: ModestSettings,
        own: OwnModel,
        routes: Routes,
        follow: Follow,
    ) -> None:
        self._context = context
        self._settings = settings
        self._limits = context.limits
        self._me = context.identity.peer
        self._own = own
        self._relay = own.relay
        self._routes = routes
        self.follow = follow
        # A later round, and the peer that announced it too early.
        self._early: tuple[Round, SignedRound, PeerId] | None = None
        self._usual_s = 0.0  # time between the last two rounds
        self._watches = False  # this node trained in the round before, and watches the present one
        self._told_at = -math.inf  # when a peer last announced a round with another number
        # When the present round number was first announced; later attempts keep it.
        self._since = -math.inf
        # Aggregators that failed, and until when their rounds are ignored.
        self._let_down: dict[PeerId, float] = {}

    def earliest(self, now: float) -> float:
        """Return when the next round may begin.

        A restarted round keeps the time of its first attempt.
        """
        return max(now, self._since + max(self._settings.cycle_s, self._limits.round_s_min))

    def turn_s(self, here: RoundState) -> float:
        """Return how long a successor has to begin the next round, before the turn of the one after
        it.
        """
        return self._limits.answer_s * here.slow + here.fetch_s

    def silence_s(self, here: RoundState) -> float:
        """Return how long an aggregator may be silent before it counts as dead."""
        return self._limits.silence_s * here.slow

    def silent_at(self, here: RoundState) -> float:
        """Return when this node replaces the aggregator.

        Trainers do so soon, each a little later than the one before it.
        """
        if here.mine:
            return math.inf
        limits = self._limits
        mine = place(self._me, here.round.base)
        stuck_at = self.stuck_at(here)
        if not here.trains:
            return self._watched_until(here) if self._watches else stuck_at
        heard = here.heard
        result = here.model
        # A result is lost if the aggregator died before any node had fetched it
        is_lost = (
            here.comes_first
            and result is not None
            and not (self._relay.here(result) or self._relay.fetches(result))
        )
        if result is not None and not is_lost:
            # Some successors may be away.
            heard = max(heard, here.moved + MISSED * self.turn_s(here))
        silent_at = heard + self.silence_s(here) + limits.answer_s * mine / here.round.share
        if here.ready_at < math.inf and here.model is None:  # heartbeats, but no result
            silent_at = min(
                silent_at, here.ready_at + STALLED * (limits.answer_s + here.ready_at - here.began)
            )
        elif self._own.job is None and not self._relay.fetches(here.model or here.round.base):
            silent_at = min(silent_at, stuck_at)
        return silent_at

    def _watched_until(self, here: RoundState) -> float:
        """Return when resting trainers of the last round replace the aggregator: perhaps no member
        was drawn, and it is dead.

        Nodes that have the model come first. If the round goes on after all, its trainers stay with
        it.
        """
        later = (
            0.0 if self._relay.here(here.round.base) else 1 + place(self._me, here.round.base) / ALL
        )
        return here.moved + self.silence_s(here) + (WATCHED + later) * self._pace_s

    def stuck_at(self, here: RoundState) -> float:
        """Return when to give up a round without progress, even if heartbeats arrive."""
        mine = place(self._me, here.round.base)
        return here.moved + (1 + mine / ALL) * max(
            self._limits.rest_silence_s, PATIENCE * self._pace_s
        )

    @property
    def _pace_s(self) -> float:
        """Return how long a round takes, as far as this node knows."""
        return max(self._usual_s, self._settings.cycle_s)

    def stays_until(self, here: RoundState, one: Round) -> float:
        """Return when this node may leave its round for `one`: after the minimum time, and not
        while its own makes progress.
        """
        alone = here.mine and not here.trainers
        another = one.number != here.round.number
        since = self._told_at if alone else self._since
        least_s = max((1 - CATCHES_UP) * self._settings.cycle_s, self._limits.round_s_min)
        until = since + least_s if another else -math.inf
        takes_part = bool(here.trainers) or (here.trains and not alone)
        widened = (
            not another and one.aggregator == here.round.aggregator and one.share > here.round.share
        )
        if here.model is None and takes_part and not widened:
            lives_until = (
                self.stuck_at(here)
                if here.mine
                else min(here.heard + self.silence_s(here), self.silent_at(here))
            )
            until = max(until, lives_until)
        return until

    def followed(self, one: Round, before: RoundState | None, now: float, *, told: bool) -> None:
        """Record that round `one` has replaced `before`. `told`: a peer announced it."""
        another = before is None or before.round.number != one.number
        if another:
            self._since = now
            if told:
                self._told_at = now
        if before is None or before.round.base != one.base:
            self._watches = before is not None and before.trains and before.model == one.base
        if before is None:
            return
        if another:
            self._usual_s = now - before.began
        if (
            before.trains
            and not before.mine
            and before.model is None
            and now >= before.heard + self.silence_s(before)
        ):
            until = now + max(self._limits.rest_silence_s, LET_DOWN * (now - before.began))
            remember(self._let_down, before.round.aggregator, until, self._limits.trainers_max)

    # --- announcements and heartbeats -------------------------------------------------------------

    def on_round(
        self, here: RoundState | None, link: Link, signed: SignedRound, turn: Turn
    ) -> None:
        """Handle a round announced by a peer.

        Raise RemoteError when its aggregator didn't sign it, or it is impossible.
        """
        if here is not None and signed.body == here.signed.body:
            was_cut_off = here.parent is None
            here.tellers[link.peer] = None
            if was_cut_off:
                self._routes.attach(here, turn)
            return
        one = ROUND.unpack(signed.body, self._limits)
        if one.aggregator not in self._context.members or self._own.shuns(one.aggregator, one.base):
            return
        if turn.now < self._let_down.get(one.aggregator, -math.inf):
            return  # it recently fell silent in a round of this node, perhaps on purpose
        if here is not None and not outranks(one, here.round):
            if is_later(here.round.number, one.number):
                self._routes.say(link.peer, here.signed, turn)  # the peer missed rounds
            return
        if here is not None and (one.number - here.round.number) % NUMBERS > AHEAD_MAX:
            return
        if not 0 < one.size <= self._context.model_bytes_max or one.age > self._limits.age_max:
            raise RemoteError("round from a model that can't be", PENALTY_BAD_ROUND)
        self._check(signed, one.aggregator)
        if here is not None and turn.now < self.stays_until(here, one):
            if self._early is None or outranks(one, self._early[0]):
                self._early = one, signed, link.peer
        else:
            self.follow(one, signed, link.peer, turn)

    def _check(self, signed: SignedRound | SignedStanding, aggregator: PeerId) -> None:
        """Raise RemoteError unless `aggregator` signed this body for this swarm and schema."""
        if not self._context.identity.verify(
            aggregator, CONTEXT + self._context.scope, signed.body, signed.signature
        ):
            raise RemoteError("a round with a wrong signature", PENALTY_SIGNATURE)

    def early_at(self, here: RoundState) -> float:
        """Return when to follow the round that was announced too early (seconds).

        Infinite: none counts.
        """
        if self._early is None or not outranks(self._early[0], here.round):
            return math.inf
        return self.stays_until(here, self._early[0])

    def follow_early(self, here: RoundState, turn: Turn) -> bool:
        """Follow the round that was announced too early, if it is time. Return True if so."""
        if self._early is None or turn.now < self.early_at(here):
            return False
        (one, signed, teller) = self._early
        self._early = None
        self.follow(one, signed, teller, turn)
        return True

    def on_standing(
        self, here: RoundState, link: Link, signed: SignedStanding, turn: Turn, *, paused: bool
    ) -> None:
        """Handle a heartbeat, which may name a result.

        Raise RemoteError when the aggregator didn't sign it.
        """
        standing = STANDING.unpack(signed.body, self._limits)
        if here.mine or standing.round != here.id or standing.beat <= here.beat:
            return
        self._check(signed, here.round.aggregator)
        self._routes.found(here, link.peer, turn)
        here.beat = standing.beat
        here.heard = turn.now
        if here.model is None:
            here.standing = signed
        here.expects(turn.now, self._limits)
        for peer in here.below:
            if peer != link.peer:
                self._routes.say(peer, signed, turn)
        if here.model is None and len(standing.model) == DIGEST_BYTES:
            here.model = Digest(standing.model)
            here.share = max(1, standing.share)
            here.inputs = standing.inputs
            here.moved = self.earliest(turn.now)
            order = successors(here.model, standing.inputs)
            me = self._me
            if me in order and not paused:
                here.turn_at = self.earliest(turn.now) + order.index(me) * self.turn_s(here)
                here.comes_first = me == order[0]
                if me in order[:HEIRS]:
                    # So that it is stored when the next round may begin.
                    self._routes.seek(here, here.model, None, turn)
