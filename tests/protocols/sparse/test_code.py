"""The encoding of sparse updates is canonical and portable, and rejects anything else."""

from hashlib import sha256

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.protocols.sparse.code import (
    COMPRESSION_RATIO,
    HEADER_BYTES,
    LEVELS,
    NEGATIVE,
    PAYLOAD_BYTES_MAX,
    SLICE,
    SparseCode,
    UpdateHeader,
)
from p2pnode.protocols.sparse.quantization import decode
from p2pnode.protocols.sparse.scales import SCALES_MAX, Scale
from tests.support.sparse_entries import drawn, largest_entry

CPU = torch.device("cpu")
SIZES = [1, 17, 4096, 4097, 9_999, 10_000, SLICE, SLICE + 1, 25_450, 64 * SLICE, 1_775_234]
# Digest of entries that `drawn` returns for 25,450 parameters. Machines that disagree on it end up
# with different models.
GOLDEN = "94481209be78d90c4b17163abd06a81a9a62d5780df0e995ceef46687a97764d"


@pytest.mark.parametrize("parameters", [*SIZES, 10**9])
def test_the_longest_batch_round_trips_and_fits_a_payload(parameters: int) -> None:
    code = entry_code(SparseCode(parameters).name)
    assert isinstance(code, SparseCode)
    scales = [Scale(start, 1) for start in range(min(code.length, SCALES_MAX))]
    codes = drawn(code, code.batch_entries, scales=scales)
    assert code.unpack(code.pack(codes), code.batch_entries) == codes
    assert len(code.pack(codes)) <= PAYLOAD_BYTES_MAX


def test_bits_per_parameter() -> None:
    code = SparseCode(64 * SLICE)
    count = code.batch_entries
    bits = 8 * len(code.pack(drawn(code, count))) / (count * SLICE)
    assert bits < 0.82
    assert 8 * code.update_bytes / code.parameters == pytest.approx(bits, rel=0.02)


def test_encoding_matches_golden_bytes() -> None:
    code = SparseCode(25_450)
    codes = drawn(code, code.batch_entries)
    whole = LEVELS.astype("<i8").tobytes() + codes + code.pack(codes)
    whole += decode(code, codes, CPU).numpy().astype("<i4").tobytes()
    assert sha256(whole).hexdigest() == GOLDEN


def test_entry_changes_the_stated_parameters() -> None:
    code = SparseCode(630)
    blocks = np.zeros((1, 1, 64), np.uint8)
    blocks[0, 0, :2] = 16, 2 | (NEGATIVE | 5) << 4
    values = decode(code, code.entries(UpdateHeader(), blocks), CPU).tolist()
    assert {index: value for index, value in enumerate(values) if value} == {126: 4, 567: -4}


@pytest.mark.parametrize("half_byte", range(16))
def test_no_half_byte_changes_more_than_one_value_by_the_limit(half_byte: int) -> None:
    code = SparseCode(4810)
    entry = largest_entry(code, half_byte)
    sizes = decode(code, entry, CPU).abs().view(code.blocks, COMPRESSION_RATIO, -1).sum(1)
    assert sizes.unique().tolist() == [code.value_max if 1 <= half_byte % 8 <= 5 else 0]


def test_entries_decode_as_they_do_alone_and_have_their_sizes() -> None:
    code = SparseCode(2 * SLICE + 5)
    entries = [largest_entry(code), *(drawn(code, seed=seed) for seed in range(4))]
    alone = [decode(code, entry, CPU) for entry in entries]
    assert torch.equal(decode(code, b"".join(entries), CPU), torch.cat(alone))
    assert code.sizes(b"".join(entries)) == [values.abs().sum() for values in alone]


def test_batch_ends_when_it_is_full_or_the_header_changes() -> None:
    code = SparseCode(64 * SLICE)
    entry = drawn(code)
    assert code.count_batchable(40 * entry) == 4
    assert code.count_batchable(3 * entry) == 3
    assert code.count_batchable(2 * entry + largest_entry(code) + entry) == 2


@pytest.mark.parametrize("flags", range(8))
def test_flags_cross_the_wire_and_leave_the_values_unchanged(flags: int) -> None:
    code = SparseCode(64 * SLICE)
    plain = drawn(code)
    entry = bytes([plain[0] | flags << 5]) + plain[1:]
    header = code.header(entry)
    assert 4 * header.votes + 2 * header.is_corrected + header.is_empty == flags
    assert entry.startswith(header.pack())
    assert code.unpack(code.pack(entry), 1) == entry
    assert torch.equal(decode(code, entry, CPU), decode(code, plain, CPU))
    assert code.count_batchable(entry + plain) == (1 if flags else 2)


def test_header_round_trips_with_rounded_counts() -> None:
    exact = UpdateHeader(
        samples=0,
        steps=30,
        total_steps=4095,
        gradient_scale=0.125,
        stride=0.25,
        votes=True,
        interval_s=1.2,
    )
    assert UpdateHeader.unpack(exact.pack()) == exact
    for count in (*range(1, 300), 60_000, 10**10):
        rounded = UpdateHeader.unpack(UpdateHeader(samples=count).pack()).samples
        assert rounded == pytest.approx(count, rel=1 / 16)
    assert UpdateHeader.unpack(UpdateHeader(samples=10**30).pack()).samples > 10**10
    for byte in range(256):
        data = bytes((0, *[byte] * (HEADER_BYTES - 1)))
        assert UpdateHeader.unpack(data).pack() == data


@pytest.mark.parametrize("parameters", SIZES)
def test_consecutive_entries_cover_each_parameter_once(parameters: int) -> None:
    code = SparseCode(parameters)
    covered = np.zeros(parameters, int)
    for step in range(code.slices):
        first, last = code.slice_of(step)
        assert 0 < last - first <= code.length
        covered[first:last] += 1
    assert (covered == 1).all()
    assert code.slice_of(code.slices) == code.slice_of(0)


@settings(max_examples=100, deadline=None)
@given(st.data())
def test_arbitrary_payload_is_canonical_or_rejected(data: st.DataObject) -> None:
    code = SparseCode(20_001)
    payload = bytearray(code.pack(drawn(code, code.batch_entries)))
    for _ in range(data.draw(st.integers(1, 3))):
        payload[data.draw(st.integers(0, len(payload) - 1))] = data.draw(st.integers(0, 255))
    if data.draw(st.booleans()):
        del payload[data.draw(st.integers(0, len(payload))) :]
    try:
        codes = code.unpack(bytes(payload), code.batch_entries)
    except ValueError:
        return
    assert code.pack(codes) == payload, "the encoding is canonical"
    assert decode(code, codes, CPU).abs().max() <= code.value_max


def test_rejects_a_level_above_the_limit_in_any_block() -> None:
    code = SparseCode(20_001)
    payload = code.pack(drawn(code, 2))
    for offset in range(HEADER_BYTES, len(payload), 1 + code.columns // 2):
        for level in (code.levels, 255):
            with pytest.raises(ValueError, match="above the limit"):
                code.unpack(payload[:offset] + bytes([level]) + payload[offset + 1 :], 2)


def test_rejects_malformed_entries_and_code_names() -> None:
    code = SparseCode(20_001)
    payload = code.pack(drawn(code))
    wrong = [
        (b"", 1),
        (payload[:3], 1),
        (payload[:-1], 1),
        (payload + b"\0", 1),
        (b"\x07" + payload[1:], 1),  # It lacks the scales that it announces.
        (payload[:HEADER_BYTES], 0),
        (payload, 2),
        (payload + 2 * payload[HEADER_BYTES:], 3),  # More than a batch.
    ]
    for data, count in wrong:
        with pytest.raises(ValueError, match=f"aren't {count} entries"):
            code.unpack(data, count)
    for name in (
        "sparse-",
        "sparse-0",
        "sparse-x",
        "sparse--1",
        "sparse-27-3",
        "sparse-110592-1in4",
    ):
        with pytest.raises(ValueError, match="unknown code"):
            entry_code(name)


def test_maximum_change_shrinks_with_model_size() -> None:
    largest = [
        SparseCode(parameters).value_max * 2.0**-24
        for parameters in (100, 4_810, 207_178, 993_760, 25_000_000)
    ]
    assert largest == pytest.approx([0.59, 0.15, 0.044, 0.029, 0.0093], rel=0.05)
