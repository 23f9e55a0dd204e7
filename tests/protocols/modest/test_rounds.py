"""MoDeST rounds: sampling, and recovery when sampled members fail.

The nodes are whole cores. `Swarm` simulates training, merging and storage, with random bytes
as models.
"""

from collections.abc import Iterable
from random import Random
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.core.status import Participation
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.gossip.rounds import Phase
from p2pnode.protocols.modest.follower import PENALTY_BAD_ROUND
from p2pnode.protocols.modest.local_model import SUPERSEDED_WEIGHT
from p2pnode.protocols.modest.messages import (
    ROUND_DECODER,
    TRAINERS_MAX,
    Branch,
    Contribution,
    JoinRound,
    SignedRound,
)
from p2pnode.protocols.modest.mode import ModestMode
from p2pnode.protocols.modest.ordering import descends_from, extend_history, successors
from p2pnode.protocols.modest.sampling import (
    NUM_POSITIONS,
    first_share,
    next_share,
    sample_position,
)
from p2pnode.protocols.modest.settings import ModestSettings
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE
from tests.protocols.modest.signed_rounds import signed_round
from tests.support.core import bench_with, digest_of, identity
from tests.support.fake_nodes import fake_swarm
from tests.support.swarm import Swarm

TRAINERS = 4


def make_swarm(count: int, *, cycle_s: float = 0.0, **options: Any) -> Swarm:
    """Create a swarm in which four nodes train per round."""
    return fake_swarm(count, modes=(ModestSettings(trainers=TRAINERS, cycle_s=cycle_s),), **options)


def status(swarm: Swarm, number: int) -> Participation:
    found = swarm[number].core.status(swarm.now).of(GossipStatus)
    assert found.participation is not None
    return found.participation


def rounds(swarm: Swarm, numbers: Iterable[int] = ()) -> list[int]:
    """Return each node's current round."""
    return [status(swarm, node.number).round for node in swarm.select(numbers)]


def finish_round(swarm: Swarm, number: int) -> None:
    while max(rounds(swarm)) == number:
        swarm.run(0.05)


def aggregator(swarm: Swarm) -> int:
    """Wait until a node aggregates, and return it."""
    for _ in range(100):
        swarm.run(0.05)
        for node in swarm.running:
            if status(swarm, node.number).activity == "aggregating":
                return node.number
    raise AssertionError("nobody aggregates")


# --- sampling -------------------------------------------------------------------------------------


def test_sampling_is_uniform_even_for_a_chosen_key() -> None:
    """A key that ranks first in one round has a uniform rank in the next."""
    models = [digest_of(("model", number), 8) for number in range(300)]
    peers = [identity(number).peer for number in range(20)]
    keys = [PeerId(Random(seed).randbytes(32)) for seed in range(2000)]
    chosen = min(keys, key=lambda key: sample_position(key, models[0]))
    assert sample_position(chosen, models[0]) < NUM_POSITIONS // 500
    for peer in (*peers, chosen):
        assert 45 < sum(sample_position(peer, model) < NUM_POSITIONS // 4 for model in models) < 105


def test_share_converges_to_the_target_sample_size() -> None:
    for members in (3, 50, 1000):
        share = first_share(10, 64)
        for _ in range(20):
            share = next_share(share, round(members * share / NUM_POSITIONS), 10)
        assert (
            share == NUM_POSITIONS if members < 10 else 10 <= members * share / NUM_POSITIONS <= 16
        )


def test_history_records_which_branches_a_model_descends_from() -> None:
    """The histories of a swarm's parts diverge at a partition."""
    shared = extend_history(extend_history((), 1, b"aaaa"), 7, None)
    ours = extend_history(shared, 9, None)
    other_side = extend_history(shared, 8, b"bbbb")
    assert descends_from(other_side, Branch(b"aaaa", 7))
    assert not descends_from(other_side, Branch(b"aaaa", 9))
    assert not descends_from(ours, Branch(b"bbbb", 8))
    for number in range(20):
        other_side = extend_history(other_side, 10 + number, bytes([number]) * 4)
    assert len(other_side) == 8, "it is bounded"


def test_successors_are_a_permutation_of_the_contributors() -> None:
    inputs = tuple(Contribution(identity(number).peer, digest_of(number, 8)) for number in range(5))
    orders = {tuple(successors(digest_of(("result", number), 8), inputs)) for number in range(20)}
    assert len(orders) > 10, "the order changes with the result"
    assert all(
        sorted(order) == sorted(contribution.author for contribution in inputs) for order in orders
    )


# --- rounds ---------------------------------------------------------------------------------------


def test_only_sampled_members_train() -> None:
    swarm = make_swarm(12)
    swarm.run(20)
    every = [status(swarm, number) for number in swarm.cores]
    number = max(participation.round for participation in every)
    assert number >= 8
    assert sum(participation.trained for participation in every) < 8 * number, (
        "the target is four, and a few more are sampled"
    )
    assert len([participation for participation in every if participation.trained]) >= 10, (
        "every node has its turn"
    )
    assert len([participation for participation in every if participation.aggregated]) >= 4, (
        "every node aggregates"
    )
    assert not swarm.faults


def test_counts_offers_and_merges_per_peer() -> None:
    """`p2pnode peers` and the status page show these counts."""
    swarm = make_swarm(2)
    swarm.run(10)
    for core in swarm.cores.values():
        (peer,) = core.status(swarm.now).peers
        assert peer.offers > 2
        assert peer.merges > 2


def test_rejects_fewer_than_two_trainers() -> None:
    """A single trainer would lead all rounds, and no other node's data would count."""
    with pytest.raises(ValueError, match="trainers"):
        ModestSettings(trainers=1)


def test_replaces_a_failed_aggregator_within_seconds() -> None:
    swarm = make_swarm(12)
    swarm.run(10)
    for _ in range(3):
        dead = aggregator(swarm)
        before = status(swarm, dead).round
        swarm.frozen.add(dead)  # as if it had lost power: its links stay up
        swarm.run(LAPTOP.silence_s + LAPTOP.answer_s + 2.5)
        assert max(rounds(swarm)) > before


@pytest.mark.quality
def test_aggregator_on_slow_links_is_not_replaced() -> None:
    """The first heartbeat follows the joins, which take more than 1.5 s on these links."""
    begun = 0
    for count in (6, 10):
        swarm = make_swarm(count, train_s=10.0)
        swarm.latency_s = 1.0
        swarm.run(40)  # By then, the nodes have measured their links.
        swarm.history.clear()
        before = max(rounds(swarm))
        swarm.run(120)
        sent = [decode(effect.data, LAPTOP) for effect in swarm.effects(fx.Send)]
        found = {
            ROUND_DECODER.unpack(message.body, LAPTOP)
            for message in sent
            if isinstance(message, SignedRound)
        }
        assert max(rounds(swarm)) - before >= 3
        assert len({round_.aggregator for round_ in found}) >= 3, (
            "the last aggregator does not always start the next round"
        )
        begun += len(found)
    assert begun <= 20, "one each, and a few again"


def in_a_new_round(cycle_s: float) -> tuple[Swarm, float]:
    """Return twelve nodes that have just begun a round, and the start time."""
    swarm = make_swarm(12, cycle_s=cycle_s)
    swarm.run(2.5 * cycle_s)
    finish_round(swarm, max(rounds(swarm)))
    return swarm, swarm.now


@pytest.mark.parametrize(
    "announced",
    [
        pytest.param(False, id="before its result", marks=pytest.mark.long),
        pytest.param(True, id="before it hands that on"),
    ],
)
def test_restarted_round_keeps_its_schedule(announced: bool) -> None:
    """Its time counts from the first attempt."""
    swarm, began = in_a_new_round(cycle_s := 12.0)
    number = max(rounds(swarm))
    dead = aggregator(swarm)
    mode = swarm[dead].core.mode(ModestMode)
    assert mode.current_round is not None
    while announced and mode.current_round.result is None:
        swarm.run(0.001)
    if announced:
        swarm.run(0.015)  # The result is announced, but not fetched yet.
    swarm.frozen.add(dead)
    finish_round(swarm, number)
    assert swarm.now - began < cycle_s + LAPTOP.answer_s


@pytest.mark.long
def test_result_survives_aggregator_and_first_successor() -> None:
    """Both fail between rounds, but the second successor also has the model."""
    swarm, began = in_a_new_round(cycle_s := 12.0)
    number = max(rounds(swarm))
    dead = aggregator(swarm)
    swarm.run(cycle_s / 2)
    mode = swarm[dead].core.mode(ModestMode)
    assert mode.current_round.result is not None
    first = successors(mode.current_round.result, mode.current_round.inputs)[0]
    swarm.frozen |= {dead, swarm.numbers[first]}
    finish_round(swarm, number)
    assert swarm.now - began < cycle_s + 2 * LAPTOP.answer_s


@pytest.mark.long
def test_partitions_continue_and_merge_after_healing() -> None:
    swarm = make_swarm(10)
    swarm.run(5)
    large = range(6)
    small = range(6, 10)
    swarm.partition(large, small)
    before = max(rounds(swarm))
    swarm.run(20)
    assert min(rounds(swarm, large)) > before + 3
    assert min(rounds(swarm, small)) > before + 3
    swarm.history.clear()
    swarm.heal(dials=False)
    swarm.run(20)
    assert max(rounds(swarm)) - min(rounds(swarm)) <= 1, "one swarm again"
    merges = [
        (number, effect)
        for _, number, effect in swarm.history
        if isinstance(effect, fx.Merge) and len(effect.inputs) == 1
    ]
    brought = {number for number, merge in merges if 0.1 < merge.own_weight <= 1}  # not aggregates
    assert brought, "a node merges its local model into the other part's model"
    assert brought <= {*small} or brought <= {*large}, "the part that was ahead provides the base"
    assert any(merge.own_weight == SUPERSEDED_WEIGHT for _, merge in merges), "once each"


def test_restarted_node_takes_part() -> None:
    swarm = make_swarm(8)
    swarm.run(5)
    swarm.stop(3)
    swarm.run(8)
    trained = max(rounds(swarm))
    swarm.start(3, sequence=1000)
    swarm.run(8)
    assert status(swarm, 3).round > trained
    assert status(swarm, 3).trained


def test_restarted_aggregator_resumes_rounds() -> None:
    """One of two nodes restarts, and its peer knows only the round that it led before."""
    swarm = make_swarm(2)
    swarm.run(10)
    lead = aggregator(swarm)
    before = status(swarm, lead).round
    swarm.post(1 - lead, ev.Pause(True))
    swarm.stop(lead)
    swarm.run(1)
    swarm.start(lead, sequence=1000)
    swarm.run(5)
    assert status(swarm, lead).round > before


def test_resumed_node_trains_and_leads_if_alone() -> None:
    swarm = make_swarm(2)
    swarm.run(10)
    swarm.post(0, ev.Pause(True))
    swarm.run(10)
    swarm.stop(1)
    swarm.run(1)
    before = status(swarm, 0)
    assert before.activity == "resting"
    swarm.post(0, ev.Pause(False))
    swarm.run(8)
    after = status(swarm, 0)
    assert after.round > before.round
    assert after.trained > before.trained


def test_reports_idle_when_paused_during_training() -> None:
    """The node's training hours are over, and the job waits for the next window."""
    swarm = make_swarm(1)
    while status(swarm, 0).activity != "training":
        swarm.run(0.05)
    swarm.post(0, ev.Pause(True))
    swarm.run(0.001)
    assert status(swarm, 0).activity == "resting"
    found = swarm[0].core.status(swarm.now).of(GossipStatus)
    assert found.phase is Phase.RESTING


def test_single_node_aggregates_its_own_rounds() -> None:
    swarm = make_swarm(1)
    swarm.run(10)
    assert status(swarm, 0).aggregated >= 5


def test_node_that_joins_between_rounds_catches_up() -> None:
    """Otherwise it would learn of every round too late, and never take part."""
    cycle_s = 10.0
    swarm = make_swarm(2, cycle_s=cycle_s)
    swarm.run(cycle_s)
    swarm.stop(1)
    swarm.run(2 * cycle_s)
    finish_round(swarm, max(rounds(swarm)))
    swarm.run(0.4 * cycle_s)
    swarm.start(1, sequence=1000)
    swarm.run(6 * cycle_s)
    merged = merges(swarm, 0)
    swarm.run(5 * cycle_s)
    assert merges(swarm, 0) >= merged + 4


def merges(swarm: Swarm, number: int) -> int:
    """Count the merges of other nodes' models into this node's model."""
    found = swarm[number].core.status(swarm.now).of(GossipStatus)
    return found.merges


@pytest.mark.parametrize(
    ("count", "cycle_s"), [(1, 4.0), (2, 15.0), pytest.param(8, 60.0, marks=pytest.mark.quality)]
)  # In the last case, links change during the test.
def test_rounds_start_no_faster_than_cycle_s(count: int, cycle_s: float) -> None:
    """The limit saves battery power, so it also applies to a lone node."""
    swarm = make_swarm(count, cycle_s=cycle_s)
    swarm.run(5 * cycle_s)
    newest = max(rounds(swarm))
    assert 4 <= min(rounds(swarm)) <= newest <= 6
    assert all(status(swarm, number).trained <= newest + 1 for number in swarm.cores)


# --- messages from peers --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("signed", "penalty"),
    [
        (signed_round(number=6, size=1 << 40), PENALTY_BAD_ROUND),
        (signed_round(number=6, age=1 << 50), PENALTY_BAD_ROUND),
        (SignedRound(signed_round(number=6).body, bytes(64)), PENALTY_SIGNATURE),
    ],
)
def test_penalizes_an_impossible_or_forged_round(signed: SignedRound, penalty: float) -> None:
    swarm = bench_with(1, 2, modes=(ModestSettings(),))
    swarm.say(2, signed_round())
    swarm.say(1, signed)
    assert swarm.score(1) == pytest.approx(penalty, abs=1)
    found = swarm.core.status(swarm.now).of(GossipStatus)
    assert found.participation.round == 5


def test_answers_an_old_round_with_the_current_round() -> None:
    """This is how a returning node catches up."""
    swarm = bench_with(1, 2, modes=(ModestSettings(),))
    swarm.say(2, signed_round())
    swarm.say(1, signed_round(2, number=3))
    assert [message.body for message in swarm.sent(SignedRound, 1)] == [signed_round().body]


def test_trainer_table_is_bounded_and_holds_only_sampled_members() -> None:
    swarm = bench_with(1, 2, modes=(ModestSettings(),))
    signed = signed_round(share=NUM_POSITIONS // 2)
    swarm.say(1, signed)
    for number in range(500):
        swarm.say(2, JoinRound(signed.id, PeerId(Random(number).randbytes(32))), after=0.001)
    mode = swarm.core.mode(ModestMode)
    joined = mode.current_round.trainers
    assert len(joined) == TRAINERS_MAX
    assert all(
        sample_position(peer, Digest(digest_of("base"))) < NUM_POSITIONS // 2 for peer in joined
    ), "members that are not sampled are ignored"
