"""When a node trains, offers, fetches and merges, for a single core and for small swarms."""

from collections import Counter
from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.settings import CoreSettings
from p2pnode.protocols.gossip.local_model import PENALTY_BAD_MODEL
from p2pnode.protocols.gossip.offers import PENALTY_BAD_OFFER
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.wire.codec import VERSION
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import Neighbor, Offer, Ping, SignedOffer, Want
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE, sign_offer
from tests.support.core import (
    SCHEMA,
    SCOPE,
    SIZE,
    Bench,
    bench_with,
    digest_of,
    gossip_mode,
    identity,
    offer_of,
)
from tests.support.fake_nodes import fake_swarm


def merges(effects: list[fx.Effect]) -> list[fx.Merge]:
    return Bench.of(fx.Merge, effects)


def offers(bench: Bench, number: int, effects: list[fx.Effect] | None = None) -> list[Offer]:
    return [m.offer for m in bench.sent(SignedOffer, number, effects)]


def wants(bench: Bench, number: int) -> list[Want]:
    return bench.sent(Want, number)


def receive(bench: Bench, author: int, sequence: int, name: object = None, **more: object) -> None:
    """Deliver an offer of `author` and its model."""
    bench.say(author, offer_of(author, sequence, name, **more))
    if wants(bench, author):
        bench.chunk(author, (author, sequence) if name is None else name)


# --- S2: never the same (author, sequence) twice --------------------------------------------------


def test_an_offer_repeated_in_every_phase_is_merged_once() -> None:
    bench = bench_with(1, 2)
    again = offer_of(1, 5)
    bench.say(1, again)
    bench.say(1, again)
    bench.say(2, again)
    bench.chunk(1, (1, 5))
    bench.say(1, again)
    (merge,) = merges(bench.train("a"))
    for number in (1, 2):
        bench.say(number, again)
        assert not wants(bench, number)
    bench.do(ev.Merged(digest_of("b"), SIZE, True, tuple(i.digest for i in merge.inputs)))
    bench.say(2, again)
    bench.say(1, again)
    for name in ("c", "d"):
        assert not merges(bench.round(name)), "it was merged already"


def test_only_the_newest_sequence_number_is_merged() -> None:
    bench = bench_with(1, limits=replace(LAPTOP, fetches_max=1))
    bench.say(1, offer_of(1, 5))
    bench.say(1, offer_of(1, 9))
    bench.say(1, offer_of(1, 7))
    bench.chunk(1, (1, 5))
    assert [i.digest for i in merges(bench.train("a"))[0].inputs] == [digest_of((1, 5))]
    assert not wants(bench, 1)
    bench.tick(6)
    bench.chunk(1, (1, 9))
    bench.do(ev.Merged(digest_of("b"), SIZE, False, ()))
    assert [i.digest for i in merges(bench.round("c"))[0].inputs] == [digest_of((1, 9))]
    bench.say(1, offer_of(1, 7))
    assert not wants(bench, 1)
    assert not merges(bench.round("d"))


def test_returned_own_offer_is_ignored() -> None:
    bench = bench_with(1)
    bench.round("a")
    local_offer = bench.sent(SignedOffer, 1, bench.all)[-1]
    held = bench.core.status(0).blobs_held
    bench.offer(1, local_offer)
    assert bench.gossip.offers_known == 0
    assert not merges(bench.round("b"))
    assert bench.score(1) == 0
    assert bench.core.status(0).blobs_held <= held + 1


def test_model_that_is_already_stored_is_not_fetched() -> None:
    bench = bench_with(1)
    bench.round("a")
    bench.say(1, offer_of(1, 1, "b"))
    bench.chunk(1, "b")
    effects = bench.train("b")
    assert not merges(effects), "the very same model"
    bench.say(1, offer_of(1, 2, "a"))
    assert not wants(bench, 1), "a stored model is not fetched"
    assert [i.digest for i in merges(bench.train("c"))[0].inputs] == [digest_of("a")]


def test_identical_models_of_two_authors_are_merged_once() -> None:
    bench = bench_with(1, 2)
    bench.say(1, offer_of(1, 1, "same"))
    bench.say(2, offer_of(2, 1, "same"))
    bench.chunk(1, "same")
    bench.say(2, offer_of(2, 2, "same"))
    assert {i.digest for i in merges(bench.round("a"))[0].inputs} == {digest_of("same")}
    bench.round("b")
    bench.round("c")
    assert digest_of("same") in {d.digest for d in Bench.of(fx.Discard, bench.all)}


# --- a pause --------------------------------------------------------------------------------------


def test_paused_node_neither_trains_nor_fetches_until_resumed() -> None:
    bench = bench_with(1, 2)
    bench.do(ev.Pause(True))
    bench.train("a")  # Training was in progress.
    assert offers(bench, 1, bench.all) or offers(bench, 2, bench.all), (
        "the trained model is still offered"
    )
    assert bench.gossip.paused
    assert not Bench.of(fx.TrainModel, bench.wait(5.0))
    bench.say(1, offer_of(1, 1))
    assert not wants(bench, 1)
    effects = bench.do(ev.Pause(False))
    assert Bench.of(fx.TrainModel, effects)
    assert wants(bench, 1)
    assert not bench.gossip.paused


# --- bad offers -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "change", [{"size": SIZE + 1}, {"size": 0}, {"age": (1 << 48) + 1}, {"samples": 1 << 50}]
)
def test_impossible_offers_are_penalized(change: dict[str, int]) -> None:
    bench = bench_with(1)
    offer = replace(offer_of(1, 1).offer, **change)
    bench.say(1, sign_offer(identity(1), SCOPE, offer, True))
    assert bench.score(1) == PENALTY_BAD_OFFER
    assert not bench.said(1)


def test_a_model_may_be_smaller_than_the_largest() -> None:
    """Compressing encodings produce blobs of any size up to their `size_max`."""
    bench = bench_with(1)
    bench.say(1, offer_of(1, 1, size=SIZE // 2))
    assert wants(bench, 1)
    assert bench.score(1) == 0


@pytest.mark.parametrize("kind", ["swarm", "schema", "body", "author", "signature", "context"])
def test_forged_offers_are_penalized_and_never_fetched(kind: str) -> None:
    bench = bench_with(1)
    good = offer_of(1, 1)
    other = offer_of(1, 2)
    match kind:
        case "swarm":
            bad = sign_offer(identity(1), b"x" * 16 + SCHEMA, good.offer, False)
        case "schema":
            bad = sign_offer(identity(1), SCOPE[:-1] + b"?", good.offer, False)
        case "body":
            bad = replace(good, body=other.body)
        case "author":
            bad = sign_offer(identity(2), SCOPE, good.offer, False)
        case "signature":
            bad = replace(good, signature=good.signature[:-1] + bytes((good.signature[-1] ^ 1,)))
        case _:
            bad = replace(good, signature=identity(1).sign(b"other purpose\x00" + SCOPE, good.body))
    bench.say(1, bad)
    assert bench.score(1) == PENALTY_SIGNATURE
    assert not wants(bench, 1)
    assert Bench.of(fx.Hangup, bench.last), "a forged signature is no accident"
    assert bench.gossip.offers_known == 0


def test_a_bad_model_is_blamed_on_its_author() -> None:
    bench = bench_with(1, 2)
    for author in (1, 2):
        receive(bench, author, 1)
    (merge,) = merges(bench.train("a"))
    faults = ((digest_of((1, 1)), "not finite"),)
    bench.do(ev.Merged(digest_of("b"), SIZE, True, (digest_of((2, 1)),), faults))
    assert (bench.score(1), bench.score(2)) == (PENALTY_BAD_MODEL, 0)
    bench.say(1, offer_of(1, 1))
    assert not wants(bench, 1), "the model is not requested again"
    assert len(merge.inputs) == 2


# --- the round ------------------------------------------------------------------------------------


def test_each_model_is_offered_at_once_with_a_new_sequence_number() -> None:
    bench = bench_with(1, 2, 3)
    for sequence in range(1, 20):
        bench.say(1, offer_of(1, sequence, pull=True))
        effects = bench.train(sequence)
        fresh = [o for n in range(130) for o in offers(bench, n, effects)]
        assert len(fresh) in (GossipSettings().fan_out, GossipSettings().fan_out + 1), (
            "the requesting peer gets an offer too"
        )
        assert {(o.sequence, o.digest) for o in fresh} == {(sequence, digest_of(sequence))}
        bench.open(100 + sequence)
        bench.say(100 + sequence, Neighbor(True, True))
        bench.down(100 + sequence)
    pairs = {(o.sequence, o.digest) for n in range(130) for o in offers(bench, n, bench.all)}
    assert len({sequence for sequence, _ in pairs}) == len(pairs), (
        "two models share a sequence number"
    )


def test_trained_model_is_offered_rather_than_the_merged_one() -> None:
    bench = bench_with(1, 2)
    receive(bench, 1, 1)
    (merge,) = merges(bench.train("learned"))
    bench.do(ev.Merged(digest_of("merged"), SIZE, True, tuple(i.digest for i in merge.inputs)))
    bench.befriend(3)
    assert all(
        [o.digest for o in offers(bench, n, bench.all)] == [digest_of("learned")] for n in (1, 2, 3)
    )
    assert Bench.of(fx.SendBlob, bench.say(3, Want(digest_of("learned"), 0, 1)))
    assert bench.core.status(0).digest == digest_of("merged")


def test_pull_request_is_answered_once_with_the_next_model() -> None:
    """The current model would be a round older by the time the peer merges again."""
    bench = bench_with(1, 2, 3, 4)
    bench.round("a")
    quiet = next(n for n in (1, 2, 3, 4) if not offers(bench, n, bench.all))
    for sequence in (1, 2):
        bench.say(quiet, offer_of(quiet, sequence, pull=True))
        assert not offers(bench, quiet)
    offered = [[o.digest for o in offers(bench, quiet, bench.round(name))] for name in "bcdefgh"]
    assert offered[0] == [digest_of("b")]
    assert [] in offered[1:], "later offers go only to sampled peers"


def test_paused_node_answers_a_pull_request_at_once() -> None:
    """A paused node may not produce another model for a long time."""
    bench = bench_with(1, 2, 3, 4)
    bench.round("a")
    quiet = next(n for n in (1, 2, 3, 4) if not offers(bench, n, bench.all))
    bench.do(ev.Pause(True))
    bench.say(quiet, offer_of(quiet, 1, pull=True))
    assert [o.digest for o in offers(bench, quiet)] == [digest_of("a")]


def test_weights_follow_age_and_never_exceed_the_local_weight() -> None:
    bench = bench_with(1, 2, 3)
    receive(bench, 1, 1, age=40, samples=50)
    receive(bench, 2, 1, age=1 << 48, samples=1 << 48)
    receive(bench, 3, 1, age=5, samples=0)
    (merge,) = merges(bench.train("a"))
    weights = {i.digest: i.weight for i in merge.inputs}
    assert merge.own_weight == 1
    assert weights == {digest_of((1, 1)): 1, digest_of((2, 1)): 1, digest_of((3, 1)): 0.25}
    bench.do(ev.Merged(digest_of("b"), SIZE, True, (digest_of((1, 1)),)))
    assert bench.core.status(0).age == 40, (
        "as old as the oldest model used, which isn't more than twice as old as ours"
    )


@pytest.mark.parametrize("share", [0.1, 0.5, 0.9])
def test_self_weight_is_the_local_share_of_the_total(share: float) -> None:
    bench = bench_with(1, 2, gossip=GossipSettings(self_weight=share))
    receive(bench, 1, 1, age=40)
    receive(bench, 2, 1, age=3)
    (merge,) = merges(bench.train("a"))
    whole = merge.own_weight + sum(i.weight for i in merge.inputs)
    assert merge.own_weight / whole == pytest.approx(share)


def test_only_models_for_the_next_merge_are_fetched() -> None:
    """Otherwise a backlog would grow, and models would be stale when they are merged."""
    bench = bench_with(1, 2, 3, 4, gossip=GossipSettings(merge_inputs_max=1))
    for number in (1, 2, 3, 4):
        bench.offer(number, offer_of(number, 1, f"model {number}"))
        if bench.of(fx.Send, bench.last):
            bench.chunk(number, f"model {number}")
    assert (bench.gossip.models_ready, bench.gossip.offers_known) == (1, 3)


def test_rejected_merge_changes_nothing() -> None:
    bench = bench_with(1)
    receive(bench, 1, 1, age=1000)
    assert merges(bench.train("a"))
    effects = bench.do(ev.Merged(digest_of("a"), SIZE, False, ()))
    seen = bench.core.status(0)
    assert (seen.digest, seen.age) == (digest_of("a"), 20)
    assert (bench.gossip.merges, bench.gossip.merges_refused) == (0, 1)
    assert [d.digest for d in Bench.of(fx.Discard, effects)] == [digest_of((1, 1))]
    assert Bench.of(fx.TrainModel, effects), "training continues"


def test_stale_models_are_not_merged() -> None:
    bench = bench_with(1, 2)
    receive(bench, 1, 1)
    bench.say(2, offer_of(2, 1))
    bench.wait(LAPTOP.offer_age_s_max + 1)
    assert not merges(bench.train("a"))
    assert bench.gossip.offers_known == 0
    assert digest_of((1, 1)) in {d.digest for d in Bench.of(fx.Discard, bench.all)}
    assert bench.core.status(0).fetches == 0


def test_models_stay_fresh_during_very_long_rounds() -> None:
    bench = bench_with(1)
    long_s = 3 * LAPTOP.offer_age_s_max
    bench.now += long_s
    bench.round("a")
    receive(bench, 1, 1)
    bench.now += long_s
    assert [i.digest for i in merges(bench.train("b"))[0].inputs] == [digest_of((1, 1))]


def test_stale_offers_and_old_authors_are_evicted() -> None:
    bench = bench_with(1, 50, limits=replace(LAPTOP, fetches_max=1, authors_max=3))
    for author in (1, 50):
        bench.say(author, offer_of(author, 1))
    assert bench.gossip.offers_known == 1
    bench.now += LAPTOP.offer_age_s_max + 1
    bench.say(1, Ping(1))
    assert bench.gossip.offers_known == 0
    for author in range(60, 70):
        bench.open(author)
        bench.deliver(author)
        bench.round(author)
        assert len(bench.core.saved_state(bench.now).merged) <= 3


def test_rounds_respect_the_cycle_time_and_settings_are_validated() -> None:
    bench = Bench(gossip=GossipSettings(cycle_s=3.0))
    assert Bench.of(fx.TrainModel, bench.tick())
    assert not Bench.of(fx.TrainModel, bench.round("a"))
    assert 0 < bench.core.deadline < 3.0, "nodes that start together must not stay in lockstep"
    assert Bench.of(fx.TrainModel, bench.tick(bench.core.deadline - bench.now))
    began = bench.now
    assert not Bench.of(fx.TrainModel, bench.round("b"))
    assert not Bench.of(fx.TrainModel, bench.tick(began + 2.9 - bench.now))
    assert Bench.of(fx.TrainModel, bench.tick(0.11))
    for wrong in (
        {"local_steps": 0},
        {"fan_out": 0},
        {"merge_inputs_max": 0},
        {"cycle_s": -1},
        {"self_weight": 1.0},
    ):
        with pytest.raises(ValueError, match=next(iter(wrong))):
            GossipSettings(**wrong)  # type: ignore[arg-type]
    for wrong in ({"schema": b"short"}, {"samples": -1}, {"samples": (1 << 48) + 1}):
        with pytest.raises(ValueError, match=r"digest|samples"):
            CoreSettings(
                **{"swarm": "x", "schema": SCHEMA, "samples": 1, "model_bytes_max": SIZE, **wrong}
            )  # type: ignore[arg-type]


def steps_asked_for(step_s: float, settings: GossipSettings, age: int) -> list[int]:
    """Return the local steps of each round until the model reaches the given age."""
    bench = Bench(gossip=settings)
    asked = list[int]()
    [train] = Bench.of(fx.TrainModel, bench.tick())
    while train.age < age:
        asked.append(train.steps)
        bench.now += train.steps * step_s
        effects = bench.do(ev.ModelTrained(digest_of(len(asked)), SIZE, train.steps, 1.0))
        rest_s = gossip_mode(bench.core)._rounds.deadline - bench.now
        [train] = Bench.of(fx.TrainModel, effects) or Bench.of(fx.TrainModel, bench.tick(rest_s))
    return asked


def test_round_length_grows_with_age_and_fills_the_cycle() -> None:
    slow = steps_asked_for(0.3, GossipSettings(), 900)
    assert slow[:40] == [2] * 40
    assert slow == sorted(slow)
    assert slow[-1] == 20
    assert max(steps_asked_for(0.3, GossipSettings(local_steps=5), 300)) == 5
    paced = steps_asked_for(0.1, GossipSettings(cycle_s=1.0), 100)
    assert set(paced[1:]) == {10}, "ten steps fit into a second"
    assert set(steps_asked_for(0.001, GossipSettings(cycle_s=1.0), 100)[1:]) == {20}


def test_offer_table_is_bounded_and_forgets_offers_of_lost_peers() -> None:
    bench = bench_with(1, 2, 3, 4, 5, limits=replace(LAPTOP, fetches_max=1, offers_max=3))
    for author in range(1, 6):
        bench.say(author, offer_of(author, 1))
    assert bench.gossip.offers_known == 3
    bench.down(5)
    assert bench.gossip.offers_known == 2


def test_bad_chunk_frees_the_fetch_slot_at_once() -> None:
    bench = bench_with(1, 2, limits=replace(LAPTOP, fetches_max=1))
    bench.say(1, offer_of(1, 1))
    bench.raw(1, bytes((VERSION, 12)) + digest_of((1, 1)) + bytes(5) + bytes(SIZE))
    assert bench.score(1) > 0
    assert not gossip_mode(bench.core)._fetcher._fetching
    bench.say(2, offer_of(2, 1))
    assert wants(bench, 2)


def resting(**settings: object) -> Bench:
    """A core between its second round and its third, which begins 10 s after the second."""
    bench = bench_with(1, 2, 3, gossip=GossipSettings(cycle_s=10.0, **settings))  # type: ignore[arg-type]
    bench.round("a")
    bench.wait(bench.core.deadline - bench.now)
    bench.round("b")
    return bench


def test_merge_follows_the_idle_time() -> None:
    """The peers' progress then spreads with the next offer, one round earlier."""
    bench = resting()
    receive(bench, 1, 1)
    assert not merges(bench.wait(9.0))
    (merge,) = merges(bench.wait(1.0))
    assert Bench.of(
        fx.TrainModel, bench.do(ev.Merged(digest_of("m"), SIZE, True, (merge.inputs[0].digest,)))
    )


def test_offers_from_before_the_last_merge_are_fetched_late() -> None:
    bench = resting(merge_inputs_max=1)
    bench.say(1, offer_of(1, 1))
    bench.now += 1.0
    bench.chunk(1, (1, 1))
    for number in (2, 3):
        bench.say(number, offer_of(number, 1))
    (merge,) = merges(bench.wait(10.0))
    bench.do(ev.Merged(digest_of("m"), SIZE, True, (merge.inputs[0].digest,)))
    for after_s, fetches in ((6.0, 0), (2.0, 1)):
        bench.wait(after_s)
        assert bench.status.fetches == fetches, (
            "the next merge is near, and there is no newer offer"
        )


# --- blobs are held as long as they are needed ----------------------------------------------------


@pytest.mark.quality
def test_hundreds_of_rounds_leak_nothing_and_discard_nothing_twice() -> None:
    swarm = fake_swarm(3, contacts=range(3))
    held: Counter[int] = Counter()
    swarm.run(180)
    bound = LAPTOP.serve_models_max + LAPTOP.models_ready_max + 2
    merged: Counter[tuple[int, bytes]] = Counter()
    for _, number, effect in swarm.history:
        if isinstance(effect, fx.Merge):
            merged.update((number, i.digest) for i in effect.inputs)
    for number, core in swarm.cores.items():
        seen = core.status(swarm.now)
        held[number] = len(swarm[number].blobs)
        assert seen.sequence >= 250
        assert gossip_mode(core).status().merges >= 125
        assert seen.blobs_held <= bound
        assert held[number] <= bound + 1, "the core does not own the blob in progress yet"
        discards = swarm.effects(fx.Discard, number)
        assert len(set(discards)) == len(discards), "models are random, so each is discarded once"
    assert set(merged.values()) == {1}
    assert not swarm.faults
