"""A core's saved state: encoding, damaged data, size limits, and its effect after a restart."""

import contextlib
from dataclasses import replace

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api.saved_state import (
    SAVED_STATE_BYTES_MAX,
    SavedState,
    decode_saved_state,
    encode_saved_state,
)
from p2pnode.protocols.membership.peer_scores import PENALTY_GRAYLIST
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest
from p2pnode.protocols.wire.messages import Want
from tests.support.core import Bench, bench_with, digest_of, make_core, offer_of
from tests.support.core_tables import check_tables

OFFER = offer_of(1, 5, size=10 * CHUNK_BYTES + 1)

peers = st.binary(min_size=32, max_size=32).map(PeerId)
amounts = st.floats(0, 1e12)
memories = st.builds(
    SavedState,
    merged=st.lists(st.just(OFFER)).map(tuple),
    scores=st.lists(st.tuples(peers, amounts)).map(tuple),
)


@given(memories)
@settings(deadline=None)
def test_saved_state_round_trips(memory: SavedState) -> None:
    assert decode_saved_state(encode_saved_state(memory), LAPTOP) == memory


@pytest.mark.quality
def test_largest_saved_state_fits_the_size_limit() -> None:
    signed = offer_of(1, (1 << 53) - 1, size=3000)
    signed = replace(signed, offer=replace(signed.offer, size=LAPTOP.model_bytes_max))
    peer = signed.offer.author
    full = SavedState(
        merged=(signed,) * LAPTOP.authors_max,
        scores=((peer, 1e300),) * LAPTOP.scores_max,
    )
    assert len(encode_saved_state(full)) <= SAVED_STATE_BYTES_MAX


def test_overlong_tables_keep_their_newest_rows() -> None:
    heard = tuple(offer_of(number, number) for number in range(9))
    seen = decode_saved_state(
        encode_saved_state(SavedState(merged=heard)),
        replace(LAPTOP, authors_max=3),
    )
    assert [row.offer.sequence for row in seen.merged] == [6, 7, 8]


@given(memories, st.data())
@settings(deadline=None)
def test_damaged_bytes_decode_or_raise_value_error(memory: SavedState, data: st.DataObject) -> None:
    good = bytearray(encode_saved_state(memory))
    for _ in range(data.draw(st.integers(1, 3))):
        good[data.draw(st.integers(0, len(good) - 1))] ^= data.draw(st.integers(1, 255))
    with contextlib.suppress(ValueError):
        assert isinstance(decode_saved_state(bytes(good), LAPTOP), SavedState)


@given(memories, st.data())
@settings(deadline=None)
def test_truncated_or_padded_bytes_are_rejected(memory: SavedState, data: st.DataObject) -> None:
    good = encode_saved_state(memory)
    for bad in (good[: data.draw(st.integers(0, len(good) - 1))], good + b"\x00"):
        with pytest.raises(ValueError, match="saved state"):
            decode_saved_state(bad, LAPTOP)


@pytest.mark.parametrize(
    "tables",
    [
        None,
        [],
        [2, [], []],
        [1, [], [], []],
        [True, [], [], []],
        [2, [], [], {}],
        [2, [], [], [], []],
        [2, [[b"", OFFER.signature]], [], []],
        [2, [[OFFER.body, b""]], [], []],
        [2, [[OFFER.body]], [], []],
        [2, [7], [], []],
        [2, [], [[b"x" * 32, float("nan")]], []],
        [2, [], [[b"x" * 32, -1.0]], []],
        [2, [], [[b"x" * 32, 0]], []],
    ],
)
def test_invalid_tables_are_rejected(tables: object) -> None:
    with pytest.raises(ValueError, match="saved state"):
        decode_saved_state(msgpack.packb(tables), LAPTOP)


def test_oversized_saved_state_is_rejected() -> None:
    with pytest.raises(ValueError, match=str(SAVED_STATE_BYTES_MAX + 1)):
        decode_saved_state(bytes(SAVED_STATE_BYTES_MAX + 1), LAPTOP)


# --- restarts -------------------------------------------------------------------------------------


def merged(bench: Bench, name: object) -> list[Digest]:
    """Run one round and return the digests of the merged models."""
    return [
        model.digest for merge in Bench.of(fx.Merge, bench.round(name)) for model in merge.inputs
    ]


def test_model_is_not_merged_again_after_a_restart() -> None:
    bench = bench_with(1, 2)
    for author in (1, 2):
        bench.say(author, offer_of(author, 5))
        bench.chunk(author, (author, 5))
    assert set(merged(bench, "a")) == {digest_of((1, 5)), digest_of((2, 5))}
    bench.restart(3600.0)
    bench.tick()
    bench.befriend(1, 2)
    for sequence in (5, 4):
        bench.say(1, offer_of(1, sequence))
        assert not bench.sent(Want, 1)
    assert not merged(bench, "b")
    bench.say(1, offer_of(1, 6))
    bench.chunk(1, (1, 6))
    assert merged(bench, "c") == [digest_of((1, 6))], "a new model is merged"


def test_graylist_survives_a_restart_and_then_decays() -> None:
    bench = Bench()
    bench.tick()
    for number in (1, 2):
        bench.open(number)
    while bench.score(1) < PENALTY_GRAYLIST:
        bench.raw(1, b"\x01\xff")
    bench.raw(2, b"\x01\xff")
    little = bench.score(2)
    bench.restart(60.0)
    bench.tick()
    bench.up(1)
    assert Bench.of(fx.Hangup, bench.last)
    bench.open(2)
    assert not Bench.of(fx.Hangup, bench.last)
    assert bench.score(2) == pytest.approx(little)
    bench.down(1)
    bench.wait(2 * LAPTOP.penalty_half_life_s)
    bench.up(1)
    assert not Bench.of(fx.Hangup, bench.last)


def test_restored_state_respects_the_limits() -> None:
    few = replace(LAPTOP, authors_max=3, scores_max=2)
    rows = [PeerId(bytes([number] * 32)) for number in range(9)]
    heard = tuple(offer_of(number, 1) for number in range(9))
    core = make_core(
        0, limits=few, memory=SavedState(merged=heard, scores=tuple((p, 9.0) for p in rows))
    )
    check_tables(core)
    assert core.saved_state(0.0).merged == heard[-3:]
