"""MoDeST against members who lie, and bad luck: rounds go on, whatever one of them signs."""

from __future__ import annotations

import itertools
import random

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.modest.mode import ModestMode
from p2pnode.protocols.modest.rounds import (
    ALL,
    ATTEMPTS_MAX,
    NUMBERS,
    OVERDUE,
    ROUND,
    STANDING,
    Branch,
    Contribution,
    Joining,
    ModestSettings,
    Round,
    RoundState,
    Seek,
    SignedRound,
    SignedStanding,
    Standing,
    is_later,
    place,
    sign_round,
    sign_standing,
)
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Message, Ping, Pong
from tests.support.core import SCOPE, SIZE, Bench, address, digest_of, identity, make_core, offer_of
from tests.support.core_tables import check_tables
from tests.support.ledger_swarm import LedgerSwarm

ATTACKER = 1
FRIEND = 2
ME = identity(0).peer


def told(author: int = ATTACKER, **fields: object) -> SignedRound:
    """A round of the attacker, or of another one."""
    usual = {
        "number": 5,
        "attempt": 0,
        "share": ALL,
        "base": digest_of("base"),
        "size": SIZE,
        "age": 10,
        "branches": (Branch(b"abcd", 5),),
    }
    return sign_round(identity(author), SCOPE, Round(identity(author).peer, **(usual | fields)))  # type: ignore[arg-type]


class Driven(Bench):
    """A node with two peers, whose trainer answers at once.

    `bears`: whether its data bear merges.
    """

    bears = True

    def __init__(self, cycle_s: float = 0.0, trainers: int = 4) -> None:
        super().__init__(modes=(ModestSettings(trainers=trainers, cycle_s=cycle_s),))
        self.answers(self.tick())
        self.befriend(ATTACKER, FRIEND)

    @property
    def here(self) -> RoundState | None:
        mode = self.core.mode(ModestMode)
        assert mode is not None
        return mode._round

    def answers(self, effects: list[fx.Effect]) -> None:
        """What the trainer and the peers answer to these."""
        for effect in effects:
            match effect:
                case fx.Train(steps):
                    self.answers(
                        self.do(
                            ev.Trained(digest_of(("trained", self.now)), SIZE, steps, 1.0),
                            after=0.1,
                        )
                    )
                case fx.Merge(_, inputs):
                    used = tuple(one.digest for one in inputs)
                    self.answers(
                        self.do(
                            ev.Merged(
                                digest_of(("merged", self.now)),
                                SIZE,
                                self.bears,
                                used if self.bears else (),
                                harmful=used,
                            )
                        )
                    )
        for number in (ATTACKER, FRIEND):
            for one in self.said(number, effects):
                if isinstance(one, Ping):
                    self.answers(self.say(number, Pong(one.token)))

    def live(self, seconds: float, standing: Standing | None = None) -> list[Round]:
        """Time passes, while the attacker gives signs of life.

        Returns the rounds that this node has begun.
        """
        end = self.now + seconds
        seen = len(self.all)
        while self.now < end:
            self.answers(self.tick(0.25))
            if standing is not None:
                alive = Standing(
                    standing.round,
                    int(self.now * 100),
                    standing.model,
                    standing.share,
                    standing.inputs,
                )
                self.answers(self.say(ATTACKER, sign_standing(identity(ATTACKER), SCOPE, alive)))
        signed = [one for one in self.said(FRIEND, self.all[seen:]) if isinstance(one, SignedRound)]
        return [
            one
            for one in (ROUND.unpack(one.body, LAPTOP) for one in signed)
            if one.aggregator == ME
        ]

    def contribute(self, *names: str, age: int) -> list[fx.Merge]:
        """The friend takes part in this node's next round with these models, all of one number.

        Returns what is merged.
        """
        while self.here is None or not self.here.mine or self.here.model is not None:
            self.answers(self.tick(0.05))
        self.say(FRIEND, Joining(self.here.id, identity(FRIEND).peer))
        for name in names:
            self.offer(FRIEND, offer_of(FRIEND, 7, name, age=age))
            self.answers(self.chunk(FRIEND, name))
        seen = len(self.all)
        self.live(5)
        return self.of(fx.Merge, self.all[seen:])


@pytest.mark.parametrize(
    "fields",
    [
        {"attempt": ATTEMPTS_MAX},
        {"number": NUMBERS - 1},
        {"number": NUMBERS - 1, "attempt": ATTEMPTS_MAX},
    ],
)
def test_no_round_is_the_last(fields: dict[str, int]) -> None:
    """What this node says next is still a round that others can read, and that counts for more."""
    bench = Driven()
    bench.say(ATTACKER, told(**fields))
    begun = bench.live(10)
    assert begun
    assert is_later(begun[-1].number, fields.get("number", 5))


def test_no_member_begins_rounds_faster_than_people_want() -> None:
    """It claims a later one ten times a second, where a round is to take ten seconds."""
    bench = Driven(cycle_s=10.0)
    bench.say(ATTACKER, told())
    followed = set[int]()
    began = bench.now
    for number in range(6, 306):
        bench.answers(bench.say(ATTACKER, told(number=number), after=0.1))
        bench.answers(bench.tick())
        assert bench.here is not None
        followed.add(bench.here.round.number)
    assert 2 <= len(followed) <= 2 + (bench.now - began) / 10


def test_no_member_moves_rounds_half_round_the_circle() -> None:
    """After two such steps nobody would know which round is the later one."""
    bench = Driven()
    bench.say(ATTACKER, told())
    bench.say(ATTACKER, told(number=NUMBERS // 2), after=5)
    assert bench.here is not None
    assert bench.here.round.number == 5


@pytest.mark.long
@pytest.mark.parametrize("ahead", [1, 1000])
def test_who_begins_rounds_without_end_does_not_end_those_of_others(ahead: int) -> None:
    """Five times a second it claims to be ahead, with a model that nobody has."""
    attacker = 7
    modes = (ModestSettings(trainers=3),)
    swarm = LedgerSwarm({number: make_core(number, modes=modes) for number in range(8)}, train=True)
    swarm.join()
    swarm.run(5)
    swarm.trace = []
    for step in range(100):
        mode = swarm.cores[0].mode(ModestMode)
        assert mode is not None
        assert mode._round is not None
        number = mode._round.round.number + ahead
        signed = told(
            attacker,
            number=number,
            base=digest_of(("claim", step)),
            branches=(Branch(b"abcd", number),),
        )
        for other in range(7):
            if any(
                peer.peer == identity(attacker).peer and peer.active
                for peer in swarm.cores[other].status(swarm.now).peers
            ):
                swarm.at(swarm.now, other, ev.Frame(identity(attacker).peer, encode(signed)))
        swarm.run(0.2)
    merges = [
        effect
        for _, number, effect in swarm.trace
        if number != attacker and isinstance(effect, fx.Merge)
    ]
    aggregates = [merge for merge in merges if merge.own_weight >= 1]
    assert len(aggregates) >= 5, "in 20 s; without it about 15"


def test_who_began_alone_follows_however_far_others_are() -> None:
    bench = Driven()
    assert bench.live(5)
    bench.say(ATTACKER, told(number=1 << 31))
    assert bench.here is not None
    assert bench.here.round.number == 1 << 31
    assert bench.score(ATTACKER) == 0


@pytest.mark.parametrize(
    ("model", "author"),
    [(b"", ATTACKER), (digest_of("none"), 0), (digest_of("none"), FRIEND)],
    ids=["base", "result", "of others"],
)
def test_signs_of_life_alone_keep_no_round_up(model: bytes, author: int) -> None:
    """Nobody has the model that the round begins from, or its result."""
    bench = Driven()
    signed = told()
    bench.say(ATTACKER, signed)
    inputs = (Contribution(identity(author).peer, digest_of("some")),)
    assert bench.live(4 * LAPTOP.rest_silence_s, Standing(signed.id, 0, model, ALL, inputs))


def test_who_misses_signs_of_life_asks_another_neighbor_before_it_takes_over() -> None:
    """Whoever was on the way to the aggregator may be gone, and the aggregator live."""
    bench = Driven()
    signed = told()
    for neighbor in (ATTACKER, FRIEND):
        bench.say(neighbor, signed)
    assert not [one for one in bench.said(FRIEND, bench.all) if isinstance(one, Joining)]
    for beat in range(1, 5):
        begun = bench.live(OVERDUE * LAPTOP.beat_s + 0.25)
        assert not begun, "it hears of the aggregator in time"
        bench.say(
            FRIEND,
            sign_standing(identity(ATTACKER), SCOPE, Standing(signed.id, beat, b"", ALL, ())),
        )
    assert Joining(signed.id, ME) in bench.said(FRIEND, bench.all)
    assert Seek(digest_of("base")) in bench.said(FRIEND, bench.all), "models take the new way, too"
    assert bench.live(2 * LAPTOP.silence_s), "nobody hears anything any more"


def test_who_comes_late_is_told_at_once_how_a_round_stands() -> None:
    """It had no sign of life for a while."""
    bench = Driven()
    signed = told()
    bench.say(ATTACKER, signed)
    alive = sign_standing(identity(ATTACKER), SCOPE, Standing(signed.id, 1, b"", ALL, ()))
    bench.say(ATTACKER, alive)
    assert alive not in bench.said(FRIEND, bench.all)
    bench.say(FRIEND, Joining(signed.id, identity(FRIEND).peer))
    assert alive in bench.said(FRIEND, bench.all)


def test_who_comes_late_is_told_what_went_into_a_result() -> None:
    """Else it doesn't know that it is its turn to begin the next round.

    Later signs of life don't say so again.
    """
    bench = Driven(cycle_s=30.0)
    assert bench.contribute("one", age=1000)
    assert bench.here is not None
    assert bench.here.model is not None
    bench.live(1)
    bench.befriend(3)
    bench.say(3, Joining(bench.here.id, identity(FRIEND).peer))
    (told_it,) = (
        STANDING.unpack(one.body, LAPTOP)
        for one in bench.said(3)
        if isinstance(one, SignedStanding)
    )
    assert told_it.model == bench.here.model
    assert [one.digest for one in told_it.inputs] == [digest_of("one")]


def test_who_answers_through_this_node_is_the_last_to_be_asked_for_another_way() -> None:
    """It hears of the aggregator from here."""
    bench = Driven()
    signed = told()
    bench.befriend(3)
    bench.say(ATTACKER, signed)
    bench.say(FRIEND, Joining(signed.id, identity(FRIEND).peer))
    seen = len(bench.all)
    while not (
        asked := [
            n for n in (FRIEND, 3) if Joining(signed.id, ME) in bench.said(n, bench.all[seen:])
        ]
    ):
        bench.answers(bench.tick(0.1))
    assert asked == [3]


def test_two_nodes_are_not_each_others_way_to_the_aggregator_for_long() -> None:
    """Signs of life come from elsewhere, so neither misses any, and no model ever leaves the
    two.
    """
    bench = Driven()
    signed = told()
    for said in (signed, Joining(signed.id, identity(FRIEND).peer)):
        bench.say(FRIEND, said)
    for beat in range(1, 4):
        alive = Standing(signed.id, beat, b"", ALL, ())
        bench.say(ATTACKER, sign_standing(identity(ATTACKER), SCOPE, alive), after=LAPTOP.beat_s)
    assert Seek(digest_of("base")) in bench.said(ATTACKER, bench.all)


def test_local_data_judge_until_they_refuse_what_several_members_made() -> None:
    """Data of one class know no better than everybody else; but an attacker alone can't have them
    overruled.
    """
    mode = Driven().core.mode(ModestMode)
    assert mode is not None
    own = mode._own
    attacker = identity(ATTACKER).peer
    friend = identity(FRIEND).peer
    for _ in range(10):
        own._doubt_data([attacker], kept=False)
    assert not own._unasked
    own._doubt_data([friend], kept=False)
    first = own._unasked
    assert first
    for _ in range(first):
        own._doubt_data([attacker], kept=True)
    assert not own._unasked, "they are asked again"
    own._doubt_data([friend], kept=False)
    assert own._unasked == 2 * first
    for _ in range(3 * first):
        own._doubt_data([friend], kept=True)
    own._doubt_data([friend], kept=False)
    assert not own._unasked, "and were right for long"


@pytest.mark.parametrize("comes", [True, False])
def test_who_is_drawn_first_counts_and_not_who_is_quicker(comes: bool) -> None:
    """Else the quickest two of a small swarm train for ever.

    But nobody waits long for who said that it takes part.
    """
    bench = Driven(trainers=2)
    while bench.here is None or bench.here.round.share < ALL or bench.here.model is not None:
        bench.answers(bench.tick(0.05))
    here = bench.here
    seen = len(bench.all)
    assert here.mine
    first, quicker = sorted(
        (ATTACKER, FRIEND), key=lambda number: place(identity(number).peer, here.round.base)
    )
    for number in (quicker, first):
        bench.say(number, Joining(here.id, identity(number).peer))
    for number in (quicker, first)[: 1 + comes]:
        bench.offer(number, offer_of(number, 7, f"of {number}", age=1000))
        bench.answers(bench.chunk(number, f"of {number}"))
        bench.answers(bench.tick(0.5))
    bench.live(3)
    merge = bench.of(fx.Merge, bench.all[seen:])[0]
    assert [one.digest for one in merge.inputs] == [digest_of(f"of {first if comes else quicker}")]


def test_who_refuses_what_trainers_made_leaves_the_round_to_them() -> None:
    """Before, it was the first to begin the round again, and nothing but its own model came of
    that.
    """
    bench = Driven(trainers=2)
    bench.bears = False
    while bench.here is None or bench.here.round.share < ALL or bench.here.model is not None:
        bench.answers(bench.tick(0.05))
    bench.say(FRIEND, Joining(bench.here.id, identity(FRIEND).peer))
    assert not bench.live(0.75)
    bench.offer(FRIEND, offer_of(FRIEND, 7, "some", age=1000))
    bench.answers(bench.chunk(FRIEND, "some"))
    assert not bench.here.mine
    assert not bench.live(LAPTOP.silence_s - 0.25)
    assert bench.live(LAPTOP.answer_s + 0.5), "but nobody waits for ever"


def made_up(here: RoundState, count: int, seed: int = 1) -> list[Joining]:
    """So many names that are drawn for this round, which nobody has."""
    names = (
        PeerId(random.Random(f"{seed} {number}").randbytes(32)) for number in itertools.count()
    )
    drawn = (
        Joining(here.id, name) for name in names if place(name, here.round.base) < here.round.share
    )
    return list(itertools.islice(drawn, count))


def test_made_up_names_leave_room_for_who_takes_part_and_do_not_end_the_calls_for_others() -> None:
    """Anybody can say that so many take part that nobody else is called."""
    bench = Driven()
    while bench.here is None or bench.here.round.share < ALL or bench.here.model is not None:
        bench.answers(bench.tick(0.05))
    for joining in made_up(bench.here, 2 * LAPTOP.trainers_max):
        bench.answers(bench.say(ATTACKER, joining))
    merges = bench.contribute("one", age=1000)
    assert [len(merge.inputs) for merge in merges] == [1]
    assert bench.here.round.share == ALL


def test_nobody_is_cut_off_from_signs_of_life_by_who_speaks_for_it() -> None:
    """It would take the aggregator for dead, and begin the round again."""
    bench = Driven()
    while bench.here is None or bench.here.round.share < ALL or bench.here.model is not None:
        bench.answers(bench.tick(0.05))
    for number in (FRIEND, ATTACKER):
        bench.say(number, Joining(bench.here.id, identity(FRIEND).peer))
    seen = len(bench.all)
    bench.answers(bench.tick(LAPTOP.beat_s))
    assert any(isinstance(one, SignedStanding) for one in bench.said(FRIEND, bench.all[seen:]))


@pytest.mark.long
def test_one_who_makes_up_names_does_not_end_learning() -> None:
    attacker = 7
    modes = (ModestSettings(trainers=4),)
    swarm = LedgerSwarm({number: make_core(number, modes=modes) for number in range(8)}, train=True)
    swarm.join()
    swarm.run(5)
    swarm.trace = []
    attacked = set[bytes]()
    for step in range(200):
        mode = swarm.cores[attacker].mode(ModestMode)
        assert mode is not None
        here = mode._round
        assert here is not None
        if here.id not in attacked and here.round.share > ALL // 1000:
            attacked.add(here.id)
            others = [
                peer.peer for peer in swarm.cores[attacker].status(swarm.now).peers if peer.active
            ]
            for joining in made_up(here, LAPTOP.trainers_max, step):
                for other in range(7):
                    if identity(other).peer in others:
                        swarm.at(
                            swarm.now, other, ev.Frame(identity(attacker).peer, encode(joining))
                        )
        swarm.run(0.1)
    merges = [
        effect
        for _, number, effect in swarm.trace
        if number != attacker and isinstance(effect, fx.Merge)
    ]
    assert sum(len(merge.inputs) for merge in merges if merge.own_weight >= 1) >= 8, (
        "in 20 s; without it about 50"
    )


@pytest.mark.parametrize("trainers", [10, LAPTOP.trainers_max])
def test_an_aggregator_has_room_for_the_models_of_as_many_as_people_want(trainers: int) -> None:
    bench = Driven(trainers=trainers)
    while (
        bench.here is None
        or not bench.here.mine
        or bench.here.round.share < ALL
        or bench.here.model is not None
    ):
        bench.answers(bench.tick(0.05))
    others = range(100, 99 + trainers)
    seen = len(bench.all)
    for number in others:
        bench.say(FRIEND, Joining(bench.here.id, identity(number).peer))
    for number in others:
        bench.answers(bench.offer(FRIEND, offer_of(number, 7, age=1000)))
        bench.answers(bench.chunk(FRIEND, (number, 7)))
    bench.live(5)
    assert len(bench.of(fx.Merge, bench.all[seen:])[0].inputs) == trainers - 1


def test_a_round_that_was_told_early_and_counts_no_more_wakes_nobody() -> None:
    """This node calls more members for its own, which then counts for more; its deadline was in the
    past.
    """
    swarm = LedgerSwarm(
        {number: make_core(number, modes=(ModestSettings(trainers=16),)) for number in range(48)},
        train=True,
    )
    swarm.join()
    swarm.run(2.5)  # it looks at each deadline


def test_a_number_that_was_signed_twice_is_merged_once() -> None:
    merges = Driven().contribute("one", "other", age=1000)
    assert [len(merge.inputs) for merge in merges] == [1]


def test_models_count_however_old_an_attacker_says_they_are() -> None:
    """Ages end at a limit, and no model can be older than one that has reached it."""
    bench = Driven()
    bench.say(ATTACKER, told(age=LAPTOP.age_max))
    bench.offer(ATTACKER, offer_of(ATTACKER, 3, "base", age=LAPTOP.age_max))
    bench.answers(bench.chunk(ATTACKER, "base"))
    assert bench.contribute("one", age=LAPTOP.age_max)


def test_models_that_nobody_needs_leave_room_for_the_one_that_all_need() -> None:
    bench = Driven()
    signed = told()
    bench.say(ATTACKER, signed)
    bench.say(FRIEND, Joining(signed.id, identity(FRIEND).peer))
    for number in range(2 * LAPTOP.passing_models_max):
        bench.offer(FRIEND, offer_of(FRIEND, number, ("junk", number), age=1000), after=0.01)
    bench.offer(ATTACKER, offer_of(ATTACKER, 7, "base"))
    mode = bench.core.mode(ModestMode)
    assert mode is not None
    assert digest_of("base") in mode._relay._models
    check_tables(bench.core)


@pytest.mark.parametrize("count", [1, 2, pytest.param(6, marks=pytest.mark.long)])
def test_rounds_begin_no_sooner_than_people_want(count: int) -> None:
    modes = (ModestSettings(trainers=4, cycle_s=20.0),)
    swarm = LedgerSwarm(
        {number: make_core(number, modes=modes) for number in range(count)}, train=True
    )
    swarm.join()
    swarm.run(190)
    for core in swarm.cores.values():
        mode = core.mode(ModestMode)
        assert mode is not None
        assert mode._round is not None
        assert 7 <= mode._round.round.number <= 11
        assert mode.status().participation.trained <= 12  # type: ignore[union-attr]


@pytest.mark.long
def test_who_was_alone_for_long_joins() -> None:
    modes = (ModestSettings(trainers=4),)
    swarm = LedgerSwarm({number: make_core(number, modes=modes) for number in range(4)}, train=True)
    for number in range(1, 3):
        swarm.at(0.01 * number, number, ev.Join((address(0),)))
    swarm.run(120)
    swarm.at(swarm.now, 3, ev.Join((address(0),)))
    swarm.run(15)
    numbers = [
        mode._round.round.number
        for core in swarm.cores.values()
        if (mode := core.mode(ModestMode)) and mode._round
    ]
    assert len(numbers) == 4
    assert max(numbers) - min(numbers) <= 1


def test_a_flood_that_knows_the_rounds_raises_nothing_and_fills_nothing() -> None:
    bench = Driven()
    draw = random.Random(1)
    numbers = (0, 1, 5, 6, 1 << 30, NUMBERS // 2, NUMBERS - 1)
    digests = [digest_of(("flood", number)) for number in range(40)]

    def message() -> Message:
        here = bench.here
        known = [here.id] if here is not None else [bytes(16)]
        digest = draw.choice([*digests, *([here.round.base] if here else [])])
        inputs = tuple(
            Contribution(draw.choice((ME, identity(ATTACKER).peer)), Digest(draw.choice(digests)))
            for _ in range(draw.randrange(64))
        )
        match draw.randrange(10):
            case 0:
                return told(
                    number=draw.choice(numbers),
                    attempt=draw.choice((0, 1, ATTEMPTS_MAX)),
                    share=draw.choice((1, ALL)),
                    base=digest,
                    age=draw.choice((0, 10, LAPTOP.age_max)),
                )
            case 1 | 2:
                return Joining(draw.choice(known), PeerId(draw.randbytes(32)))
            case 3 | 4:
                model = draw.choice((b"", b"short", digest))
                standing = Standing(
                    draw.choice(known),
                    draw.choice((1, 2, NUMBERS - 1)),
                    model,
                    draw.choice((0, 1, ALL)),
                    inputs,
                )
                return sign_standing(identity(ATTACKER), SCOPE, standing)
            case 5:
                return Seek(Digest(digest))
            case 6:
                return Joining(draw.choice(known), identity(ATTACKER).peer)
            case _:
                return offer_of(
                    ATTACKER,
                    draw.randrange(9),
                    ("flood", draw.randrange(40)),
                    age=draw.choice((0, 50, LAPTOP.age_max)),
                )

    for step in range(1500):
        bench.core._scores = type(bench.core._scores)(bench.limits)  # its guilt is forgotten
        if identity(ATTACKER).peer not in bench.active:
            bench.down(ATTACKER)
            bench.befriend(ATTACKER)
        bench.answers(bench.say(ATTACKER, message(), after=draw.choice((0.01, 0.1, 1.0))))
        if draw.random() < 0.2:
            bench.answers(bench.chunk(ATTACKER, ("flood", draw.randrange(40))))
        if step % 5 == 0:
            bench.answers(bench.tick())
            assert bench.core.deadline > bench.now, "a deadline that has passed is a busy loop"
            check_tables(bench.core)
    assert bench.live(3 * LAPTOP.rest_silence_s), "and when it is over, rounds go on"
