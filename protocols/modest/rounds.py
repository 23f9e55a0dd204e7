"""Rounds of MoDeST: their settings, their messages, and the state of one round at one node.

**Messages.** Models themselves are offered as in gossip learning (`SignedOffer`, `ForwardedOffer`).

A round is announced to every member, about 250 bytes on each link. All other messages follow the
links of that announcement: trainers report up to the aggregator, and the aggregator's heartbeats go
down to them.

**State.** Owns the peers that announced a round, the members that take part through this node, and
deadlines; other modules act on them. Times are seconds of the driver's clock.

An aggregator doesn't wait for the slowest trainer. Trainers report at once. Once enough models are
there, the members first in the draw get a moment more: else the fastest would always train, and the
data of the others would never count. Without enough models, once half are there, the others have as
long again as that half took.

Members are drawn by a hash of their key and the model that a round begins from, so no key can be
made to be drawn. A round names a share of all places instead of members. Each node looks at its own
place, and needs no list of the others.

Source: de Vos et al., MoDeST (members sorted by a hash of key and round); cryptographic sortition
(Gilad et al. 2017, Algorand).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Set
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Annotated, ClassVar

from p2pnode.protocols.wire.fields import UINT_MAX, Cap, RecordDecoder, exactly, pack
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Message, Signature, message


@dataclass(frozen=True, slots=True)
class ModestSettings:
    """Number of trainers in a round, and the length of their training."""

    mode: ClassVar[str] = "modest"

    trainers: int = 10  # in a round, including the aggregator (paper: s = 10)
    local_steps: int = 20  # optimizer steps of each trainer (paper: 5; as in gossip learning)
    # Minimum time between the starts of two rounds; 0: `Limits.round_s_min` applies.
    cycle_s: float = 0.0
    # A node that wasn't drawn for this many rounds fetches the newest model, to have a good one
    # (guess).
    rest_rounds: int = 20

    def __post_init__(self) -> None:
        if self.trainers < 2:
            raise ValueError(
                "trainers must be at least 2: one alone would learn from its own data for ever"
            )
        if min(self.local_steps, self.rest_rounds) < 1 or self.cycle_s < 0:
            raise ValueError("local_steps and rest_rounds must be at least 1, cycle_s not negative")


CONTEXT = b"p2pnode/1 round\x00"
ALL = 1 << 32  # places in the order of members: this share calls all of them
BRANCHES_MAX = 8
BRANCH_BYTES = 4
ROUND_BYTES = 16
ATTEMPTS_MAX = 1 << 20
ROUND_BODY_BYTES_MAX = 256
STANDING_BODY_BYTES_MAX = 8192


@dataclass(frozen=True, slots=True)
class Branch:
    """Run of consecutive rounds, up to round `last`.

    A node that replaces a dead aggregator begins a new branch.
    """

    tag: Annotated[bytes, exactly(BRANCH_BYTES)]
    last: int


@dataclass(frozen=True, slots=True)
class Round:
    """Call of `aggregator` to train model `base`, which has `size` bytes and this `age`.

    Members with a place below `share` (of `ALL`) train. `attempt`: how often this round was
    restarted. `branches`: the latest branches in the history of `base`, this round's own last.
    """

    aggregator: PeerId
    number: int
    attempt: Annotated[int, Cap(ATTEMPTS_MAX)]
    share: Annotated[int, Cap(ALL, least=1)]
    base: Digest
    size: int
    age: int
    branches: Annotated[tuple[Branch, ...], Cap(BRANCHES_MAX, least=1)]


@dataclass(frozen=True, slots=True)
class Contribution:
    """Model that went into an aggregated model."""

    author: PeerId
    digest: Digest


@dataclass(frozen=True, slots=True)
class Standing:
    """State of a round. `beat` counts its aggregator's heartbeats.

    After the merge `model` is the digest of the result, made of `inputs` and the aggregator's own
    model. `share`: for the next round.
    """

    round: Annotated[bytes, exactly(ROUND_BYTES)]
    beat: int
    model: Annotated[bytes, Cap(32)]
    share: Annotated[int, Cap(ALL)]
    inputs: Annotated[tuple[Contribution, ...], Cap(lambda limits: limits.trainers_max)]


# decoders of signed bodies
ROUND = RecordDecoder(Round)
STANDING = RecordDecoder(Standing)


@message(30)
class SignedRound(Message):
    """`Round` as it travels, signed by its aggregator."""

    body: Annotated[bytes, Cap(ROUND_BODY_BYTES_MAX)]
    signature: Signature = field(repr=False)

    @property
    def id(self) -> bytes:
        """Return the id by which other messages name this round."""
        return sha256(self.body).digest()[:ROUND_BYTES]


@message(31)
class Joining(Message):
    """Report that `trainer` takes part in this round."""

    round: Annotated[bytes, exactly(ROUND_BYTES)]
    trainer: PeerId


@message(32)
class SignedStanding(Message):
    """`Standing` as it travels, signed by the aggregator."""

    body: Annotated[bytes, Cap(STANDING_BODY_BYTES_MAX)]
    signature: Signature = field(repr=False)


@message(33)
class Seek(Message):
    """Request to offer this model as soon as it is stored, and to fetch it if it isn't."""

    digest: Digest


def sign_round(identity: Identity, scope: bytes, one: Round) -> SignedRound:
    """Sign a round of this node, for the swarm and schema that `scope` names."""
    body = pack(one)
    return SignedRound(body, identity.sign(CONTEXT + scope, body))


def sign_standing(identity: Identity, scope: bytes, one: Standing) -> SignedStanding:
    """Sign the state of a round, as `sign_round` does."""
    body = pack(one)
    return SignedStanding(body, identity.sign(CONTEXT + scope, body))


# The number of members drawn varies, and some are away. So more are called than wanted, by this
# part of a draw's standard deviation (guess): a quarter more where ten are wanted.
SPARE = 0.8
FIRST_MEMBERS = 64  # members assumed at first; a round with too few is widened (guess)
NUMBERS = UINT_MAX + 1  # of round numbers
# How far the share moves towards the value that would have been right in the last round (guess).
SMOOTH = 0.5


def place(peer: PeerId, base: Digest) -> int:
    """Return the place of `peer`, below `ALL`, in the round that begins from `base`."""
    return int.from_bytes(sha256(base + peer).digest()[:4])


def is_later(number: int, other: int) -> bool:
    """Return True if round `number` comes after `other`.

    Numbers wrap at `NUMBERS`, so no attacker can use them up (RFC 1982).
    """
    return 0 < (number - other) % NUMBERS < NUMBERS // 2


def outranks(one: Round, other: Round) -> bool:
    """Return True if `one` counts instead of `other`."""
    if one.number != other.number:
        return is_later(one.number, other.number)
    return _rank(one) > _rank(other)


def _rank(one: Round) -> tuple[int, int, bytes]:
    return one.attempt, ALL - place(one.aggregator, one.base), one.base


def successors(model: Digest, inputs: tuple[Contribution, ...]) -> list[PeerId]:
    """Return the next aggregators in their order: the authors of `inputs`.

    Each takes its turn if those before it don't.
    """
    return sorted((one.author for one in inputs), key=lambda author: (place(author, model), author))


def next_share(share: int, joined: int, wanted: int) -> int:
    """Return the share of places expected to call `wanted` members, after `share` called
    `joined`.
    """
    right = (wanted + SPARE * wanted**0.5) / max(1, joined)
    return max(1, min(ALL, int(share * right**SMOOTH)))


def first_share(wanted: int) -> int:
    """Return the share for the first round, when the number of members is unknown."""
    return min(ALL, ALL * wanted // FIRST_MEMBERS)


def grown(branches: tuple[Branch, ...], number: int, tag: bytes | None) -> tuple[Branch, ...]:
    """Return the history of round `number`.

    `tag`: it begins this new branch. None: it continues the last branch.
    """
    if tag is None:
        return *branches[:-1], Branch(branches[-1].tag, number)
    return *branches[1 - BRANCHES_MAX :], Branch(tag, number)


def contains(branches: tuple[Branch, ...], origin: Branch | None) -> bool:
    """Return True if a model with this history includes what was learned up to `origin`."""
    return origin is not None and any(
        one.tag == origin.tag and not is_later(origin.last, one.last) for one in branches
    )


# Missing heartbeats after which another peer is asked for them, before the aggregator counts as
# dead.
OVERDUE = 2
# Times as long as the aggregator that others may take, while fewer than half of the models are
# there (guess).
PATIENCE = 3.0


@dataclass(slots=True)
class RoundState:
    """State of one round, since `began`.

    `tellers`: peers that announced it, the one on the route to the aggregator first.
    """

    round: Round
    signed: SignedRound
    id: bytes
    began: float
    tellers: dict[PeerId, None]
    mine: bool = False  # this node aggregates
    trains: bool = False  # this node is drawn, or aggregates
    looks: bool = False  # this node needs the model that the round begins from
    # Members that take part, and the peer that reported each first.
    trainers: dict[PeerId, PeerId] = field(default_factory=dict)
    below: dict[PeerId, None] = field(default_factory=dict)  # peers on the routes to trainers
    # Peers that wait for each model.
    seekers: dict[Digest, dict[PeerId, None]] = field(default_factory=dict)
    slow: float = 1.0  # factor on waiting times, for slow links
    heard: float = 0.0  # the aggregator's last heartbeat
    moved: float = 0.0  # last progress: heartbeats alone don't keep a round alive
    beat: int = 0  # number of the last heartbeat
    model: Digest | None = None  # the result
    share: int = 0  # for the next round
    inputs: tuple[Contribution, ...] = ()  # of the result
    turn_at: float = math.inf  # when this node's turn to begin the next round comes
    our_turn: bool = False
    comes_first: bool = False  # this node is the first successor
    again_at: float = math.inf  # when to repeat all reports to the parent
    # When heartbeats are overdue: the route may be broken, and not the aggregator.
    way_at: float = math.inf
    # Peers asked for another route since the last heartbeat.
    asked: dict[PeerId, None] = field(default_factory=dict)
    elsewhere: int = 0  # heartbeats in a row that came first from a peer other than the parent
    # The newest; or the one with the result, since later ones don't name its inputs.
    standing: SignedStanding | None = None
    fetch_s: float = 0.0  # time taken to fetch the model that the round begins from
    # For the aggregator only:
    beat_at: float = math.inf
    answers_until: float = 0.0
    answered: bool = False  # `answers_until` has passed
    ready_at: float = math.inf  # when its own model was trained
    half_at: float = math.inf  # when half of the others' models were there
    enough_at: float = math.inf  # when as many as are wanted were there

    @property
    def parent(self) -> PeerId | None:
        """Return the peer on the route to the aggregator, if there is one."""
        return None if self.mine else next(iter(self.tellers), None)

    def expects(self, now: float, limits: Limits) -> None:
        """Expect heartbeats from now on."""
        self.way_at = math.inf if self.mine else now + OVERDUE * limits.beat_s * self.slow
        self.asked.clear()

    def wait_again(self, now: float) -> None:
        """Restart the waiting times after a new request."""
        self.heard = self.moved = now
        if self.ready_at < math.inf:
            self.ready_at = now

    def joined(self, trainer: PeerId, through: PeerId, now: float, limits: Limits) -> bool:
        """Add `trainer`, reported by the peer `through`.

        Return False when it is known, or there are too many.

        Invented names cost an attacker nothing. So a name can't replace another trainer's route,
        and when there are too many, the peer that reported most of them loses one.
        """
        self.below[through] = None
        if trainer in self.trainers:
            return False
        if len(self.trainers) >= limits.trainers_max:
            told = Counter(self.trainers.values())
            busiest = max(told, key=lambda peer: (told[peer], peer))
            if told[busiest] <= told[through] + 1:
                return False
            del self.trainers[
                next(one for one in reversed(self.trainers) if self.trainers[one] == busiest)
            ]
        self.trainers[trainer] = through
        took_s = min(now - self.began, limits.answer_s_max / 2)
        # On slow links the other trainers need longer too.
        self.answers_until = max(self.answers_until, self.began + 2 * took_s)
        return True

    def waits_until(self, authors: Set[PeerId], wanted: int, limits: Limits) -> float:
        """Return when to merge the models of these `authors`, if as many as `wanted` are preferred
        (seconds).
        """
        if self.ready_at == math.inf:
            return self.ready_at
        if len(authors) >= wanted:
            drawn = sorted(self.trainers, key=lambda trainer: place(trainer, self.round.base))[
                :wanted
            ]
            return (
                self.ready_at
                if authors >= {*drawn}
                else max(self.ready_at, self.enough_at + limits.answer_s)
            )
        if len(authors) >= len(self.trainers):
            return max(self.ready_at, self.answers_until)
        slowest = self.half_at if self.half_at < math.inf else self.ready_at
        times = 1.0 if self.half_at < math.inf else PATIENCE
        return max(
            self.ready_at,
            self.answers_until,
            slowest + max(limits.answer_s, times * (slowest - self.began)),
        )
