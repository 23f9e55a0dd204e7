"""MoDeST keeps running rounds despite malicious members, broken routes and failed aggregators."""

import itertools
import random
from collections.abc import Iterable
from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.modest.local_model import ValidationBackoff
from p2pnode.protocols.modest.messages import (
    ATTEMPTS_MAX,
    BEAT_S,
    HEARTBEAT_DECODER,
    ROUND_DECODER,
    TRAINERS_MAX,
    Branch,
    Contribution,
    JoinRound,
    OfferRequest,
    Round,
    RoundHeartbeat,
    SignedHeartbeat,
    SignedRound,
    sign_heartbeat,
)
from p2pnode.protocols.modest.mode import ModestMode
from p2pnode.protocols.modest.model_cache import CACHED_MODELS_MAX
from p2pnode.protocols.modest.ordering import ROUND_MODULUS, is_later
from p2pnode.protocols.modest.round_state import MAX_MISSED_HEARTBEATS, RoundState
from p2pnode.protocols.modest.sampling import NUM_POSITIONS, sample_position
from p2pnode.protocols.modest.settings import ModestSettings
from p2pnode.protocols.modest.timing import REST_SILENCE_S
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Message, Ping, Pong
from tests.protocols.modest.signed_rounds import ATTACKER, signed_round
from tests.support.core import SCOPE, SIZE, Bench, digest_of, identity, offer_of
from tests.support.core_tables import check_tables
from tests.support.fake_nodes import fake_swarm
from tests.support.swarm import Swarm

FRIEND = 2
ME = identity(0).peer


def beat_of(signed: SignedRound, number: int) -> SignedHeartbeat:
    """Return a heartbeat of the attacker's round, without a result."""
    heartbeat = RoundHeartbeat(signed.id, number, b"", NUM_POSITIONS, ())
    return sign_heartbeat(identity(ATTACKER), SCOPE, heartbeat)


def broadcast(swarm: Swarm, sender: int, messages: Iterable[Message]) -> None:
    active = [link.peer for link in swarm[sender].core.status(swarm.now).peers if link.active]
    for message, peer in itertools.product(messages, active):
        swarm.inject(sender, swarm.numbers[peer], message)


class ModestBench(Bench):
    """A node with two peers, whose trainer answers at once.

    `accepts_merges`: whether merges pass validation.
    """

    accepts_merges = True

    def __init__(self, cycle_s: float = 0.0, trainers: int = 4) -> None:
        super().__init__(modes=(ModestSettings(trainers=trainers, cycle_s=cycle_s),))
        self.answers(self.tick())
        self.befriend(ATTACKER, FRIEND)

    @property
    def state(self) -> RoundState | None:
        mode = self.core.mode(ModestMode)
        return mode.current_round

    def answers(self, effects: list[fx.Effect]) -> None:
        """Feed the trainer's and the peers' responses to these effects into the core."""
        for effect in effects:
            match effect:
                case fx.TrainModel(steps):
                    digest = digest_of(("trained", self.now))
                    self.answers(self.do(ev.ModelTrained(digest, SIZE, steps, 1.0), after=0.1))
                case fx.Merge(_, inputs):
                    digest = digest_of(("merged", self.now))
                    used = tuple(contribution.digest for contribution in inputs)
                    kept = used if self.accepts_merges else ()
                    merged = ev.Merged(digest, SIZE, self.accepts_merges, kept, harmful=used)
                    self.answers(self.do(merged))
        for number in (ATTACKER, FRIEND):
            for message in self.said(number, effects):
                if isinstance(message, Ping):
                    self.answers(self.say(number, Pong(message.token)))

    def run_for(self, seconds: float, heartbeat: RoundHeartbeat | None = None) -> list[Round]:
        """Advance time while the attacker sends heartbeats, and return the rounds begun locally."""
        end = self.now + seconds
        seen = len(self.all)
        while self.now < end:
            self.answers(self.tick(0.25))
            if heartbeat is not None:
                alive = replace(heartbeat, sequence=int(self.now * 100))
                self.answers(self.say(ATTACKER, sign_heartbeat(identity(ATTACKER), SCOPE, alive)))
        signed = self.sent(SignedRound, FRIEND, self.all[seen:])
        return [
            round_
            for round_ in (ROUND_DECODER.unpack(round_.body, LAPTOP) for round_ in signed)
            if round_.aggregator == ME
        ]

    def lead_a_full_round(self) -> None:
        """Advance until this node aggregates a round for which all members are sampled."""
        while self.state is None or self.state.round.share < NUM_POSITIONS or self.state.result:
            self.answers(self.tick(0.05))
        assert self.state.is_aggregator

    def contribute(self, *names: str, age: int) -> list[fx.Merge]:
        """Contribute these models, under one sequence number, to this node's next round.

        Returns what is merged.
        """
        while self.state is None or not self.state.is_aggregator or self.state.result is not None:
            self.answers(self.tick(0.05))
        self.say(FRIEND, JoinRound(self.state.id, identity(FRIEND).peer))
        for name in names:
            self.offer(FRIEND, offer_of(FRIEND, 7, name, age=age))
            self.answers(self.chunk(FRIEND, name))
        seen = len(self.all)
        self.run_for(5)
        return self.of(fx.Merge, self.all[seen:])


@pytest.mark.parametrize(
    "fields",
    [
        {"attempt": ATTEMPTS_MAX},
        {"number": ROUND_MODULUS - 1},
        {"number": ROUND_MODULUS - 1, "attempt": ATTEMPTS_MAX},
    ],
)
def test_round_numbers_and_attempts_cannot_be_exhausted(fields: dict[str, int]) -> None:
    """The node's next round must still be decodable, and must take precedence."""
    bench = ModestBench()
    bench.say(ATTACKER, signed_round(**fields))
    begun = bench.run_for(10)
    assert begun
    assert is_later(begun[-1].number, fields.get("number", 5))


def test_peer_cannot_start_rounds_faster_than_cycle_s() -> None:
    """The peer announces ten rounds per second, although a round should take ten seconds."""
    bench = ModestBench(cycle_s=10.0)
    bench.say(ATTACKER, signed_round())
    followed = set[int]()
    began = bench.now
    for number in range(6, 306):
        bench.answers(bench.say(ATTACKER, signed_round(number=number), after=0.1))
        bench.answers(bench.tick())
        assert bench.state is not None
        followed.add(bench.state.round.number)
    assert 2 <= len(followed) <= 2 + (bench.now - began) / 10


def test_ignores_round_half_the_number_space_ahead() -> None:
    """After two such jumps, the order of rounds would be ambiguous."""
    bench = ModestBench()
    bench.say(ATTACKER, signed_round())
    bench.say(ATTACKER, signed_round(number=ROUND_MODULUS // 2), after=5)
    assert bench.state.round.number == 5


@pytest.mark.long
@pytest.mark.parametrize("ahead", [1, 1000])
def test_flood_of_announcements_does_not_stop_honest_rounds(ahead: int) -> None:
    """The attacker announces five later rounds per second, each with an unavailable model."""
    attacker = 7
    modes = (ModestSettings(trainers=3),)
    swarm = fake_swarm(8, modes=modes)
    swarm.run(5)
    swarm.history.clear()
    for step in range(100):
        mode = swarm[0].core.mode(ModestMode)
        number = mode.current_round.round.number + ahead
        signed = signed_round(
            attacker,
            number=number,
            base=digest_of(("claim", step)),
            branches=(Branch(b"abcd", number),),
        )
        broadcast(swarm, attacker, [signed])
        swarm.run(0.2)
    merges = swarm.effects(fx.Merge, *range(attacker))
    aggregates = [merge for merge in merges if merge.own_weight >= 1]
    assert len(aggregates) >= 5, "in 20 s; without it about 15"


def test_lone_node_follows_a_much_later_round() -> None:
    bench = ModestBench()
    assert bench.run_for(5)
    bench.say(ATTACKER, signed_round(number=1 << 31))
    assert bench.state.round.number == 1 << 31
    assert bench.score(ATTACKER) == 0


@pytest.mark.parametrize(
    ("model", "author"),
    [(b"", ATTACKER), (digest_of("none"), 0), (digest_of("none"), FRIEND)],
    ids=["base", "result", "of others"],
)
def test_heartbeats_without_progress_do_not_keep_a_round_alive(model: bytes, author: int) -> None:
    """No node has the round's base model or its result."""
    bench = ModestBench()
    signed = signed_round()
    bench.say(ATTACKER, signed)
    inputs = (Contribution(identity(author).peer, digest_of("some")),)
    assert bench.run_for(
        4 * REST_SILENCE_S, RoundHeartbeat(signed.id, 0, model, NUM_POSITIONS, inputs)
    )


def test_tries_another_route_before_taking_over() -> None:
    """A node on the route may have failed while the aggregator is alive."""
    bench = ModestBench()
    signed = signed_round()
    for neighbor in (ATTACKER, FRIEND):
        bench.say(neighbor, signed)
    assert not bench.sent(JoinRound, FRIEND, bench.all)
    for beat in range(1, 5):
        begun = bench.run_for(MAX_MISSED_HEARTBEATS * BEAT_S + 0.25)
        assert not begun, "a heartbeat arrives in time"
        bench.say(FRIEND, beat_of(signed, beat))
    assert JoinRound(signed.id, ME) in bench.said(FRIEND, bench.all)
    assert OfferRequest(digest_of("base")) in bench.said(FRIEND, bench.all), (
        "models take the new route too"
    )
    assert bench.run_for(2 * LAPTOP.silence_s), "no route delivers heartbeats"


def test_late_joiner_receives_the_latest_heartbeat() -> None:
    """The joiner has not received a heartbeat for a while."""
    bench = ModestBench()
    signed = signed_round()
    bench.say(ATTACKER, signed)
    alive = beat_of(signed, 1)
    bench.say(ATTACKER, alive)
    assert alive not in bench.said(FRIEND, bench.all)
    bench.say(FRIEND, JoinRound(signed.id, identity(FRIEND).peer))
    assert alive in bench.said(FRIEND, bench.all)


def test_late_joiner_receives_the_inputs_of_the_result() -> None:
    """It needs them to know that it starts the next round. Later heartbeats omit them."""
    bench = ModestBench(cycle_s=30.0)
    assert bench.contribute("one", age=1000)
    assert bench.state.result is not None
    bench.run_for(1)
    bench.befriend(3)
    bench.say(3, JoinRound(bench.state.id, identity(FRIEND).peer))
    (heartbeat,) = (
        HEARTBEAT_DECODER.unpack(message.body, LAPTOP) for message in bench.sent(SignedHeartbeat, 3)
    )
    assert heartbeat.result == bench.state.result
    assert [contribution.digest for contribution in heartbeat.inputs] == [digest_of("one")]


def test_children_are_tried_last_as_a_new_route() -> None:
    """A child receives its heartbeats through this node."""
    bench = ModestBench()
    signed = signed_round()
    bench.befriend(3)
    bench.say(ATTACKER, signed)
    bench.say(FRIEND, JoinRound(signed.id, identity(FRIEND).peer))
    seen = len(bench.all)
    while not (
        asked := [
            n for n in (FRIEND, 3) if JoinRound(signed.id, ME) in bench.said(n, bench.all[seen:])
        ]
    ):
        bench.answers(bench.tick(0.1))
    assert asked == [3]


def test_breaks_a_routing_loop() -> None:
    """Both nodes get heartbeats from elsewhere, while models circulate between the two."""
    bench = ModestBench()
    signed = signed_round()
    for message in (signed, JoinRound(signed.id, identity(FRIEND).peer)):
        bench.say(FRIEND, message)
    for beat in range(1, 4):
        bench.say(ATTACKER, beat_of(signed, beat), after=BEAT_S)
    assert OfferRequest(digest_of("base")) in bench.said(ATTACKER, bench.all)


def test_validation_is_suspended_only_after_rejecting_several_authors() -> None:
    """Single-class local data validates poorly, but one attacker must not disable validation."""
    backoff = ValidationBackoff()
    attacker = identity(ATTACKER).peer
    friend = identity(FRIEND).peer
    for _ in range(10):
        backoff.record([attacker], kept=False)
    assert not backoff.skips_left
    backoff.record([friend], kept=False)
    first = backoff.skips_left
    assert first
    for _ in range(first):
        backoff.record([attacker], kept=True)
    assert not backoff.skips_left, "validation resumes"
    backoff.record([friend], kept=False)
    assert backoff.skips_left == 2 * first
    for _ in range(3 * first):
        backoff.record([friend], kept=True)
    backoff.record([friend], kept=False)
    assert not backoff.skips_left, "accepted merges reset the backoff"


@pytest.mark.parametrize("comes", [True, False])
def test_aggregator_prefers_sample_order_to_arrival_order(comes: bool) -> None:
    """Otherwise the fastest two nodes of a small swarm would always train.

    The aggregator waits only briefly for a member that has joined.
    """
    bench = ModestBench(trainers=2)
    bench.lead_a_full_round()
    state = bench.state
    seen = len(bench.all)
    first, quicker = sorted(
        (ATTACKER, FRIEND),
        key=lambda number: sample_position(identity(number).peer, state.round.base),
    )
    for number in (quicker, first):
        bench.say(number, JoinRound(state.id, identity(number).peer))
    for number in (quicker, first)[: 1 + comes]:
        bench.offer(number, offer_of(number, 7, f"of {number}", age=1000))
        bench.answers(bench.chunk(number, f"of {number}"))
        bench.answers(bench.tick(0.5))
    bench.run_for(3)
    merge = bench.of(fx.Merge, bench.all[seen:])[0]
    assert [contribution.digest for contribution in merge.inputs] == [
        digest_of(f"of {first if comes else quicker}")
    ]


def test_aggregator_steps_down_after_a_rejected_merge() -> None:
    """Regression test: it restarted the round first, and the result was only its own model."""
    bench = ModestBench(trainers=2)
    bench.accepts_merges = False
    bench.lead_a_full_round()
    bench.say(FRIEND, JoinRound(bench.state.id, identity(FRIEND).peer))
    assert not bench.run_for(0.75)
    bench.offer(FRIEND, offer_of(FRIEND, 7, "some", age=1000))
    bench.answers(bench.chunk(FRIEND, "some"))
    assert not bench.state.is_aggregator
    assert not bench.run_for(LAPTOP.silence_s - 0.25)
    assert bench.run_for(LAPTOP.answer_s + 0.5), "the wait is bounded"


def fake_joins(state: RoundState, count: int, seed: int = 1) -> list[JoinRound]:
    """Return Sybil identities that are sampled for this round."""
    names = (
        PeerId(random.Random(f"{seed} {number}").randbytes(32)) for number in itertools.count()
    )
    drawn = (
        JoinRound(state.id, name)
        for name in names
        if sample_position(name, state.round.base) < state.round.share
    )
    return list(itertools.islice(drawn, count))


def test_fake_joins_neither_displace_trainers_nor_shrink_the_share() -> None:
    """An attacker can claim so many participants that no honest member would be sampled."""
    bench = ModestBench()
    bench.lead_a_full_round()
    for join in fake_joins(bench.state, 2 * TRAINERS_MAX):
        bench.answers(bench.say(ATTACKER, join))
    merges = bench.contribute("one", age=1000)
    assert [len(merge.inputs) for merge in merges] == [1]
    assert bench.state.round.share == NUM_POSITIONS


def test_fake_join_does_not_divert_a_trainers_heartbeats() -> None:
    """The trainer would consider the aggregator dead and restart the round."""
    bench = ModestBench()
    bench.lead_a_full_round()
    for number in (FRIEND, ATTACKER):
        bench.say(number, JoinRound(bench.state.id, identity(FRIEND).peer))
    seen = len(bench.all)
    bench.answers(bench.tick(BEAT_S))
    assert bench.sent(SignedHeartbeat, FRIEND, bench.all[seen:])


@pytest.mark.long
def test_fake_joins_do_not_stop_learning() -> None:
    attacker = 7
    modes = (ModestSettings(trainers=4),)
    swarm = fake_swarm(8, modes=modes)
    swarm.run(5)
    swarm.history.clear()
    attacked = set[bytes]()
    for step in range(200):
        mode = swarm[attacker].core.mode(ModestMode)
        state = mode.current_round
        assert state is not None
        if state.id not in attacked and state.round.share > NUM_POSITIONS // 1000:
            attacked.add(state.id)
            broadcast(swarm, attacker, fake_joins(state, TRAINERS_MAX, step))
        swarm.run(0.1)
    merges = swarm.effects(fx.Merge, *range(attacker))
    assert sum(len(merge.inputs) for merge in merges if merge.own_weight >= 1) >= 8, (
        "in 20 s; without it about 50"
    )


@pytest.mark.parametrize("trainers", [10, TRAINERS_MAX])
def test_cache_holds_the_models_of_all_trainers(trainers: int) -> None:
    bench = ModestBench(trainers=trainers)
    bench.lead_a_full_round()
    others = range(100, 99 + trainers)
    seen = len(bench.all)
    for number in others:
        bench.say(FRIEND, JoinRound(bench.state.id, identity(number).peer))
    for number in others:
        bench.answers(bench.offer(FRIEND, offer_of(number, 7, age=1000)))
        bench.answers(bench.chunk(FRIEND, (number, 7)))
    bench.run_for(5)
    assert len(bench.of(fx.Merge, bench.all[seen:])[0].inputs) == trainers - 1


@pytest.mark.long
def test_obsolete_deferred_round_sets_no_deadline() -> None:
    """Regression test: the local round overtook a deferred round, whose deadline then expired."""
    swarm = fake_swarm(48, modes=(ModestSettings(trainers=16),))
    swarm.run(2.5)  # This checks every deadline.


def test_sequence_number_signed_twice_is_merged_once() -> None:
    merges = ModestBench().contribute("one", "other", age=1000)
    assert [len(merge.inputs) for merge in merges] == [1]


def test_models_are_merged_at_the_maximum_age() -> None:
    """Ages are capped, so no model can be older than a model at the cap."""
    bench = ModestBench()
    bench.say(ATTACKER, signed_round(age=LAPTOP.age_max))
    bench.offer(ATTACKER, offer_of(ATTACKER, 3, "base", age=LAPTOP.age_max))
    bench.answers(bench.chunk(ATTACKER, "base"))
    assert bench.contribute("one", age=LAPTOP.age_max)


def test_unneeded_models_leave_room_for_the_base_model() -> None:
    bench = ModestBench()
    signed = signed_round()
    bench.say(ATTACKER, signed)
    bench.say(FRIEND, JoinRound(signed.id, identity(FRIEND).peer))
    for number in range(2 * CACHED_MODELS_MAX):
        bench.offer(FRIEND, offer_of(FRIEND, number, ("junk", number), age=1000), after=0.01)
    bench.offer(ATTACKER, offer_of(ATTACKER, 7, "base"))
    mode = bench.core.mode(ModestMode)
    assert mode is not None
    assert digest_of("base") in mode._cache._models
    check_tables(bench.core)


@pytest.mark.long
def test_long_isolated_node_joins_the_swarms_rounds() -> None:
    modes = (ModestSettings(trainers=4),)
    swarm = fake_swarm(4, joins=False, modes=modes)
    for number in range(1, 3):
        swarm.join(number, 0, delay_s=0.01 * number)
    swarm.run(120)
    swarm.join(3, 0)
    swarm.run(15)
    numbers = [
        mode.current_round.round.number
        for core in swarm.cores.values()
        if (mode := core.mode(ModestMode)) and mode.current_round
    ]
    assert len(numbers) == 4
    assert max(numbers) - min(numbers) <= 1


@pytest.mark.long
def test_fuzzed_messages_raise_nothing_and_overflow_no_table() -> None:
    bench = ModestBench()
    draw = random.Random(1)
    numbers = (0, 1, 5, 6, 1 << 30, ROUND_MODULUS // 2, ROUND_MODULUS - 1)
    digests = [digest_of(("flood", number)) for number in range(40)]

    def message() -> Message:
        state = bench.state
        known = [state.id] if state is not None else [bytes(16)]
        digest = draw.choice([*digests, *([state.round.base] if state else [])])
        inputs = tuple(
            Contribution(draw.choice((ME, identity(ATTACKER).peer)), Digest(draw.choice(digests)))
            for _ in range(draw.randrange(64))
        )
        match draw.randrange(10):
            case 0:
                return signed_round(
                    number=draw.choice(numbers),
                    attempt=draw.choice((0, 1, ATTEMPTS_MAX)),
                    share=draw.choice((1, NUM_POSITIONS)),
                    base=digest,
                    age=draw.choice((0, 10, LAPTOP.age_max)),
                )
            case 1 | 2:
                return JoinRound(draw.choice(known), PeerId(draw.randbytes(32)))
            case 3 | 4:
                model = draw.choice((b"", b"short", digest))
                heartbeat = RoundHeartbeat(
                    draw.choice(known),
                    draw.choice((1, 2, ROUND_MODULUS - 1)),
                    model,
                    draw.choice((0, 1, NUM_POSITIONS)),
                    inputs,
                )
                return sign_heartbeat(identity(ATTACKER), SCOPE, heartbeat)
            case 5:
                return OfferRequest(Digest(digest))
            case 6:
                return JoinRound(draw.choice(known), identity(ATTACKER).peer)
            case _:
                return offer_of(
                    ATTACKER,
                    draw.randrange(9),
                    ("flood", draw.randrange(40)),
                    age=draw.choice((0, 50, LAPTOP.age_max)),
                )

    for step in range(1500):
        # Clear the attacker's penalties.
        bench.core._scores = type(bench.core._scores)(bench.limits)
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
    assert bench.run_for(3 * REST_SILENCE_S), "rounds continue after the attack"
