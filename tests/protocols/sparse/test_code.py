"""The encoding of sparse updates is canonical and portable, and rejects anything else."""

from __future__ import annotations

from hashlib import sha256

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.protocols.sparse.code import (
    BLOCK,
    COMPRESSION_RATIOS,
    HEADER_BYTES,
    LEVELS,
    NORM_FACTOR_MAX,
    PAYLOAD_BYTES_MAX,
    SLICE,
    SparseCode,
    UpdateHeader,
)
from p2pnode.protocols.sparse.scales import SCALES_MAX, Scale

SIZES = [1, 17, 4096, 4097, 9_999, 10_000, SLICE, SLICE + 1, 25_450, 64 * SLICE, 1_775_234]
# Digest of entries that `drawn` returns for 25,450 parameters. Machines that disagree on it end up
# with different models.
GOLDEN = "4c09f74bc40e985030f345063a5476234c5c48e0411de794fbaadce457780329"


def block_lengths(code: SparseCode) -> list[int]:
    return [min(code.block, code.length - first) for first in range(0, code.length, code.block)]


def drawn(code: SparseCode, ratio: int, seed: int = 0, steps: int = 30) -> bytes:
    """Return a random entry."""
    rng = np.random.default_rng(seed)
    kept = code.kept(ratio)
    places = np.array(
        [np.sort(rng.choice(length, kept, replace=False)) for length in block_lengths(code)]
    )
    low = rng.integers(0, code.levels(ratio), code.blocks)
    return code.entry(
        UpdateHeader(compression_ratio=ratio, samples=600, steps=steps),
        places,
        low,
        rng.integers(low, code.levels(ratio)),
        rng.integers(0, 2, places.shape),
        rng.integers(0, 2, places.shape),
    )


def drawn_batch(code: SparseCode, ratio: int) -> bytes:
    """Return as many random entries as a batch holds."""
    return b"".join(drawn(code, ratio, seed) for seed in range(code.batch_entries(ratio)))


@pytest.mark.parametrize("parameters", SIZES)
def test_batches_round_trip(parameters: int) -> None:
    code = entry_code(SparseCode(parameters).name)
    assert isinstance(code, SparseCode)
    for ratio in COMPRESSION_RATIOS:
        count = code.batch_entries(ratio)
        codes = drawn_batch(code, ratio)
        assert len(codes) == count * code.entry_bytes
        assert code.unpack(code.pack(codes), count) == codes


@pytest.mark.parametrize("parameters", SIZES)
def test_longest_encoding_fits_a_batch(parameters: int) -> None:
    code = SparseCode(parameters)
    levels = np.zeros(code.blocks, np.int64)
    for ratio in COMPRESSION_RATIOS:
        kept = code.kept(ratio)
        places = np.array([np.arange(length - kept, length) for length in block_lengths(code)])
        flags = np.zeros_like(places)
        entry = code.entry(
            UpdateHeader(compression_ratio=ratio), places, levels, levels, flags, flags
        )
        entry = code.with_scales(entry, [[Scale(start, 1) for start in range(SCALES_MAX)]])
        assert len(code.pack(entry * code.batch_entries(ratio))) <= PAYLOAD_BYTES_MAX


@pytest.mark.parametrize(("ratio", "bits_max"), [(8, 0.82), (64, 0.153), (256, 0.049)])
def test_bits_per_parameter(ratio: int, bits_max: float) -> None:
    code = SparseCode(64 * SLICE)
    count = code.batch_entries(ratio)
    bits = 8 * len(code.pack(drawn_batch(code, ratio))) / (count * SLICE)
    assert bits < bits_max
    assert 8 * code.update_bytes(ratio) / code.parameters == pytest.approx(bits, rel=0.02)
    assert count * code.blocks * code.kept(ratio) >= 3200, "a batch's overhead stays small"


def test_encoding_matches_golden_bytes() -> None:
    code = SparseCode(25_450)
    whole = LEVELS.astype("<i8").tobytes()
    for ratio in COMPRESSION_RATIOS:
        codes = drawn_batch(code, ratio)
        places, values = code.integers(codes, 1)
        whole += codes + code.pack(codes)
        whole += places.astype("<i8").tobytes() + values.astype("<i4").tobytes()
    assert sha256(whole).hexdigest() == GOLDEN


def test_entry_changes_the_stated_parameters() -> None:
    code = SparseCode(512)
    flags = np.array([[0, 1]])
    levels = np.array([8])
    places = np.array([[3, 500]])
    entry = code.entry(
        UpdateHeader(compression_ratio=256), places, levels, 2 * levels, flags, 1 - flags
    )
    indices, changes = code.integers(entry)
    assert (indices.tolist(), changes.tolist()) == ([3, 500], [-2, 4])


def test_entries_of_mixed_compression_ratios_decode_as_they_do_alone() -> None:
    code = SparseCode(2 * SLICE + 5)
    entries = [drawn(code, ratio, seed) for seed, ratio in enumerate((8, 8, 256, 4, 64, 64))]
    alone = [code.integers(entry, step) for step, entry in enumerate(entries, 7)]
    codes = b"".join(entries)
    indices, changes = code.integers(codes, 7)
    assert np.array_equal(indices, np.concatenate([part for part, _ in alone]))
    assert np.array_equal(changes, np.concatenate([part for _, part in alone]))
    assert code.sizes(codes) == [np.abs(part).sum() for _, part in alone]
    assert code.header(codes).compression_ratio == 64
    for step, (part, _) in enumerate(alone, 7):
        first, last = code.slice_of(step)
        assert first <= part.min() <= part.max() < last


def test_batch_ends_when_it_is_full_or_the_header_changes() -> None:
    code = SparseCode(64 * SLICE)
    entry = drawn(code, 64)
    assert code.count_batchable(40 * entry) == 16
    assert code.count_batchable(3 * entry) == 3
    assert code.count_batchable(2 * entry + drawn(code, 64, steps=60) + entry) == 2


@pytest.mark.parametrize("flags", range(8))
def test_flags_cross_the_wire_and_leave_the_values_unchanged(flags: int) -> None:
    code = SparseCode(64 * SLICE)
    plain = drawn(code, 64)
    entry = bytes([plain[0] | flags << 5]) + plain[1:]
    header = code.header(entry)
    assert 4 * header.votes + 2 * header.is_corrected + header.is_empty == flags
    assert header.compression_ratio == 64
    assert entry.startswith(header.pack())
    assert code.unpack(code.pack(entry), 1) == entry
    assert np.array_equal(code.integers(entry, 0), code.integers(plain, 0))
    assert code.count_batchable(entry + plain) == (1 if flags else 2)


def test_header_with_an_unknown_ratio_is_rejected_whatever_its_flags() -> None:
    for first in range(256):
        if first % 32 >= len(COMPRESSION_RATIOS):
            with pytest.raises(ValueError, match="ratio"):
                UpdateHeader.unpack(bytes([first]).ljust(HEADER_BYTES, b"\0"))


def test_header_round_trips_with_rounded_counts() -> None:
    exact = UpdateHeader(
        compression_ratio=256,
        samples=0,
        steps=30,
        total_steps=4095,
        gradient_scale=0.125,
        stride=0.25,
        votes=True,
        requested_compression_ratio=16,
    )
    assert UpdateHeader.unpack(exact.pack()) == exact
    for count in (*range(1, 300), 60_000, 10**10):
        rounded = UpdateHeader.unpack(
            UpdateHeader(compression_ratio=8, samples=count).pack()
        ).samples
        assert rounded == pytest.approx(count, rel=1 / 16)
    assert (
        UpdateHeader.unpack(UpdateHeader(compression_ratio=8, samples=10**30).pack()).samples
        > 10**10
    )
    for byte in range(256):
        data = bytes((0, 0, *[byte] * (HEADER_BYTES - 2)))
        assert UpdateHeader.unpack(data).pack() == data


@pytest.mark.parametrize("parameters", [17, SLICE + 1, 3 * SLICE])
def test_consecutive_entries_cover_all_parameters(parameters: int) -> None:
    code = SparseCode(parameters)
    covered = np.zeros(parameters, bool)
    for step in range(code.slices):
        first, last = code.slice_of(step)
        assert last - first == code.length
        covered[first:last] = True
    assert covered.all()
    assert code.slice_of(code.slices) == code.slice_of(0)
    assert code.block <= BLOCK


@settings(max_examples=100, deadline=None)
@given(st.data())
def test_arbitrary_payload_is_canonical_or_rejected(data: st.DataObject) -> None:
    code = SparseCode(20_001)
    ratio = data.draw(st.sampled_from(COMPRESSION_RATIOS))
    payload = bytearray(code.pack(drawn_batch(code, ratio)))
    for _ in range(data.draw(st.integers(1, 3))):
        payload[data.draw(st.integers(0, len(payload) - 1))] = data.draw(st.integers(0, 255))
    if data.draw(st.booleans()):
        del payload[data.draw(st.integers(0, len(payload))) :]
    try:
        codes = code.unpack(bytes(payload), code.batch_entries(ratio))
    except ValueError:
        return
    assert code.pack(codes) == payload, "the encoding is canonical"
    places, _ = code.integers(codes)
    assert 0 <= places.min() <= places.max() < code.parameters


def test_rejects_malformed_entries_and_code_names() -> None:
    code = SparseCode(20_001)
    payload = code.pack(drawn(code, 8))
    header = payload[:HEADER_BYTES]
    levels_end = HEADER_BYTES + 2 * code.blocks
    after_first_levels = payload[HEADER_BYTES + 2 :]
    places = np.tile(np.arange(code.block - code.kept(8), code.block), (code.blocks, 1))
    outside = code.entry(
        UpdateHeader(compression_ratio=8), places, *[0 * places[:, 0]] * 2, *[0 * places] * 2
    )
    wrong = [
        ("incomplete header", payload[:3], 1),
        ("unknown compression ratio", b"\x07" + payload[1:], 1),
        ("aren't 0 entries", payload, 0),
        ("aren't 3 entries", payload, 3),
        ("aren't 1 entries", payload + bytes(PAYLOAD_BYTES_MAX), 1),
        ("above the limit", header + bytes([0, code.levels(8)]) + after_first_levels, 1),
        ("above its high level", header + b"\x01\x00" + after_first_levels, 1),
        ("too few positions", payload[:levels_end] + b"\xff" * 900, 1),
        ("stray bits", payload + b"\x00", 1),
        ("outside its block", code.pack(outside), 1),
    ]
    for why, data, count in wrong:
        with pytest.raises(ValueError, match=why):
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
    assert largest == pytest.approx([1.09, 0.27, 0.081, 0.054, 0.017], rel=0.05)


@pytest.mark.parametrize(("parameters", "measured_ratio"), [(4_810, 16), (207_178, 64)])
def test_worst_update_has_a_bounded_norm_at_every_compression_ratio(
    parameters: int, measured_ratio: int
) -> None:
    code = SparseCode(parameters)
    norms = {
        ratio: code.value_limit(ratio) * code.kept(ratio) ** 0.5 for ratio in COMPRESSION_RATIOS
    }
    assert max(norms.values()) / norms[measured_ratio] == pytest.approx(NORM_FACTOR_MAX, rel=0.02)
    assert max(map(code.value_limit, COMPRESSION_RATIOS)) == code.value_max


@pytest.mark.parametrize("parameters", [100, 2 * SLICE, 2 * SLICE + 2, 100_003])
def test_change_max_bounds_consecutive_entries_closely(parameters: int) -> None:
    code = SparseCode(parameters)
    for first in range(code.slices):
        coverage = np.zeros(parameters, np.int64)
        for count in range(1, 3 * code.slices + 1):
            coverage[slice(*code.slice_of(first + count - 1))] += 1
            worst = coverage.max() * code.value_max
            assert worst <= code.change_max(count) <= 2 * worst
