"""Scaled entries are exact, and a log's scale grows only as fast as every ledger allows."""

import math
import random
from collections.abc import Sequence
from itertools import permutations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.sparse.code import HEADER_BYTES, SLICE, SparseCode, UpdateHeader
from p2pnode.protocols.sparse.model import UNIT, Portion
from p2pnode.protocols.sparse.quantization import decode
from p2pnode.protocols.sparse.scales import SCALE, SCALES_MAX, SHIFT_MAX, Scale, pack_scales
from p2pnode.protocols.wire.entries import EntryRange, SavedLedger, SignedBatch
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.learners import FlatModel, sparse_model_of
from tests.support.ledgers import SCOPE, compact_to, identity, log_of, vector_of
from tests.support.sparse_entries import drawn

CPU = torch.device("cpu")
HEADER = UpdateHeader()
CODE = SparseCode(20_001)  # Two slices.
SCALES = (Scale(0, 3), Scale(100, 0), Scale(5000, SHIFT_MAX))
AUTHOR = 2
READER = 3


def scaled(scales: Sequence[Scale], seed: int = 0) -> bytes:
    return drawn(CODE, seed=seed, scales=scales)


def model_of(*sizes: int) -> FlatModel:
    return sparse_model_of(nn.ParameterList(torch.zeros(size) for size in sizes), log_of(AUTHOR))


def publish(model: FlatModel, count: int = 1) -> bytes:
    return model.publish(count, HEADER, Portion()).codes


# The wire format


@pytest.mark.parametrize("number", [1, SCALES_MAX])
def test_a_batch_round_trips_and_states_its_scales_once(number: int) -> None:
    code = SparseCode(64 * SLICE)
    count = code.batch_entries
    plain = drawn(code, count)
    scales = [Scale(1000 * index, SHIFT_MAX - index) for index in range(number)]
    codes = drawn(code, count, scales=scales)
    assert code.unpack(code.pack(codes), count) == codes
    assert len(code.pack(codes)) == len(code.pack(plain)) + number * SCALE.size
    assert code.header(codes) == code.header(plain)


def test_a_batch_ends_where_the_scales_change() -> None:
    entry = scaled([Scale(0, 1)])
    assert CODE.count_batchable(entry + entry) == 2
    for other in ([], [Scale(0, 2)], [Scale(1, 1)]):
        assert CODE.count_batchable(entry + scaled(other)) == 1


@pytest.mark.parametrize(
    "scales",
    [
        [Scale(0, SHIFT_MAX + 1)],
        [Scale(CODE.length, 1)],
        [Scale(5, 1), Scale(5, 2)],
        [Scale(5, 1), Scale(4, 2)],
        [Scale(index, 1 + index % 2) for index in range(SCALES_MAX + 1)],
    ],
)
def test_rejects_malformed_scales(scales: list[Scale]) -> None:
    payload = bytearray(CODE.pack(scaled([])))
    payload[0] = len(scales)
    payload[HEADER_BYTES:HEADER_BYTES] = pack_scales(scales)
    with pytest.raises(ValueError, match="scales"):
        CODE.unpack(bytes(payload), 1)


def test_rejects_truncated_scales() -> None:
    payload = CODE.pack(scaled(SCALES))
    for length in range(len(SCALES) * SCALE.size + 1):
        with pytest.raises(ValueError, match="aren't 1 entries"):
            CODE.unpack(payload[: HEADER_BYTES + length], 1)


@settings(max_examples=100, deadline=None)
@given(st.integers(0, HEADER_BYTES + len(SCALES) * SCALE.size), st.integers(0, 255))
def test_altered_scales_are_canonical_or_rejected(offset: int, byte: int) -> None:
    payload = bytearray(CODE.pack(scaled(SCALES)))
    payload[offset] = byte
    try:
        codes = CODE.unpack(bytes(payload), 1)
    except ValueError:
        return
    assert CODE.pack(codes) == payload
    assert decode(CODE, codes, CPU).abs().max() <= CODE.value_max << SHIFT_MAX


# Sums


def test_a_scale_applies_from_its_start_up_to_the_next_scale() -> None:
    plain = decode(CODE, scaled([]), CPU)
    entry = scaled([Scale(10, SHIFT_MAX), Scale(100, 1)])
    expected = torch.cat([plain[:10], plain[10:100].long() * 2**SHIFT_MAX, plain[100:] * 2])
    assert torch.equal(decode(CODE, entry, CPU), expected)


def test_sums_beyond_int32_are_exact_in_any_order() -> None:
    spans = [
        EntryRange(log_of(seed), 0, scaled(scales, seed) * CODE.slices)
        for seed, scales in enumerate([(), SCALES, [Scale(0, SHIFT_MAX)]], 1)
    ]
    expected = torch.zeros(CODE.parameters, dtype=torch.int64)
    for span in spans:
        expected += decode(CODE, span.codes, CPU)[: CODE.parameters]
    assert expected.abs().max() > 2**32
    for order in permutations(spans):
        model = model_of(CODE.parameters)
        model.add(*order)
        assert torch.equal(model.sums.values, expected)


# Publishing


def test_the_scale_doubles_until_it_carries_the_change_and_then_ends() -> None:
    model = model_of(1, 7)
    model.local[0] = 1000
    shifts = [model.code.largest_shift(publish(model)) for _ in range(16)]
    assert shifts[:8] == list(range(1, 9))
    assert shifts[-1] == 0
    assert float(model.shared_parameters()[0]) == pytest.approx(1000)


def test_a_tensor_with_large_changes_does_not_coarsen_its_neighbor() -> None:
    model = model_of(4, 96)
    for _ in range(40):
        model.local[:4] += 1e5
        model.local[4:] += 0.01
        publish(model)
    shared = model.shared_parameters()
    assert shared[:4].tolist() == pytest.approx([4e6] * 4, rel=0.05)
    assert shared[4:].tolist() == pytest.approx([0.4] * 96, abs=0.15)


@pytest.mark.parametrize(("change", "is_carried"), [(0, False), (UNIT, False), (2 * UNIT, True)])
def test_only_changes_above_one_unit_are_carried(change: float, is_carried: bool) -> None:
    model = model_of(100)
    model.local.fill_(change)
    publish(model)
    assert bool(model.sums.values.any()) == is_carried


def test_publishes_a_model_with_an_empty_tensor() -> None:
    model = model_of(8, 0, 8)
    model.local.fill_(100)
    assert model.code.largest_shift(publish(model)) == 1


# With a ledger


def ledger_for(number: int, code: SparseCode, saved: SavedLedger | None = None) -> Ledger:
    return Ledger(identity(number).peer, SCOPE, code, LAPTOP, saved=saved or SavedLedger())


def sign(ledger: Ledger, codes: bytes) -> tuple[SignedBatch, ...]:
    ledger.append_own(codes)
    return ledger.sign(identity(AUTHOR), ledger.unpublished, LAPTOP.batch_entries_max)


def after_event(event: str, reader: Ledger, code: SparseCode) -> Ledger:
    """Return the ledger that receives the author's next entries."""
    if event == "compaction":
        compact_to(reader, reader.counts())
    elif event == "adoption":
        newcomer = ledger_for(READER, code)
        newcomer.adopt(vector_of(reader))
        return newcomer
    elif event == "restart":
        batches = reader.batches_from(log_of(AUTHOR), 0, reader.memory_bytes)
        return ledger_for(READER, code, SavedLedger(batches=batches))
    return reader


@pytest.mark.parametrize("event", ["compaction", "adoption", "restart", "trainer restart"])
@pytest.mark.parametrize(
    "sizes",
    [[20, 1], [30] * 3 * SCALES_MAX, [3 * SLICE, 7, 2 * SLICE + 1, 100]],
    ids=["one slice", "more tensors than scales", "many slices"],
)
def test_a_ledger_accepts_all_that_a_model_publishes(sizes: list[int], event: str) -> None:
    """Entries come in fragments of any length, which also cross the ends of updates."""
    rng = random.Random(0)
    model = model_of(*sizes)
    code = model.code
    author = ledger_for(AUTHOR, code)
    reader = ledger_for(READER, code)
    replica = model_of(*sizes)
    shifts = []
    for turn in range(30):
        if turn == 13:
            reader = after_event(event, reader, code)
        if turn == 13 and event == "trainer restart":
            model = model_of(*sizes)
            model.replace_sum(replica.counts, replica.sums.values)
        if turn == 25:
            model.local.copy_(model.shared_parameters())  # The scale falls, and has to grow again.
        else:
            for tensor in model.local.split(sizes):
                tensor += math.ldexp(1, rng.randint(-10, 14))
        codes = publish(model, rng.randint(1, code.slices + 1))
        shifts.append(code.largest_shift(codes))
        for batch in sign(author, codes):
            assert reader.add(batch, now=turn) == (batch,)
            replica.add(EntryRange(batch.log, batch.first, code.unpack(batch.payload, batch.count)))
    assert shifts[12] > 3, "the event comes while the scale is large"
    assert reader.digest == author.digest
    assert replica.digest == model.digest


@pytest.mark.parametrize("event", ["nothing", "compaction", "adoption", "restart"])
@pytest.mark.parametrize(
    ("shifts", "allowed"),
    [([], 1), ([1], 1), ([1, 0], 2), ([0, 1, 2], 2), ([1, 1, 2, 0], 3), ([1, 1, 2, 2, 0, 0], 1)],
)
def test_a_ledger_refuses_a_jump_in_scale(shifts: list[int], allowed: int, event: str) -> None:
    """An update has two entries."""
    for shift in (allowed, allowed + 1):
        author = ledger_for(AUTHOR, CODE)
        reader = ledger_for(READER, CODE)
        for batch in sign(author, b"".join(scaled([Scale(0, each)]) for each in shifts)):
            assert reader.add(batch, now=0.0)
        reader = after_event(event, reader, CODE)
        [batch] = sign(author, scaled([Scale(0, shift)]))
        assert (reader.add(batch, now=0.0) == ()) == (shift > allowed)
